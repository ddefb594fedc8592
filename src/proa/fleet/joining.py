"""`proa install` in a fleet's directory: install a server, and set it up for its role."""

from __future__ import annotations

from proa.factory.signing import keys, storage
from proa.fleet import access, generic_kernel, plan, session, setup
from proa.fleet.candidate import Candidate, FleetOwner, Joined, JoinOptions
from proa.fleet.directory import AUTOMATIC, MANUAL, Fleet
from proa.fleet.first_machine import addresses, environment, inputs, installing, signing
from proa.install.installation import find_release
from proa.install.takeover import Release
from proa.progress import Progress
from proa.ssh.connection import Connection, work_directory
from proa.wire import tasks
from proa.wire.errors import UserError
from proa.wire.fleet_map import WIREGUARD_PORT


def add_machine(
    fleet: Fleet, options: JoinOptions, owner: FleetOwner, progress: Progress
) -> Joined | None:
    """Install a server and set it up. A rehearsal returns None."""
    with work_directory() as work:
        candidate = Candidate(
            fleet, options, inputs.collect(fleet.directory), owner, progress, work
        )
        for warning in environment.warnings(candidate.inputs.environment):
            progress.warn(warning)
        becomes_first = fleet.server is None or options.backup is not None
        installed = installing.install(candidate) if becomes_first else _install(candidate)
        if installed is None:
            return None
        name, version = installed
        runs_kubernetes = bool(candidate.inputs.recipe.kubernetes)
        if name != fleet.first:
            setup.further_machine(candidate, name)
            return Joined(name, version, (), runs_kubernetes)
        present = setup.first_machine(candidate)
        installing.discard_data(candidate)
        lost = [key for key, app in fleet.apps.items() if present.isdisjoint(app.machines)]
        return Joined(name, version, lost, runs_kubernetes)


def _install(candidate: Candidate) -> tuple[str, str] | None:
    """Install a further machine, unless the server is one already. Return its name and version."""
    fleet = candidate.fleet
    options = candidate.options
    address = addresses.given(options.address) if options.address else ""
    with candidate.connect(options.target) as server:
        is_new = candidate.installed_state(server) is None
        if is_new:
            _take_over(candidate, server)
    if options.install.rehearse:
        return None
    # Other installations may change the file at the same time.
    with candidate.started() as (machine, state), fleet.changing():
        name = candidate.add_to_file(state, is_empty=is_new)
        if name == fleet.first and address not in ("", fleet.installed_server.address):
            fleet.server = installing.certify(fleet, machine, name, address)
    return name, state.version


def _take_over(candidate: Candidate, old: Connection) -> None:
    fleet = candidate.fleet
    name = fleet.name_of(candidate.options.host)
    if name == fleet.first:
        hint = "add --restore with a file of `proa backup`"
        raise UserError(f"{fleet.first} was the first machine, and has lost its data", hint=hint)
    installation = candidate.inspect(old)
    names = fleet.in_order()
    candidate.check(installation, names.index(name) if name else len(names), ())
    mode = _signing_mode(candidate)
    role = [
        ("role", f"gets its updates from {fleet.first}"),
        ("firewall", f"open: SSH, 80, 443, and {WIREGUARD_PORT}/udp for the private network"),
    ]
    if reason := installation.server.generic_kernel_reason:
        role.append(("kernel", f"generic, because {reason}; your recipe gets it if necessary"))
    candidate.confirm(installation, role)
    release = _download(candidate, generic_kernel.version_with_it(candidate) if reason else "")
    if mode and not candidate.options.install.rehearse:
        setup.choose_signing(candidate, mode)
    candidate.take_over(installation, release)


def _signing_mode(candidate: Candidate) -> str:
    """Return the owner's new choice, or "". The second machine needs one."""
    if candidate.options.signing or candidate.fleet.signing:
        return candidate.options.signing
    return AUTOMATIC if candidate.owner.allows_signing(candidate.fleet.first) else MANUAL


def _download(candidate: Candidate, version: str) -> Release:
    """Download and verify a release, by default the one that the first machine runs."""
    fleet = candidate.fleet
    copy = candidate.work / "repository"
    with (
        session.first_machine(fleet) as first,
        candidate.progress.step(f"Downloading the release from {fleet.first}") as step,
    ):
        access.wait_for_server(fleet)
        state = first.state()
        plan.check_count(fleet.deployed, [state])
        version = version or state.version
        first.download(tasks.DownloadRelease(version), copy, step.report)
        signing.catch_up(fleet, state)
        storage.current_state(copy, keys.roots(fleet.keys))
        return find_release(copy, version, candidate.work / "release")
