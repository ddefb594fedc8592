"""Find programs that would reboot or stop the machine at every boot."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence

from proa.machine.cloudconfig.absent import shell
from proa.machine.cloudconfig.changes import (
    Change,
    CommandUnit,
    CommandUnits,
    EnableUnit,
    RunScript,
    WriteFile,
)
from proa.machine.cloudconfig.document import Problem, printable
from proa.machine.cloudconfig.document.parse import Items, Node, Table, Text
from proa.wire.record import replace

_VERBS = ("reboot", "poweroff", "halt", "soft-reboot")
_LOOP = "reboots or stops the machine at every boot"
_BLOCKS = {"if": 1, "case": 1, "while": 1, "until": 1, "for": 1, "{": 1}
_BLOCKS |= {"fi": -1, "esac": -1, "done": -1, "}": -1}


def warnings(changes: Sequence[Change], root: Node | None) -> Iterator[Problem]:
    """Yield the warnings. ``root`` is the document, for their lines."""
    started = _started_units(changes)
    stops = _detector(changes)
    for change in changes:
        match change:
            case RunScript(name, content, "boot", stage) if stops(content.decode("latin-1")):
                what = name if name == "bootcmd" else f"the script {printable(name)}"
                limit = ", so it runs only until it has done that once" if stage == "local" else ""
                advice = "use power_state, or 'cloud-init-per once NAME reboot'"
                yield _warning(root, name, f"{what} {_LOOP}{limit}; {advice}")
            case WriteFile(path, content) if (name := path.rpartition("/")[2]) in started:
                text = content.decode("latin-1")
                script = "\n".join(re.findall(r"(?m)^ExecStart\w* *= *[-+!:]*(.*)", text))
                guarded = re.search(
                    r"(?m)^(Condition|Assert|ExecCondition)|systemctl disable", text
                )
                ends = re.search(r"(?m)^SuccessAction *= *(reboot|poweroff|halt|kexec)", text)
                if not guarded and (ends or stops(script)):
                    advice = "use power_state, or add a condition such as ConditionPathExists="
                    yield _warning(root, name, f"{name} {_LOOP}; {advice}")


def without_loops(changes: Sequence[Change]) -> Iterator[Change]:
    """Let early scripts stop the machine only once, because nobody could log in to correct them.

    A later one may be a job that is meant to end each boot.
    """
    stops = _detector(changes)
    for change in changes:
        match change:
            case RunScript(_, content, "boot", "local") if stops(content.decode("latin-1")):
                yield replace(change, frequency="until reboot")
            case _:
                yield change


def _detector(changes: Sequence[Change]) -> Callable[[str], bool]:
    """Return a test of whether a script always stops the machine, or runs a file that does."""
    files = {file.path: file.content for file in changes if isinstance(file, WriteFile)}
    return lambda script: any(map(_always_stops, (script, *_files_run_by(script, files))))


def _started_units(changes: Sequence[Change]) -> set[str]:
    names = set()
    installed = {
        file.path.rpartition("/")[2]
        for file in changes
        if isinstance(file, WriteFile) and b"WantedBy" in file.content
    }
    for change in changes:
        match change:
            case CommandUnits(commands):
                names |= _started_units(commands)
            case CommandUnit(name, "start" | "restart" | "reload-or-restart", once=False):
                names.add(name)
            case EnableUnit(name, enable=True) if name in installed:
                names.add(name)
    return names


def _files_run_by(script: str, files: Mapping[str, bytes]) -> Iterator[str]:
    """Yield the files of the document that a script always runs, unless they disable a unit."""
    for path, *arguments in shell.commands("\n".join(_unconditional_lines(script))):
        for word in arguments if path.rpartition("/")[2] in shell.SHELLS else [path]:
            content = files.get(word.replace("/usr/local/", "/var/usrlocal/", 1), b"")
            if b"systemctl disable" not in content:
                yield content.decode("latin-1")


def _always_stops(script: str) -> bool:
    if re.match(r"#!(?!.*sh\b)", script):  # another language
        return False
    for path, *arguments in shell.commands("\n".join(_unconditional_lines(script))):
        words = {word.removesuffix(".target") for word in arguments}
        match path.rpartition("/")[2]:
            case "shutdown":  # a long delay is a time limit for the machine
                stops = not any(re.match(r"-[ck]|--show|\+?\d[\d:]", word) for word in words)
            case "systemctl":
                stops = bool(words & {*_VERBS, "kexec"}) and "mask" not in words
            case "init" | "telinit":
                stops = bool(words & {"0", "6"})
            case shell.WRITES | "tee":
                stops = "/proc/sysrq-trigger" in words and bool(re.search(r"\b[bo]\b", script))
            case program:
                stops = program in _VERBS
        if stops:
            return True
    return False


def _unconditional_lines(script: str) -> Iterator[str]:
    """Yield the parts of a script that are outside of blocks, and before any test or exit."""
    depth = 0
    for line in script.replace("\\\n", "").splitlines():
        words = re.split(r"[\s;()]+", line.partition("#")[0])
        steps = [_BLOCKS[word] for word in words if word in _BLOCKS]
        if not depth and 1 not in steps:
            sure = re.sub(r"\b(sleep|sync|echo|touch)\b[^&|]{0,200}&&", "", line)
            yield re.split(r"&&|\|\||'?cloud-init-per\W+(?:once|instance)", sure)[0]
        if "exit" in words:
            return
        depth = max(0, depth + sum(steps))


def _warning(root: Node | None, name: str, message: str) -> Problem:
    if node := next((text for text in _texts(root) if text.text == name), None):
        return node.place.locate(Problem("warning", message, node.line, node.column))
    return Problem("warning", message)


def _texts(node: Node | None) -> Iterator[Text]:
    match node:
        case Text():
            yield node
        case Items(items):
            for item in items:
                yield from _texts(item)
        case Table(entries):
            for key, value in entries:
                yield key
                yield from _texts(value)
