"""Read the sources that need no network."""

from __future__ import annotations

import contextlib
from pathlib import Path

from proa.machine.cloudconfig.document import MAX_BYTES, Problem
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import facts, nocloud
from proa.machine.cloudconfig.sources.detect import LOCAL, Candidate
from proa.machine.cloudconfig.sources.disks import mounted, read_file
from proa.machine.cloudconfig.sources.source import Source
from proa.machine.system import CommandFailed


def read_local(candidate: Candidate, machine: Machine) -> Source | None:
    """Read a source; return ``None`` if it does not exist, and an error as part of the source."""
    name = f"{LOCAL.get(candidate.kind, candidate.kind)} {candidate.at}".rstrip()
    try:
        return _read(name, candidate, machine)
    except (CommandFailed, OSError) as error:
        message = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        return Source(name, Metadata(), None, (Problem("error", f"{name}: {message}"),))


def _read(name: str, candidate: Candidate, machine: Machine) -> Source | None:
    """Read a source, and import only the module that it needs."""
    at = candidate.at
    path = machine.root / at.lstrip("/")
    is_disk = at.startswith("/dev/")
    match candidate.kind:
        case "nocloud" if is_disk:
            with mounted(machine, str(path), "iso9660,vfat") as disk:
                return _nocloud(f"NoCloud disk {path}", disk, "/", candidate)
        case "nocloud" | "seed" if at:
            folder = at.removesuffix("user-data")
            return _nocloud(f"NoCloud directory {folder}", machine.root, folder, candidate)
        case "nocloud" if candidate.seed.keys() & {"local-hostname", "instance-id"}:
            return nocloud.read(f"NoCloud, {candidate.why}", lambda _: None, [], candidate.seed)
        case "credentials":  # systemd.io/CREDENTIALS
            return _kernel_files(f'systemd credential "{at}"', facts.credentials(machine) / at)
        case "fw-cfg":  # docs/specs/fw_cfg in QEMU
            return _kernel_files(name, machine.root / facts.FW_CFG.lstrip("/") / at, "raw")
        case "config-drive" if at == "9p":
            with mounted(machine, facts.SHARE, "9p", "trans=virtio,version=9p2000.L") as disk:
                return _config_drive(f'config drive, 9p share "{facts.SHARE}"', disk)
        case "config-drive" if is_disk:
            with mounted(machine, str(path), "iso9660,vfat") as disk:
                return _config_drive(f"config drive {path}", disk)
        case "config-drive" if path.is_dir():
            return _config_drive(name, path)
        case "ovf" if is_disk:
            with mounted(machine, str(path), "iso9660,udf,vfat") as disk:
                return _ovf(name, disk, "/ovf-env.xml")
        case "ovf":
            return _ovf(name, machine.root, at)
        case "oem" if is_disk:
            with mounted(machine, str(path), "ext4,vfat,btrfs") as disk:
                return _document(f"OEM partition {path}", disk, "/cloud-config.yml")
        case "vagrant" | "file" | "oem":
            return _document(name, machine.root, at)
        case "vmware":
            from proa.machine.cloudconfig.sources import vmware

            return vmware.guestinfo(name, machine)
        case "xen":
            from proa.machine.cloudconfig.sources import xen

            return xen.xenstore(LOCAL["xen"], at, machine)
        case "waagent":
            from proa.machine.cloudconfig.sources.clouds import azure

            return azure.waagent(path)
    return None


def _nocloud(name: str, root: Path, folder: str, candidate: Candidate) -> Source:
    problems: list[Problem] = []

    def get(file: str) -> bytes | None:
        return read_file(root, nocloud.file_at(folder, file), problems)

    return nocloud.read(name, get, problems, candidate.seed)


def _kernel_files(name: str, user_data: Path, inside: str = "") -> Source:
    """Read NoCloud's files in a directory of the kernel or systemd, where links are expected."""

    def get(file_name: str) -> bytes | None:
        path = (user_data if file_name == "user-data" else user_data.parent / file_name) / inside
        with contextlib.suppress(FileNotFoundError, NotADirectoryError), path.open("rb") as file:
            # One byte more than allowed, so that the parser reports a document that is too large.
            return file.read(MAX_BYTES + 1)
        return None

    return nocloud.read(name, get, [])


def _config_drive(name: str, root: Path) -> Source:
    from proa.machine.cloudconfig.sources.clouds import openstack

    problems: list[Problem] = []
    return openstack.read(name, lambda path: read_file(root, path, problems) or b"", problems)


def _ovf(name: str, root: Path, path: str) -> Source | None:
    from proa.machine.cloudconfig.sources import vmware

    problems: list[Problem] = []
    data = read_file(root, path, problems)
    if data is None:
        return Source(name, Metadata(), None, tuple(problems)) if problems else None
    return vmware.from_environment(name, data)


def _document(name: str, root: Path, path: str) -> Source | None:
    problems: list[Problem] = []
    data = read_file(root, path, problems)
    # A CD image has an empty file if nobody has customized it.
    if not (data or b"").strip() and not problems:
        return None
    return Source(name, Metadata(), data, tuple(problems))
