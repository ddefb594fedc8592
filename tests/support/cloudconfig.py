"""Apply cloud-config to a fake machine, which is a directory."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from proa.machine.cloudconfig import plan as planning
from proa.machine.cloudconfig.apply import Outcome
from proa.machine.cloudconfig.apply.run import apply
from proa.machine.cloudconfig.changes import Change, PrintMessage, Stage
from proa.machine.cloudconfig.config import Config
from proa.machine.cloudconfig.document import Problem
from proa.machine.cloudconfig.document.metadata import NO_METADATA, Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.plan import Inputs, Plan, plan_for
from proa.machine.system import CommandFailed, FetchError

STAGES: tuple[Stage, ...] = ("local", "network", "final")


def plan(
    user_data: bytes | None,
    metadata: Metadata = NO_METADATA,
    remembered: Iterable[str] = (),
    *,
    unread: bool = False,
) -> Plan:
    """Return the plan for one document."""
    keys = tuple(remembered)
    return plan_for(Inputs(user_data, metadata=metadata, remembered=keys, unread=unread))


def load_config(user_data: bytes) -> tuple[Config, tuple[Problem, ...]]:
    """Return the configuration in one document, and its problems."""
    config, parsed = planning.load_config(Inputs(user_data))
    return config, parsed.problems


def config_of(body: str) -> Config:
    """Return the configuration in a document that has no problems."""
    config, problems = load_config(f"#cloud-config\n{body}".encode())
    assert [str(problem) for problem in problems] == []
    return config


def problems_of(body: str) -> list[str]:
    """Return the errors and warnings about a document."""
    return [str(problem) for problem in load_config(f"#cloud-config\n{body}".encode())[1]]


def only_login(changes: Iterable[Change]) -> bool:
    """Return whether these changes are allowed for a rejected document."""
    kinds = ("SetHostname", "EnsureUser", "AuthorizeKeys", "ImportKeys")
    return all(type(change).__name__ in kinds or _is_sudoers(change) for change in changes)


def _is_sudoers(change: Change) -> bool:
    return str(getattr(change, "path", "")).startswith("/etc/sudoers.d/")


def skips(body: str) -> bool:
    """Return whether an invalid value is ignored with a warning, and the rest is applied."""
    planned = plan(f"#cloud-config\nfinal_message: the rest\n{body}".encode())
    warned = any("; ignored" in str(problem) for problem in planned.problems)
    return not planned.refused and warned and PrintMessage("the rest") in planned.changes


class Fake:
    """A fake machine. It records programs, and imitates those that manage accounts."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.commands: list[str] = []
        self.stdin: list[bytes] = []
        self.broken: set[str] = set()
        self.kernel_hostname = "localhost"
        self.remembered: dict[str, str] = {}
        self.network: dict[str, bytes] = {}
        self.requests: list[tuple[str, dict[str, str]]] = []
        self.console = ""
        (root / "etc/skel").mkdir(parents=True)
        (root / "etc/skel/.profile").write_text("# skeleton\n")
        ids = f"{os.geteuid()}:{os.getegid()}"
        (root / "etc/passwd").write_text(f"core:x:{ids}::/home/core:/bin/bash\n")
        (root / "etc/group").write_text("sudo:x:27:\ndocker:x:101:core\n")
        (root / "etc/shadow").write_text("core:*:1::::::\n")

    def run(self, command: Sequence[str], stdin: bytes) -> None:
        self.commands.append(" ".join(command))
        self.stdin.append(stdin)
        if command[0] in self.broken:
            raise CommandFailed(f"{command[0]}: it is broken (1)")
        if command[0] == "useradd":
            ids = f"{os.geteuid()}:{os.getegid()}"
            self._add("passwd", f"{command[-1]}:x:{ids}::/home/{command[-1]}:/bin/sh\n")
            self._add("shadow", f"{command[-1]}:*:1::::::\n")
        if command[0] == "groupadd":
            self._add("group", f"{command[-1]}:x:900:\n")
        if command[0] == "chpasswd":
            name, _, secret = stdin.decode().strip().partition(":")
            self._add("shadow", f"{name}:{secret if '-e' in command[1] else '$y$'}:1::::::\n")
        if command[:3] == ("usermod", "--append", "--groups"):
            lines = self.text("etc/group").splitlines()
            for name in command[3].split(","):
                lines = [
                    f"{line}{'' if line.endswith(':') else ','}{command[-1]}"
                    if line.startswith(f"{name}:")
                    else line
                    for line in lines
                ]
            (self.root / "etc/group").write_text("".join(f"{line}\n" for line in lines))
        if command[0] == "ssh-keygen":
            path = self.root / command[-1].lstrip("/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text("new private key\n")
            path.with_name(f"{path.name}.pub").write_text("ssh-ed25519 AAAAnew\n")

    def _add(self, database: str, line: str) -> None:
        with (self.root / "etc" / database).open("a") as file:
            file.write(line)

    def set_hostname(self, name: str) -> None:
        self.kernel_hostname = name

    def fetch(self, url: str, headers: Mapping[str, str]) -> bytes:
        self.requests.append((url, dict(headers)))
        if url not in self.network:
            raise FetchError("there: HTTP 404", temporary=False)
        return self.network[url]

    def download(
        self, url: str, headers: Mapping[str, str], store: Callable[[Iterable[bytes]], None]
    ) -> None:
        content = self.fetch(url, headers)
        store(content[at : at + 7] for at in range(0, len(content), 7))

    def start(self, unit: str, _timeout: float | None) -> int:
        self.run(("systemctl", "start", "--", unit), b"")
        return 0

    def post(self, url: str, _form: bytes) -> None:
        self.requests.append((url, {}))

    def tell(self, text: str) -> None:
        if "console" in self.broken:
            raise OSError(5, "no console")
        self.console += text

    def boot(self, body: str, metadata: Metadata = NO_METADATA) -> Outcome:
        """Apply a cloud-config like at boot."""
        return self.boot_with(f"#cloud-config\n{body}".encode(), metadata)

    def boot_with(self, document: bytes, metadata: Metadata = NO_METADATA) -> Outcome:
        """Apply a document like at boot, stage by stage, with the records of earlier boots."""
        self.commands, self.stdin, self.requests = [], [], []
        planned = plan(document, metadata, self.remembered)
        total = Outcome()
        for stage in STAGES:
            total.results += self._make(planned.changes, (stage,)).results
        total.remembered = self.remembered
        return total

    def do(self, changes: Iterable[Change], *stages: Stage) -> list[str]:
        """Apply the changes of these stages; return the commands that were run."""
        self.commands = []
        self._make(changes, stages)
        return self.commands

    def _make(self, changes: Iterable[Change], stages: Sequence[Stage]) -> Outcome:
        machine = Machine(
            self.root,
            self.run,
            self.set_hostname,
            self.fetch,
            self.tell,
            download=self.download,
            ask=lambda *_: (0, ""),
            start=self.start,
            post=self.post,
        )
        selected = [change for change in changes if change.stage in stages]
        outcome = apply(selected, machine, self.remembered)
        self.remembered = outcome.remembered
        return outcome

    def text(self, path: str) -> str:
        return (self.root / path).read_text()

    def authorized(self, user: str = "core") -> str:
        return self.text(f"home/{user}/.ssh/authorized_keys")


def statuses(outcome: Outcome) -> dict[str, str]:
    return {result.what: result.status for result in outcome.results}


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.lstat().st_mode)
