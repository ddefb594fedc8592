"""Describe a waiting release, as text and as JSON, for ``proa sign``."""

from __future__ import annotations

import dataclasses
import json
import shutil
import textwrap
from collections.abc import Iterator

from proa.cli.common import change_text, options
from proa.release.review import ReviewedRelease
from proa.server.model import Rules
from proa.server.releases.review import Review
from proa.wire.text import printable


def document(release: ReviewedRelease) -> dict[str, object]:
    """Return the fields of ``--json``."""
    candidate = release.candidate
    changes = dataclasses.asdict(release.changes)
    system = changes.pop("system")
    del system["name"]
    return {
        "version": candidate.version,
        "channel": candidate.channel,
        "fingerprint": candidate.fingerprint,
        "notes": candidate.notes,
        **system,
        **changes,
        "rules": release.submission.rules,
    }


def describe(release: ReviewedRelease, *, all_fixes: bool = False) -> str:
    """Return the text for the owner. It ends with the warnings, so that nothing hides them."""
    changes = release.changes
    sections = [_notes(release.candidate.notes)]
    if changes.old:
        sections.append(_package_table(changes))
    if changes.fixes:
        limit = None if all_fixes else change_text.PER_PACKAGE
        sections += change_text.fix_table("FIXES", changes.fixes.found, limit)
        sections += change_text.fix_table("REOPENS", changes.fixes.undone, limit)
    sections.append(options.facts(list(_facts(release))))
    sections.append("\n".join(f"WARNING: {options.wrapped(text, 9)}" for text in changes.warnings))
    return "\n\n".join(filter(None, sections))


def _facts(release: ReviewedRelease) -> Iterator[tuple[str, str]]:
    candidate = release.candidate
    changes = release.changes
    waiting = release.submission.waiting
    yield "Release", f"{candidate.version} for channel {candidate.channel}"
    yield "Submitted", f"{options.relative(waiting.since.isoformat())} by {waiting.submitted_by}"
    yield "Fingerprint", candidate.fingerprint
    yield "Compared with", changes.old or "nothing"
    yield "Packages", change_text.count_packages(changes.system.packages)
    yield "Download", change_text.describe_download(changes.system.download, changes.old)
    if changes.start:
        yield "Start", change_text.describe_start(changes.start)
    if fixes := changes.fixes:
        count = change_text.count_fixes(fixes.found) or ("none known" if fixes.note else "none")
        yield "Fixes", f"{count}. {fixes.note}" if fixes.note else count
    for variant in changes.variants:
        download = change_text.describe_download(variant.download, changes.old)
        start = change_text.describe_start(variant.start) if variant.start else "new"
        yield "Variant", f"{variant.name}: {download}; {start}"
    for extension in changes.extensions:
        download = change_text.describe_download(extension.download, changes.old)
        summary = f"{download}; packages: {change_text.count_packages(extension.packages)}"
        yield "Extension", f"{extension.name}: {summary if download else 'removed'}"
    if rules := _unusual_rules(release.submission.rules):
        yield "Rollout", f"with the build machine's rules: {', '.join(rules)}"


def _unusual_rules(rules: Rules) -> list[str]:
    defaults = vars(Rules())
    return [
        f"{name} {json.dumps(value)[:200]}"
        for name, value in vars(rules).items()
        if value != defaults[name]
    ]


def _notes(notes: str) -> str:
    width = max(shutil.get_terminal_size().columns - 4, 30)
    lines = (printable(line.expandtabs()) for line in notes.strip().splitlines())
    quoted = [f"  | {part}" for line in lines for part in textwrap.wrap(line, width) or [""]]
    return "\n".join(["The build machine says (not verified):", *quoted]) if quoted else ""


def _package_table(changes: Review) -> str:
    rows = [
        (
            "DOWNGRADED" if package.name in part.downgraded else kind,
            f"{package.name} ({part.name})" if part.name else package.name,
            package.old or "-",
            package.new or "-",
        )
        for part in (changes.system, *changes.variants, *changes.extensions)
        if part.download
        for kind, packages in vars(part.packages).items()
        for package in packages
    ]
    safe = [[printable(cell[:100]) for cell in row] for row in rows]
    return options.table(("CHANGE", "PACKAGE", "OLD", "NEW"), safe) if rows else ""
