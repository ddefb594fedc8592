"""Describe the changes between two releases, for ``proa changes`` and ``proa sign``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from proa.cli.common import options, tracker
from proa.server.releases.changes import (
    Changes,
    Download,
    ExtensionChanges,
    FileChanges,
    Packages,
    Sizes,
    Sources,
    Start,
    VariantChanges,
)
from proa.server.vulnerabilities import fixes
from proa.server.vulnerabilities.findings import CHANGELOG
from proa.server.vulnerabilities.fixes import Fix
from proa.wire.text import printable

_STARTS = {"quiet": "quiet update", "reboot": "reboot", "unknown": "unknown"}
PER_PACKAGE = 5
"""How many vulnerabilities of a source package are listed without ``--all``."""


def describe(
    comparison: Changes,
    limit: int | None = PER_PACKAGE,
    *,
    is_built: bool = False,
    on_server: bool = False,
) -> str:
    """Return the changes as text, with at most ``limit`` vulnerabilities of a source package."""
    download = describe_download(comparison.download, comparison.old)
    download = download or f"none, {comparison.new} is withdrawn or removed"
    result = comparison.fixes
    facts = {
        "Packages:": count_packages(comparison.packages),
        "Files:": count_packages(comparison.sources.files) if comparison.sources.files else "",
        "Recipe:": _recipe(comparison.sources),
        "Proa:": "its own files change" if comparison.sources.proa else "",
        "/usr:": _sizes(comparison.usr),
        "Download:": "" if is_built else download,
        "Start:": describe_start(comparison.start),
        "Fixes:": count_fixes(result.found) or ("none known" if result.note else "none"),
        "Reopens:": count_fixes(result.undone),
        "Note:": result.note,
        "Tracker:": tracker.describe(result.tracker_time, on_server=on_server),
    }
    lines = [f"{label:10}{options.wrapped(text, 10)}" for label, text in facts.items() if text]
    lines += [*_table(comparison.packages), *_file_table(comparison.sources.files)]
    for variant in comparison.variants:
        lines += ["", *_variant(variant, comparison)]
    for extension in comparison.extensions:
        lines += ["", *_extension(extension, comparison, is_built)]
    lines += [*fix_table("REOPENS", result.undone, limit), *fix_table("FIXES", result.found, limit)]
    return "\n".join(lines)


def _recipe(sources: Sources) -> str:
    if sources.files is None and sources.recipe:
        return "changes; one of the releases is too old to record which files and keys"
    return printable(f"changes in {', '.join(sources.keys)}") if sources.keys else ""


def _file_table(files: FileChanges | None) -> list[str]:
    changed = vars(files or FileChanges()).items()
    rows = [(kind, printable(path)) for kind, paths in changed for path in paths]
    return ["", options.table(("CHANGE", "FILE"), rows)] if rows else []


def _variant(variant: VariantChanges, comparison: Changes) -> list[str]:
    """Describe a variant, without the packages that change in the default variant, too."""
    heading = f"Variant {printable(variant.name)}"
    if variant.usr.new is None:
        return [f"{heading}: not in {comparison.new}"]
    size = describe_download(variant.download, comparison.old) or _sizes(variant.usr)
    if variant.start is None:
        return [f"{heading}: {size}; not in {comparison.old}"]
    own = variant.packages.without(comparison.packages)
    return [f"{heading}: {size}; {describe_start(variant.start)}", *_table(own)]


def describe_start(start: Start) -> str:
    """Say whether machines reboot, and why."""
    return f"{_STARTS.get(start.kind, start.kind)}: {start.reason}"


def _extension(extension: ExtensionChanges, comparison: Changes, is_built: bool) -> list[str]:
    heading = f"Extension {printable(extension.name)}"
    if not (extension.usr.new is not None if is_built else extension.download):
        return [f"{heading}: not in {comparison.new}"]
    size = describe_download(extension.download, comparison.old) or _sizes(extension.usr)
    summary = f"{heading}: {size}; packages: {count_packages(extension.packages)}"
    return [summary, *_table(extension.packages)]


def _sizes(sizes: Sizes) -> str:
    if sizes.old is None or sizes.new is None:
        return "" if sizes.new is None else options.size(sizes.new)
    growth = sizes.new - sizes.old
    change = f"{'+' if growth > 0 else '-'}{options.size(abs(growth))}" if growth else "same size"
    return f"{options.size(sizes.old)} → {options.size(sizes.new)} ({change})"


def count_fixes(all_fixes: Sequence[Fix]) -> str:
    """Return a text like "3 vulnerabilities (1 high, 2 unrated)"."""
    urgencies = Counter({fix.id: fix.urgency for fix in all_fixes}.values())
    total = urgencies.total()
    ratings = ", ".join(f"{number:,} {urgency}" for urgency, number in urgencies.items())
    return f"{total:,} vulnerabilit{'y' if total == 1 else 'ies'} ({ratings})" if total else ""


def fix_table(heading: str, all_fixes: Sequence[Fix], limit: int | None) -> list[str]:
    """Return a table of vulnerabilities after an empty line, if there are any."""
    rows: list[tuple[str, ...]] = []
    for group in fixes.grouped(all_fixes):
        shown = group.fixes[:limit]
        name = printable(group.name)
        for fix in shown:
            evidence = "changelog only" if fix.evidence == CHANGELOG else "tracker"
            rows.append((printable(fix.id), fix.urgency, evidence, name))
        if more := len(group.fixes) - len(shown):
            rows.append((f"{more:,} more (--all)", "", "", name))
    return ["", options.table((heading, "URGENCY", "EVIDENCE", "SOURCE"), rows)] if rows else []


def count_packages(packages: Packages | FileChanges) -> str:
    """Return a text like "2 added, 1 removed"."""
    counts = [f"{len(of_kind)} {kind}" for kind, of_kind in vars(packages).items() if of_kind]
    return ", ".join(counts) or "no changes"


def describe_download(download: Download | None, old: str) -> str:
    """Return the size and the kind of what machines on the version ``old`` download."""
    if download is None:
        return ""
    kinds = {"delta": f"delta from {old}", "full": "full payload", "image": "raw image"}
    return f"{options.size(download.size)} ({kinds.get(download.kind, download.kind)})"


def _table(packages: Packages) -> list[str]:
    rows = [
        (kind, *map(printable, (package.name, package.old or "-", package.new or "-")))
        for kind, of_kind in vars(packages).items()
        for package in of_kind
    ]
    return ["", options.table(("CHANGE", "PACKAGE", "OLD", "NEW"), rows)] if rows else []
