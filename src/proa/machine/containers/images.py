"""Get the images of containers: for Docker, or as directories for systemd-nspawn.

An archive can be an image of LXC or Incus, one that `docker save` or an OCI tool has made, or the
files of a root directory. tar, curl and Docker do the work.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import shutil
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

from proa.machine.containers import oci
from proa.machine.containers.container import STATE, Container
from proa.machine.system import docker, files
from proa.machine.system.docker import DOWNLOAD_SECONDS
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

MACHINES = "/var/lib/machines"
# `machinectl clean` would remove hidden directories in MACHINES.
_TREES = "/var/lib/proa/system-containers"

_LOADING = threading.Lock()  # two containers can have the same image

_CURL_NO_RANGES = 33  # exit status if the server cannot continue a download

# Docker, curl and tar have the same exit status for many causes.
_TEMPORARY = re.compile(
    r"connection re|timed? ?out|deadline|unreachable|no route|temporary|no such host|misbehaving"
    r"|(could not|couldn't|failed to) (resolve host|resolve proxy|connect)|too ?many ?requests"
    r"|\b(408|429|50[0234])\b|unexpected eof$|no space left|writing output",
    re.IGNORECASE,
)

# The ELF machine numbers of our architectures.
_ELF_MACHINES = {"amd64": 62, "arm64": 183}


class Unusable(MachineError):
    """This image can never be used. Trying again is pointless."""

    def __init__(self, message: str, hint: str | None = None) -> None:
        super().__init__(Code.UNEXPECTED, message, hint)


def fetch(system: System, container: Container) -> None:
    """Get the container's image, unless it is here. Raise :class:`MachineError` otherwise."""
    if container.has_init:
        own = f"{MACHINES}/{container.name}"
        if system.path(own).exists() and not system.path(own).is_symlink():
            hint = f"remove it: machinectl remove {container.name}"
            raise Unusable(f"{own} is a system container that was imported by hand", hint)
        target = system.path(tree(container))
        if not target.exists():
            with _archive(system, container) as source:
                unpack(system, source, target, container.name)
        return
    name = container.image_name
    if container.pull == "always" or not docker.image(system, name):
        if container.is_archive:
            with _archive(system, container) as source:
                _load(system, source, name)
        elif container.pull != "never":
            try:
                docker.pull(system, name)
            except MachineError:
                if not docker.image(
                    system, name
                ):  # otherwise, use the local copy, as the unit does
                    raise
    if (image := docker.image(system, name)) is None:
        raise MachineError(Code.UNEXPECTED, f"No such image: {name}")
    architecture = image["Architecture"]
    if architecture not in (system.architecture, ""):
        raise Unusable(
            f"{container.image} is for {architecture}, and this machine is {system.architecture}"
        )


def is_temporary(error: str, image: str) -> bool:
    """Return whether Docker, curl or tar report an outage or a full disk for this image."""
    repository = re.sub(r":[^/]*$", "", image)
    return _TEMPORARY.search(error.replace(image, "").replace(repository, "")) is not None


def tree(container: Container) -> str:
    """Return the directory with the files of a declared system container."""
    digest = hashlib.sha256(f"{container.image} {container.sha256}".encode()).hexdigest()
    return f"{_TREES}/{container.name}-{digest[:16]}"


# --- Archives -----------------------------------------------------------------------------------


@contextlib.contextmanager
def _archive(system: System, container: Container) -> Iterator[Path]:
    """Yield the path of the container's image, after checking its hash. Downloads are removed."""
    if not container.is_archive:  # a name in a registry
        with _exported(system, container.image) as exported:
            yield exported
        return
    if container.image.startswith("/"):
        path = system.path(container.image)
        if not path.exists():
            raise MachineError(Code.UNEXPECTED, f"{container.image}: no such file")
        _verify(path, container)
        yield path
        return
    path = system.path(f"{STATE}/{container.name}/download-{container.sha256}")
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    for other in path.parent.glob("download-*"):
        if other != path:
            other.unlink()
    # A download that was interrupted goes on.
    options = ("--fail", "--silent", "--show-error", "--location", "--continue-at", "-")
    command = ["curl", *options, "--retry", "5", "--output", str(path), "--", container.image]
    result = system.run(command, DOWNLOAD_SECONDS)
    if result.code == _CURL_NO_RANGES:
        path.unlink()
        result = system.run(command, DOWNLOAD_SECONDS)
    if result.code != 0:
        raise MachineError(Code.DOWNLOAD_FAILED, result.output.strip().rpartition("\n")[2])
    try:
        _verify(path, container)
        yield path
    finally:
        path.unlink()


def _verify(path: Path, container: Container) -> None:
    if not container.sha256:
        return
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    if digest != container.sha256:
        raise Unusable(f"{container.image} has SHA-256 {digest}, not {container.sha256}")


@contextlib.contextmanager
def _exported(system: System, image: str) -> Iterator[Path]:
    """Yield the files of an image of Docker as an archive."""
    if not docker.image(system, image):
        docker.pull(system, image)
    made = docker.output(system, "create", image, "/sbin/init")
    path = system.path(f"{STATE}/export-{made[:12]}.tar")
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        docker.output(system, "export", "--output", str(path), made, seconds=DOWNLOAD_SECONDS)
        yield path
    finally:
        path.unlink(missing_ok=True)
        docker.output(system, "rm", made)


def _load(system: System, source: Path, name: str) -> None:
    """Give Docker an archive, or a directory with layers, as an image with this name."""
    if source.is_dir():
        loaded = _load_layout(system, source, name)
    else:
        try:
            loaded = docker.output(
                system, "load", "-q", "-i", str(source), seconds=DOWNLOAD_SECONDS
            )
        except MachineError:
            members = _members(system, source, "oci-layout", "manifest.json", "repositories")
            if members == {"oci-layout"}:
                loaded = _load_layout(system, source, name)
            elif len(members) > 1:  # by `docker save`, so not a root directory
                raise
            else:
                docker.output(system, "import", str(source), name, seconds=DOWNLOAD_SECONDS)
                return
    # "Loaded image: NAME" or "Loaded image ID: ID"
    docker.output(system, "tag", loaded.rpartition(" ")[2], name)


def _members(system: System, archive: Path, *names: str) -> set[str]:
    """Return those of the names that are at the top of an archive."""
    command = ["tar", "-tf", str(archive), *names, *(f"./{name}" for name in names)]
    lines = system.run(command, DOWNLOAD_SECONDS).output.splitlines()
    return {line.removeprefix("./") for line in lines}.intersection(names)


def _load_layout(system: System, source: Path, name: str) -> str:
    """Load an image with layers, adding the manifest that OCI images lack. Return the output."""
    work = system.path(f"{STATE}/.load-{name}")
    with _LOADING, _empty_directory(work):
        layout = source
        if not source.is_dir():
            layout = work / "layout"
            _extract(system, source, layout)
        contents = ["-C", str(layout), "."]
        if not (layout / "manifest.json").exists():
            try:
                manifest = oci.docker_manifest(layout, system.architecture)
            except ValueError as error:
                raise Unusable(f"{source} {error}") from None
            (work / "manifest.json").write_text(manifest)
            contents += ["-C", str(work), "manifest.json"]
        pipe = ["sh", "-c", 'tar -c "$@" | docker load --quiet', "sh", *contents]
        result = system.run(pipe, DOWNLOAD_SECONDS)
    last = result.output.strip().rpartition("\n")[2]
    if result.code != 0:
        raise MachineError(Code.UNEXPECTED, f"cannot load {source}: {last}")
    return last


@contextlib.contextmanager
def _empty_directory(path: Path) -> Iterator[None]:
    """Provide a directory for temporary files. A power cut may have left an earlier one."""
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(parents=True, mode=0o700)
    try:
        yield
    finally:
        shutil.rmtree(path, ignore_errors=True)


# --- System containers --------------------------------------------------------------------------


def unpack(system: System, source: Path, target: Path, name: str) -> None:
    """Turn an image into the directory ``target``, from which a system container can boot.

    The directory appears only when it is complete.
    """
    new = target.with_name(f".{target.name.lstrip('.')}.new")
    with _empty_directory(new):
        root = _unpacked(system, source, new)
        _check(system, root, source)
        _name(root, name)
        system.files.move(root, target)


def _unpacked(system: System, source: Path, new: Path) -> Path:
    """Unpack an image below ``new``, and return its root directory."""
    if source.is_dir() and not _is_layout(source):
        for split in source.glob("rootfs.tar*"):  # beside meta.tar.xz, which is not needed
            return _unpacked(system, split, new)
        system.output("cp", "--archive", "--reflink=auto", "--", f"{source}/.", str(new / "root"))
        return new / "root"
    if source.is_dir():
        return _flattened(system, source, new)
    root = new / "root"
    _extract(system, source, root)
    if _is_layout(root):
        shutil.rmtree(root)
        return _flattened(system, source, new)
    inner = root / "rootfs"  # in a unified image of Incus
    unified = (root / "metadata.yaml").exists() and inner.is_dir() and not inner.is_symlink()
    return inner if unified else root


def _extract(system: System, archive: Path, root: Path) -> None:
    root.mkdir(mode=0o755)
    options = ("--numeric-owner", "--xattrs", "--xattrs-include=*", "--acls", "--exclude=./dev/*")
    result = system.run(["tar", "-C", str(root), "-xf", str(archive), *options], DOWNLOAD_SECONDS)
    if result.code != 0:
        last = result.output.strip().partition("\n")[0]
        raise MachineError(Code.UNEXPECTED, f"cannot unpack {archive}: {last}")


def _is_layout(root: Path) -> bool:
    """Return whether this is an image with layers, by `docker save` or an OCI tool."""
    has_manifest = (root / "manifest.json").is_file() and not (root / "etc").exists()
    return has_manifest or (root / "oci-layout").is_file()


def _flattened(system: System, archive: Path, new: Path) -> Path:
    """Unpack an image with layers, which Docker puts together."""
    name = f"proa-import:{new.name.strip('.')}"
    _load(system, archive, name)
    try:
        with _exported(system, name) as exported:
            _extract(system, exported, new / "root")
    finally:
        docker.output(system, "image", "rm", name)
    return new / "root"


def _check(system: System, root: Path, source: Path) -> None:
    """Reject an image that systemd-nspawn could not boot."""
    init = next((p for p in ("/sbin/init", "/usr/lib/systemd/systemd") if _real(root, p)), "")
    if not init or not (_real(root, "/etc/os-release") or _real(root, "/usr/lib/os-release")):
        hint = "to run it with Docker, use its path as an image in proa.containers"
        raise Unusable(f"{source} has no operating system that can boot", hint)
    with _real_path(root, init).open("rb") as file:
        head = file.read(20)
    expected = _ELF_MACHINES.get(system.architecture)
    if head[:4] == b"\x7fELF" and struct.unpack_from("<H", head, 18)[0] != expected:
        raise Unusable(f"{source} is not for this machine's architecture, {system.architecture}")


def _real(root: Path, path: str) -> bool:
    return _real_path(root, path).is_file()


def _real_path(root: Path, path: str) -> Path:
    """Follow the links of a path as if ``root`` were the root directory."""
    resolved = root
    rest = path.strip("/").split("/")
    for _ in range(100):
        if not rest:
            return resolved
        part = rest.pop(0)
        if part == "..":
            resolved = resolved.parent if resolved != root else root
        elif (resolved / part).is_symlink():
            link = (resolved / part).readlink()
            resolved = root if link.is_absolute() else resolved
            rest = [*(name for name in link.parts if name != "/"), *rest]
        elif part != ".":
            resolved /= part
    return root


def _name(root: Path, name: str) -> None:
    """Give the machine its name, for which LXC's images have a placeholder, and no ID."""
    owner = (root.stat().st_uid, root.stat().st_gid)
    files.write(root, "/etc/hostname", f"{name}\n".encode(), 0o644, *owner)
    files.write(root, "/etc/machine-id", b"", 0o444, *owner)
    existing = files.read(root, "/etc/hosts", 1 << 20)
    hosts = existing.content if existing else b"127.0.0.1 localhost\n127.0.1.1 LXC_NAME\n"
    files.write(root, "/etc/hosts", hosts.replace(b"LXC_NAME", name.encode()), 0o644, *owner)
