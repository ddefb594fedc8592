"""Describe a container image, and make the archive with its files."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
import shlex
import shutil
import subprocess
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from proa import file_locks
from proa.factory import cache
from proa.lab.services import software
from proa.lab.services.software import Root, Software
from proa.progress import Report

PATH = "/usr/local/bin:/usr/sbin:/usr/bin"
_ACCOUNT_ID = 999


@dataclass(frozen=True)
class Account:
    """The user and the group of a server. Like in the official images, their ID is 999."""

    name: str
    home: str
    directories: Mapping[str, int]
    """The modes of the empty directories that belong to it, by path."""


@dataclass(frozen=True)
class Image:
    """The content and the settings of an image."""

    software: Software
    command: tuple[str, ...]
    entrypoint: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    port: int | None = None
    volumes: tuple[str, ...] = ()
    directory: str = ""
    """The working directory."""
    account: Account | None = None
    user: str = ""
    stop_signal: str = ""

    def variables(self) -> list[str]:
        """Return the environment, as NAME=VALUE."""
        return [f"{name}={value}" for name, value in {"PATH": PATH, **self.environment}.items()]

    def import_command(self, name: str) -> str:
        """Return the shell command that reads the :func:`archive` from its standard input."""
        instructions = [f"ENV {variable}" for variable in self.variables()]
        settings = {
            "CMD": json.dumps(self.command),
            "ENTRYPOINT": json.dumps(self.entrypoint) if self.entrypoint else "",
            "EXPOSE": self.port,
            "VOLUME": json.dumps(self.volumes) if self.volumes else "",
            "WORKDIR": self.directory,
            "USER": self.user,
            "STOPSIGNAL": self.stop_signal,
        }
        instructions += [f"{keyword} {value}" for keyword, value in settings.items() if value]
        options = [f"--change={instruction}" for instruction in instructions]
        return shlex.join(["docker", "import", *options, "-", name])


def archive(caches: Path, image: Image, report: Report) -> Path:
    """Return a tar archive with the files of an image. Create it unless it is cached."""
    with_shell = dataclasses.replace(
        image.software,
        packages=(*image.software.packages, "busybox-static"),
        paths=(*image.software.paths, "usr/bin/busybox"),
    )
    root = software.ensure(caches, with_shell, report)
    variant = hashlib.sha256(repr(image.account).encode()).hexdigest()[:8]
    target = root.path.with_suffix(f".{variant}.tar")
    with file_locks.held(caches / "software.lock"):
        if not target.exists():
            with cache.scratch(caches) as work:
                _write_skeleton(work / "root", root, image.account)
                shutil.copytree(root.path, work / "root", symlinks=True, dirs_exist_ok=True)
                _compile_python(work / "root")
                with tarfile.open(work / "image.tar", "w") as tar:
                    tar.add(work / "root", ".", filter=functools.partial(_normalize, image.account))
                (work / "image.tar").rename(target)
    return cache.used(target)


def _write_skeleton(directory: Path, root: Root, account: Account | None) -> None:
    """Write what all images have: users, the usual directories, and BusyBox's commands."""
    for name in ("etc", "root", "run", "tmp", "usr/bin", "var/lib"):
        (directory / name).mkdir(parents=True)
    for name in ("bin", "lib", "lib64", "sbin"):
        (directory / name).symlink_to(f"usr/{name}")
    (directory / "var/run").symlink_to("../run")
    users = "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"
    groups = "root:x:0:\nnogroup:x:65534:\n"
    if account:
        users += f"{account.name}:x:{_ACCOUNT_ID}:{_ACCOUNT_ID}::{account.home}:/bin/sh\n"
        groups += f"{account.name}:x:{_ACCOUNT_ID}:\n"
        for path in account.directories:
            (directory / path).mkdir(parents=True, exist_ok=True)
    (directory / "etc/passwd").write_text(users)
    (directory / "etc/group").write_text(groups)
    commands = subprocess.check_output([root.path / "usr/bin/busybox", "--list"], text=True)
    for command in commands.split():
        if not (root.path / "usr/bin" / command).exists():
            (directory / "usr/bin" / command).symlink_to("busybox")


def _compile_python(directory: Path) -> None:
    """Compile the modules of an image with Python, so that its containers start quickly."""
    if (directory / "usr/bin/python3").exists():
        options = ("-qq", "--invalidation-mode=unchecked-hash", "-s", str(directory), "-p", "/")
        arguments = ("-I", "-B", "-m", "compileall", *options, str(directory / "usr/lib"))
        subprocess.run(Root(directory).command("python3", *arguments), check=True)


def _normalize(account: Account | None, entry: tarfile.TarInfo) -> tarfile.TarInfo:
    """Make an entry independent of the time, the user and the umask."""
    if entry.name == "./tmp":
        entry.mode = 0o1777
    elif entry.mode & 0o100:
        entry.mode = 0o755
    else:
        entry.mode = 0o644
    entry.mtime = entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    if account and (mode := account.directories.get(entry.name.removeprefix("./"))):
        entry.mode = mode
        entry.uid = entry.gid = _ACCOUNT_ID
    return entry
