"""Replace the system of a running server with Proa, over SSH."""

from __future__ import annotations

import argparse
import shlex
import tempfile
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

from proa import paths
from proa.cli import machine_options, options, progress
from proa.factory.signing import repository
from proa.factory.takeover import disks, look, recovery
from proa.factory.takeover import run as takeover
from proa.factory.takeover.look import Server
from proa.factory.takeover.remote import Remote, Unreachable
from proa.factory.takeover.run import Rebooting, Release
from proa.machine.cloudconfig import seed
from proa.machine.disks.status import can_open
from proa.machine.system.machine import size_words
from proa.wire import manifest, variant
from proa.wire.errors import ErrorKind, UserError
from proa.wire.recovery import new as new_recovery_key

EPILOG = """\
The server must run Debian, Ubuntu or a similar system. It keeps its name, addresses and SSH host
keys, and the SSH keys of USER work for `core`. Everything on its disk is lost.

Proa starts in memory first. If it does not answer at the server's address, nothing is written, and
the server reboots into its old system. With --rehearse, nothing is written, and it always does.

If the old system is on software RAID 1, both disks are erased, and Proa is mirrored on them. With
--encrypt, the recovery key is saved in recovery-keys/ in Proa's data directory (PROA_HOME) first.

The release comes from your repository, through the SSH connection.

examples:
  proa install root@192.0.2.10 --config user-data
  proa install root@192.0.2.10 --config user-data --rehearse
  proa install root@192.0.2.10 --config user-data --mirror /dev/sdb --encrypt
  proa install admin@web-1 --config user-data --yes web-1 -i key
"""

EXITS = {
    0: "installed",
    ErrorKind.FAILED: "failed (the message says what runs on the server now)",
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("server", metavar="USER@HOST", help="a user who is root or can use sudo")
    parser.add_argument(
        "--config",
        type=Path,
        required=True,
        metavar="PATH",
        help="the cloud-config of the new system, or a directory like a cidata disk",
    )
    parser.add_argument("--version", metavar="V", help="a published version (default: the newest)")
    parser.add_argument(
        "--mirror", metavar="DISK", help="also erase this disk, and mirror Proa on both"
    )
    parser.add_argument(
        "--encrypt", action="store_true", help="encrypt the server's data; its TPM unlocks it"
    )
    parser.add_argument(
        "--rehearse", action="store_true", help="write nothing, and return to the old system"
    )
    parser.add_argument(
        "--yes",
        metavar="HOSTNAME",
        help="do not ask for confirmation; this must be the server's hostname",
    )
    options.add(parser, "--repo")
    machine_options.add_ssh_options(parser)


def run(args: argparse.Namespace) -> int:
    given = seed.read(args.config, progress.warn)
    with tempfile.TemporaryDirectory(prefix="proa-") as directory:
        work = Path(directory)
        with progress.step("Checking the release") as step:
            release = _release(args.repo, args.version, work / "release")
            step.text = f"Release {release.version}"
        old = Remote(args.server, args.ssh or (), work / "ssh")
        old.connect()
        try:
            _install(args, old, release, given, work)
        finally:
            old.close()
    return 0


def _release(repo: Path, version: str | None, directory: Path) -> Release:
    if min(vars(repository.signatures(repo)).values()) < datetime.now(UTC):
        hint = "renew them with `proa repo refresh` or `proa repo resign`"
        raise UserError(f"signatures in {repo} have expired", hint=hint)
    published = [entry.version for entry in repository.list_versions(repo) if not entry.withdrawn]
    if not published:
        raise UserError(f"{repo} has no releases", hint="publish one with `proa publish`")
    chosen = version or published[-1]
    files = repository.find_release(repo, chosen, directory)
    if manifest.BOOT not in manifest.load((files / manifest.MANIFEST).read_bytes()).files:
        raise UserError(f"{chosen} is too old", hint="build and publish a new version")
    return Release(chosen, files, repo)


def _for_hardware(release: Release, directory: Path) -> Release:
    """Return the variant with the generic kernel, if the release has one besides its default."""
    repo = release.repository
    version = release.version
    for name in repository.variants(repo, [version])[version][1:]:
        if variant.flavour(name) == variant.GENERIC:
            return Release(version, repository.find_release(repo, version, directory, name), repo)
    return release


def _install(
    args: argparse.Namespace,
    old: Remote,
    release: Release,
    given: Mapping[str, bytes],
    work: Path,
) -> None:
    connection, _, keys = old.run(
        "echo $SSH_CONNECTION; cat ~/.ssh/authorized_keys 2>/dev/null || true"
    ).partition("\n")
    old.become_root()
    with progress.step(f"Looking at {args.server}") as step:
        mirror = "" if args.mirror is None else _disk_name(old, args.mirror)
        server = look.parse(old.run("sh -s", stdin=look.SCRIPT.encode()), mirror)
        if server.answers["hypervisor"] in ("", "none"):
            release = _for_hardware(release, work / "generic")
        kept = takeover.keep(server, keys, network_too="network-config" not in given)
        files = {**kept, **given}
        _check(files)
        accepted = seed.authorized_keys(files)
        in_memory = {**kept, "network-config": files["network-config"]}
        try:
            kernel, initrd = takeover.write_images(release, server, in_memory, accepted, work)
        except OSError as error:
            raise UserError(f"cannot write to {work}: {error.strerror}") from None
        step.text = f"{server.hostname} runs {server.system}"
    size = kernel.stat().st_size + initrd.stat().st_size
    usr_size = (release.directory / manifest.USR).stat().st_size
    problems = list(look.obstacles(server, size, usr_size=usr_size, encrypt=args.encrypt))
    if connection.split()[-1:] not in ([], ["22"]):
        problems.append("its SSH server must use port 22, like Proa's; let it use both ports")
    published = manifest.load((release.directory / manifest.MANIFEST).read_bytes())
    if (args.encrypt or len(server.layout.targets) > 1) and not can_open(published):
        problems.append(f"{release.version} is too old for mirrors and encryption; build a new one")
    if not seed.allows_login(files):
        problems.append(f"nobody could log in to the new system; add an SSH key to {args.config}")
    if problems:
        reasons = "".join(f"\n  - {problem}" for problem in problems)
        raise UserError(f"cannot install Proa on {server.hostname}:{reasons}")
    print(_describe(server, accepted, rehearse=args.rehearse, encrypt=args.encrypt))
    _confirm(args, server, release.version)
    key = new_recovery_key() if args.encrypt else ""
    if key and not args.rehearse:
        file = recovery.save(key, paths.data_dir(), server.hostname, datetime.now(UTC))
        print(f"The recovery key is in {file}. Keep a copy in a safe place.", flush=True)
    with progress.step(f"Loading Proa into the memory of {server.hostname}") as step:
        takeover.start(old, server, release, kernel, initrd, step.report)
    rebooting = takeover.Rebooting(server, old, work)
    try:
        _continue(args, rebooting, server, release, files, key)
    except (KeyboardInterrupt, Unreachable) as error:
        message = f"lost {server.hostname}: {error}" if str(error) else "stopped"
        hint = f"the server completes the installation, or soon reboots into {server.system}"
        kind = ErrorKind.FAILED if str(error) else ErrorKind.INTERRUPTED
        raise UserError(message, hint=hint, kind=kind) from None
    finally:
        rebooting.close()


def _disk_name(old: Remote, given: str) -> str:
    """Return the kernel's name for a disk such as ``sdb`` or ``/dev/disk/by-id/…``."""
    if not given:
        raise UserError("--mirror needs a disk, such as /dev/sdb", kind=ErrorKind.USAGE)
    return old.run(f"cd /dev && readlink -m -- {shlex.quote(given)}").removeprefix("/dev/")


def _check(files: Mapping[str, bytes]) -> None:
    """Raise an error if the owner's files and the server's do not work together."""
    problems: list[str] = []
    try:
        seed.check("configuration", files, problems.append)
    except UserError:
        progress.warn("\n".join(problems))
        raise


def _continue(
    args: argparse.Namespace,
    rebooting: Rebooting,
    server: Server,
    release: Release,
    files: Mapping[str, bytes],
    key: str,
) -> None:
    """Wait for Proa in memory, and install it or return to the old system."""
    with progress.step("Starting Proa in memory") as step:
        if not rebooting.wait(rebooting.in_memory, step.report):
            message = f"Proa does not answer; nothing was written to {server.hostname}"
            hint = f"it reboots into {server.system} within 15 minutes; if not, power-cycle it"
            raise UserError(message, hint=hint)
    text = "Checking the installation" if args.rehearse else f"Installing {release.version}"
    with progress.step(text) as step:
        takeover.install(
            rebooting.new,
            server,
            release,
            files,
            step.report,
            rehearse=args.rehearse,
            recovery_key=key,
        )
    expected = rebooting.is_old if args.rehearse else rebooting.is_installed
    name = server.system if args.rehearse else "Proa"
    with progress.step(f"Starting {name}") as step:
        if not rebooting.wait(expected, step.report):
            raise UserError(f"{name} does not answer", hint="look at the server's console")
    if args.rehearse:
        print(f"The rehearsal succeeded. {server.hostname} runs {server.system} again.")
    else:
        print(f"{server.hostname} runs Proa {release.version}. Log in: ssh {rebooting.new.target}")


def _describe(server: Server, keys: Sequence[str], *, rehearse: bool, encrypt: bool) -> str:
    """Return what the user must know before the server's disk is erased."""
    fate = "not changed" if rehearse else "everything on it will be lost"
    layout = server.layout
    rows = [("disk", f"{_disk(disk)}: {fate}") for disk in layout.targets]
    rows += [("other disk", f"{_disk(other)}: not changed") for other in layout.others]
    if len(layout.targets) == 2:
        reason = ", like the old system" if len(layout.system) == 2 else ""
        rows.append(("mirror", f"Proa is installed on both disks, with RAID 1{reason}"))
    if encrypt:
        rows.append(("encryption", "the server's TPM unlocks its data; you get a recovery key"))
    rows.append(("services", ", ".join(server.services) or "none"))
    rows.append(("SSH keys", ", ".join(map(_key, keys)) or "those that your cloud-config imports"))
    return "\n".join(f"  {name:<12}{text}" for name, text in rows)


def _key(key: str) -> str:
    """Return the comment of an SSH key, or a short form of the key."""
    kind, encoded, *comment = key.split(None, 2)
    return comment[0] if comment else f"{kind} …{encoded[-8:]}"


def _disk(disk: disks.Disk) -> str:
    details = ", ".join(filter(None, (size_words(disk.size), disk.model, disk.serial)))
    return f"/dev/{disk.name} ({details})"


def _confirm(args: argparse.Namespace, server: Server, version: str) -> None:
    if args.yes is None:
        erased = "both disks" if len(server.layout.targets) == 2 else "the disk"
        action = "Reboot" if args.rehearse else f"Erase {erased} and install {version} on"
        try:
            args.yes = input(f"{action} {server.hostname}? Type its hostname: ").strip()
        except EOFError:
            raise UserError("cannot ask without a terminal", hint="add --yes HOSTNAME") from None
    if args.yes != server.hostname:
        raise UserError(
            f"nothing was changed: {args.yes!r} is not {server.hostname!r}", kind=ErrorKind.USAGE
        )
