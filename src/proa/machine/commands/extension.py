"""``proactl extension``: add software to the system that cannot run in a container."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass

from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, running

EPILOG = """\
An extension is laid over /usr. It is updated and rolled back together with the system.

examples:
  proactl extension list
  sudo proactl extension enable podman      download it and start to use it
  sudo proactl extension disable podman

proa.extensions in the cloud-config does the same.
"""


@dataclass(frozen=True)
class View:
    """What `proactl extension list --json` prints for each extension."""

    name: str
    enabled: bool
    downloaded: bool
    packages: list[str]
    available: bool | None
    """Whether the server has it for the running version; None if it does not answer."""
    merged: bool
    built_in: bool
    """Whether the system itself has its packages."""
    error: str
    """Why it could not be merged."""


def add(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add ``extension`` to the command line of ``proactl``."""
    parser = commands.add_parser(
        "extension",
        help="add software such as Podman to the system",
        description="Add programs to the system that cannot run in a container.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    actions.add_parser("list", help="show all extensions")
    for name, text in (
        ("enable", "download an extension and start to use it"),
        ("disable", "stop using an extension"),
    ):
        actions.add_parser(name, help=text).add_argument("name", metavar="NAME")
    actions.add_parser("download", help="download what is enabled (used by the system)")
    for action in actions.choices.values():
        action.add_argument(
            "--json", action="store_true", default=argparse.SUPPRESS, help="print one JSON object"
        )


def run(system: System, options: argparse.Namespace) -> int:
    """Run ``proactl extension ACTION``."""
    from proa.machine.update import extensions

    if options.action == "download":
        _download(system)
        return 0
    available = extensions.known(system)
    if options.action == "list":
        views = _views(system, available)
        document = json.dumps([asdict(view) for view in views], indent=1)
        print(document if options.json else "\n".join(map(_as_text, views)))
        return 0
    if options.action == "enable" and options.name not in available:
        hint = f"known extensions: {', '.join(sorted(available))}"
        raise MachineError(Code.USAGE, f"there is no extension {options.name!r}", hint)
    extensions.change_by_hand(system, options.name, enable=options.action == "enable")
    if options.action == "enable":
        _download(system, repair=options.name)
    _merge(system)
    is_enabled = options.name in extensions.enabled(system)
    if options.action == "disable" and is_enabled:
        hint = "remove it from proa.extensions and packages, and docker compose from scripts"
        raise MachineError(Code.UNEXPECTED, "a cloud-config enables this extension", hint)
    text = f"{options.name} is {'enabled' if is_enabled else 'disabled'}"
    print(json.dumps({"name": options.name, "enabled": is_enabled}) if options.json else text)
    return 0


def _views(system: System, available: Mapping[str, list[str]]) -> list[View]:
    from proa.machine.update import extensions

    enabled = extensions.enabled(system)
    version = str(running(system).version)
    names = sorted({*enabled, *available})
    published = extensions.published(system, names)
    built_in = extensions.built_in(system)
    return [
        View(
            name=name,
            enabled=name in enabled,
            downloaded=extensions.is_downloaded(system, name, version),
            packages=available.get(name, []),
            available=published.get(name),
            merged=extensions.is_merged(system, name),
            built_in=name in built_in,
            error=extensions.merge_error(system, name),
        )
        for name in names
    ]


def _download(system: System, repair: str = "") -> None:
    """Download what is enabled, and the extension ``repair`` again if it is damaged."""
    from proa.machine.system import downloads
    from proa.machine.update import extensions, progress

    def report(line: str) -> None:
        print(line, file=sys.stderr, flush=True)

    with progress.lock(system):
        if repair and not extensions.is_merged(system, repair):
            extensions.remove_if_damaged(system, repair)
        extensions.fetch_for_running(system, downloads.TIMEOUTS, report)


def _merge(system: System) -> None:
    result = system.run(["/usr/lib/proa/extensions"], 600)
    if result.code != 0:
        message = f"cannot merge the extensions: {result.output.strip()}"
        raise MachineError(Code.UNEXPECTED, message, "`proactl extension list` shows which failed")
    system.run(["systemctl", "reset-failed", "proa-extensions.service"], 60)


def _state(view: View) -> str:
    if view.built_in:
        return "built in"
    if view.enabled and not view.downloaded:
        return "not downloaded yet"
    if view.enabled:
        return "enabled" if view.merged else "failed" if view.error else "not merged"
    if view.downloaded or view.available:
        return "available"
    return "server unreachable" if view.available is None else "not published"


def _as_text(view: View) -> str:
    lines = [f"{view.name:<18} {_state(view):<19} {', '.join(view.packages)}".rstrip()]
    if view.enabled and view.error:
        lines += view.error.splitlines()
        lines.append(f"to try again, run `sudo proactl extension enable {view.name}`")
    return "\n  ".join(lines)
