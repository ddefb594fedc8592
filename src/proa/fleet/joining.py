"""Install a server, and add it to a fleet: as the first machine, its replacement, or another one.

Nothing records how far an installation has come. A repeated one looks at the server, and never
erases a machine that already belongs to the fleet.
"""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import re
import socket
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from proa.factory.signing import keys, storage
from proa.fleet import access, changes, kubernetes
from proa.fleet.directory import PORT, Fleet
from proa.fleet.first_machine import inputs, setup, signing
from proa.fleet.first_machine.new_server import NewServer, certify
from proa.install import installation as install
from proa.install.installation import InstallOptions
from proa.install.preflight import MIB_PER_GB, Server
from proa.install.takeover import Release
from proa.progress import Progress, ignore
from proa.release.keys import Keys
from proa.ssh import transfer
from proa.ssh.connection import Remote, Unreachable
from proa.ssh.machines import ssh_settings
from proa.wire import variant
from proa.wire.architecture import BY_MACHINE
from proa.wire.errors import ErrorKind, UserError

_DISK_GB = 30
_FREE_GB = 8
_REBOOT_SECONDS = 1200


@dataclass(frozen=True)
class JoinOptions:
    """The arguments of `proa install`."""

    target: str
    ssh: tuple[str, ...]
    install: InstallOptions
    backup: Path | None = None
    """With one, the server becomes the new first machine."""
    address: str = ""
    signing: str = ""
    passphrase_file: Path | None = None

    @property
    def host(self) -> str:
        return self.target.rpartition("@")[2]


@dataclass(frozen=True)
class Joined:
    """A machine that belongs to the fleet now."""

    name: str
    version: str
    lost_apps: Sequence[str]
    """The applications none of whose machines has answered."""
    runs_kubernetes: bool


class Owner(Protocol):
    """The person who runs the command."""

    def confirm(self, plan: Sequence[tuple[str, str]], action: str, hostname: str) -> None:
        """Show the plan, and raise :class:`UserError` unless the owner agrees."""

    def allows_signing(self, first: str) -> bool:
        """Ask whether the first machine may sign releases for other machines, too."""

    def keep_recovery_key(self, file: Path | None) -> None:
        """Say where the key of an encrypted disk is."""


def add_machine(
    fleet: Fleet, options: JoinOptions, owner: Owner, progress: Progress
) -> Joined | None:
    """Install a server and set it up. A rehearsal returns None."""
    with install.work_directory() as work:
        return _Joining(fleet, options, owner, progress, work).run()


def preflight_errors(server: Server) -> Iterator[str]:
    """Yield the reasons why a server is too small to be the first machine."""
    memory = server.memory >> 20
    if memory < 2 * MIB_PER_GB:
        yield f"it has {memory} MiB of memory; the first machine needs 2 GB"
    disk_gb = min((disk.size for disk in server.layout.targets), default=0) // 10**9
    if 0 < disk_gb < _DISK_GB:
        yield f"its disk has {disk_gb} GB; the first machine needs {_DISK_GB} GB"
    if server.free < _FREE_GB * 10**9:
        yield f"/var has {server.free // 10**9} GB free; the first build needs {_FREE_GB} GB"


class _Joining:
    def __init__(
        self, fleet: Fleet, options: JoinOptions, owner: Owner, progress: Progress, work: Path
    ) -> None:
        self._fleet = fleet
        self._options = options
        self._owner = owner
        self._progress = progress
        self._work = work
        self._inputs = inputs.collect(fleet.directory)
        self._keys = Keys(fleet.keys, options.passphrase_file)
        self._data = NewServer(fleet, self._inputs, self._keys, options.backup, progress)
        self._becomes_first = fleet.server is None or options.backup is not None
        self._address = _ip_address(options) if self._becomes_first or options.address else ""

    def run(self) -> Joined | None:
        fleet = self._fleet
        if self._options.backup:
            self._check_backup(self._options.backup)
        with self._connect() as remote:
            is_installed = self._is_installed(remote)
            if not is_installed:
                self._take_over(remote)
            elif self._becomes_first:
                self._promote(remote)
        if self._options.install.rehearse:
            return None
        with self._connect(f"core@{self._options.host}") as remote:
            remote.become_root()
            with self._progress.announce("Waiting until the machine has started"):
                remote.run("timeout 600 systemctl is-system-running --wait || true", seconds=660)
            name = self._record(remote, is_empty=not is_installed)
            version = access.version_of(remote)
        runs_kubernetes = bool(self._inputs.recipe.kubernetes)
        if name != fleet.first:
            self._enrol(name)
            if runs_kubernetes:
                kubernetes.grow(fleet, self._progress)
            return Joined(name, version, (), runs_kubernetes)
        self._set_up_first()
        present = {name, *filter(self._follows, sorted(fleet.machines.keys() - {name}))}
        self._data.discard()
        lost = [key for key, app in fleet.apps.items() if present.isdisjoint(app.machines)]
        return Joined(name, version, lost, runs_kubernetes)

    def _check_backup(self, backup: Path) -> None:
        if self._fleet.server is None:
            hint = "run the command in the fleet's directory, which has proa-fleet.json"
            raise UserError("there is no fleet to restore", hint=hint, kind=ErrorKind.USAGE)
        signing.require_offline_keys(self._fleet)
        backup.open("rb").close()

    # --- Finding out what runs on the server ---

    def _connect(self, target: str = "") -> contextlib.closing[Remote]:
        """Log in. If an interrupted installation still runs in memory, wait for its end."""
        remote = self._log_in(target or self._options.target)
        if remote.run("test -e /run/proa/memory; echo $?") != "0":
            return contextlib.closing(remote)
        # While the timer is active, nothing has been written.
        remote.leave(
            "systemctl is-active install || ! systemctl is-active proa-return.timer || sudo reboot"
        )
        end = time.monotonic() + _REBOOT_SECONDS
        with self._progress.step("Waiting for the interrupted installation"):
            while time.monotonic() < end:
                time.sleep(5)
                with contextlib.suppress(Unreachable):
                    remote = self._log_in(target or self._options.target)
                    if remote.run("test -e /run/proa/memory; echo $?") != "0":
                        return contextlib.closing(remote)
                    remote.close()
        hint = f"see `ssh core@{self._options.host} journalctl -u install`"
        raise UserError("Proa still runs in the server's memory", hint=hint)

    def _log_in(self, target: str) -> Remote:
        """Log in as the given user, or as core if Proa has replaced that user."""
        options = (*self._options.ssh, *access.TIMEOUTS)
        remote = Remote(target, options, self._work / "ssh")
        try:
            remote.connect()
        except Unreachable as error:
            remote = Remote(f"core@{self._options.host}", options, self._work / "ssh")
            if "denied" not in error.message:
                raise
            try:
                remote.connect()
            except Unreachable:
                raise error from None
        return remote

    def _is_installed(self, remote: Remote) -> bool:
        if remote.run("test -d /usr/lib/proa; echo $?") != "0":
            return False
        remote.become_root()
        if self._options.install.rehearse:
            raise UserError("there is nothing to rehearse: the server already runs Proa")
        if not access.is_member(self._fleet, remote):
            hint = "to erase it, install Debian on it in your provider's console first"
            raise UserError(f"{self._options.host} runs Proa, but not for this fleet", hint=hint)
        return True

    # --- Installing ---

    def _take_over(self, old: Remote) -> None:
        fleet = self._fleet
        if not self._becomes_first and fleet.name_of(self._options.host) == fleet.first:
            hint = "add --restore with a file of `proa backup`"
            raise UserError(
                f"{fleet.first} was the first machine, and has lost its data", hint=hint
            )
        chosen = replace(self._options.install, instance_id=access.instance_id(fleet))
        installation = install.Installation(old, chosen, self._work, self._progress)
        server = installation.server
        problems = list(preflight_errors(server)) if self._becomes_first else []
        if self._inputs.recipe.kubernetes:
            problems += kubernetes.preflight_errors(server.memory, self._position())
        if self._becomes_first and not old.run("command -v apt-get || true"):
            problems.append("the first machine builds with apt; start with Debian or Ubuntu")
        installation.check(problems)
        mode = self._signing_mode()
        plan = [*installation.plan(), *self._role()]
        self._owner.confirm(plan, installation.action("Proa"), server.hostname)
        if self._becomes_first:
            self._prepare_data(old, ())
            release = install.find_release(self._data.repository, None, self._work / "release")
        else:
            release = self._current_release()
            if mode and not chosen.rehearse:
                self._choose_signing(mode)
        installation.prepare(release)
        self._owner.keep_recovery_key(installation.save_recovery_key())
        installation.run()

    def _position(self) -> int:
        """Return how many of the fleet's machines come before this one."""
        if self._becomes_first:
            return 0
        names = kubernetes.in_order(self._fleet)
        name = self._fleet.name_of(self._options.host)
        return names.index(name) if name in names else len(names)

    def _promote(self, remote: Remote) -> None:
        """Prepare the data for a machine that already runs Proa."""
        if self._options.backup:
            self._owner.confirm(
                self._role(), "Restore the update server on", remote.run("uname -n")
            )
        self._prepare_data(remote, [access.version_of(remote)])

    def _prepare_data(self, remote: Remote, running: Sequence[str]) -> None:
        if self._fleet.server is None:
            self._fleet.signing = self._options.signing or self._fleet.signing
        self._fleet.save()
        is_physical = remote.run("systemd-detect-virt || true") in ("", "none")
        flavour = variant.GENERIC if is_physical else self._inputs.recipe.kernel
        architecture = BY_MACHINE[remote.run("uname -m")]
        self._data.prepare(remote, [f"{architecture.name}-{flavour}"], running)

    def _role(self) -> list[tuple[str, str]]:
        if not self._becomes_first:
            role = f"gets its updates from {self._fleet.first}"
            return [("role", role), ("firewall", "open: SSH, 80, 443")]
        instead = f" instead of {self._fleet.first}" if self._fleet.server else ""
        return [
            ("role", f"builds and serves the fleet's updates{instead}, at {self._address}"),
            ("firewall", f"open: SSH, 80, 443, and {PORT} for updates"),
        ]

    def _signing_mode(self) -> str:
        """Return the owner's new choice, or "". The second machine needs one."""
        if self._options.signing or self._fleet.signing or self._becomes_first:
            return self._options.signing
        return (
            signing.AUTOMATIC if self._owner.allows_signing(self._fleet.first) else signing.MANUAL
        )

    def _choose_signing(self, mode: str) -> None:
        fleet = self._fleet
        if mode == (fleet.signing or signing.AUTOMATIC):
            with fleet.changing():
                fleet.signing = mode
            return
        signing.choose(fleet, mode, self._keys, self._progress)
        with access.connected(fleet, fleet.first) as first:
            changed = {"home/keys": signing.for_autopilot(fleet)}
            setup.update_first(fleet, first, changed, ignore)

    def _current_release(self) -> Release:
        """Download and verify the release that the first machine runs."""
        fleet = self._fleet
        copy = self._work / "repository"
        with (
            access.connected(fleet, fleet.first) as first,
            self._progress.step(f"Downloading the release from {fleet.first}") as step,
        ):
            access.wait_for_server(fleet)
            changes.check_current(fleet, first)
            version = access.version_of(first)
            selection = ["--exclude=*.payload", "metadata", f"targets/{version}"]
            transfer.receive(
                first, f"{access.SERVER_HOME}/repository", selection, copy, step.report
            )
            signing.catch_up(fleet, first)
            storage.current_state(copy, keys.roots(fleet.keys))
            return install.find_release(copy, version, self._work / "release")

    # --- Setting up ---

    def _record(self, remote: Remote, *, is_empty: bool) -> str:
        """Add the machine to the fleet's file, and return its name."""
        fleet = self._fleet
        host = self._options.host
        hostname = re.sub(r"[^a-z0-9-]", "", remote.run("uname -n").lower().partition(".")[0])
        with fleet.changing():  # other installations may run at the same time
            name = setup.name_of(remote)  # the owner may have used another address this time
            if name not in fleet.machines:
                name = fleet.name_of(f"@{host}") or _unused(hostname.strip("-") or "machine", fleet)
            if is_empty and name in fleet.machines:
                fleet.forget(name)
            fleet.machines[name] = host
            fleet.save_ssh_options([host], self._options.ssh)
            if self._becomes_first:
                fleet.server = self._data.start_on(remote, name, self._address)
            elif name == fleet.first and self._address not in ("", fleet.installed_server.address):
                fleet.server = certify(fleet, remote, name, self._address)
        return name

    def _set_up_first(self) -> None:
        fleet = self._fleet
        with access.connected(fleet, fleet.first) as first:
            with self._progress.step("Starting the update server") as step:
                changes.check_current(fleet, first)
                setup.follow_server(fleet, fleet.first, first, self._inputs.settings.channel)
                changed = setup.outdated_inputs(fleet, first, self._inputs)
                setup.update_first(fleet, first, changed, step.report)
                access.log_in(fleet, first)
                access.wait_for_server(fleet)
            if self._inputs.recipe.kubernetes:
                kubernetes.forget_if_lost(fleet, self._progress)
            self._enrol(fleet.first)
            if self._options.signing:
                self._choose_signing(self._options.signing)
            with access.api(fleet) as server:
                setup.log_in_autopilot(first, server, self._inputs.settings.channel)
            setup.start_autopilot(first)

    def _enrol(self, name: str) -> None:
        fleet = self._fleet
        with (
            access.connected(fleet, name) as remote,
            self._progress.step(f"Enrolling {name}"),
            access.api(fleet) as server,
        ):
            setup.follow_server(fleet, name, remote, self._inputs.settings.channel)
            setup.enrol(fleet, name, remote, server)
            if kubernetes.is_missing(fleet, remote, self._inputs.recipe):
                kubernetes.join(fleet, remote, server, self._inputs.recipe)

    def _follows(self, name: str) -> bool:
        """Point a machine to a new first one. Only the owner knows whether a silent one is lost."""
        try:
            self._enrol(name)
        except UserError as error:
            self._progress.warn(
                f"warning: {name} gets no updates: {error.message}\n"
                f"  If it returns, run: proa install core@{self._fleet.machines[name]}\n"
                f"  If it is lost, run: proa machines remove {name}"
            )
            return False
        return True


def _unused(hostname: str, fleet: Fleet) -> str:
    """Return a name for a machine. Some providers give all servers the same hostname."""
    names = itertools.chain([hostname], (f"{hostname}-{number}" for number in itertools.count(2)))
    return next(name for name in names if name not in fleet.machines)


def _ip_address(options: JoinOptions) -> str:
    """Return the address at which the other machines reach a server, if possible with IPv4."""
    host = options.address or ssh_settings(options.target, options.ssh)["hostname"]
    try:
        found = [ipaddress.ip_address(entry[4][0]) for entry in socket.getaddrinfo(host, PORT)]
    except (OSError, ValueError):
        hint = "check its name, or give its IP address with --address"
        raise UserError(f"cannot find {host!r}", hint=hint, kind=ErrorKind.USAGE) from None
    return str(min(found, key=lambda address: address.version))
