"""Start the version in the other slot while the kernel and the containers keep running.

systemd's soft reboot stops all services, and starts those of another root file system. This is the
program of the units around it:

* ``prepare`` makes everything ready while all services are running.
* ``switch`` runs when they have stopped. It mounts the next root file system.
* ``end`` runs with the new version, and undoes what was only for the update.
* ``volumes`` runs when all services have started, and gives containers their new sockets.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

from proa import reserve
from proa.machine.boot import Loaders, slot, verity
from proa.machine.reboot import containers, logs, names, pods, shared_names
from proa.machine.system import memory
from proa.machine.system.assignments import assignments
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import STARTED, System, running, system_from_environment
from proa.wire import pe

_STATE = "/run/proa-quiet"
_DEVICE = f"{_STATE}/device"
_FAILED = f"{_STATE}/failed"
_NEXT = "/run/nextroot"

_UNITS = "/run/systemd/system"
_WANTED = f"{_UNITS}/multi-user.target.wants"
_CONF = "zz-proa-quiet.conf"  # after the owner's own
_NETWORKS = "/run/systemd/network"
_START_SECONDS = 120


def blocker(system: System) -> str:
    """Return why the version in the other slot cannot start without a new kernel, or ""."""
    if problem := system.text(_FAILED):
        return problem
    if any(system.path("/sys/class/iscsi_session").glob("*")):
        return "it would disconnect the iSCSI disks"
    if reserve.is_short(system.path(reserve.DISK)):  # the next /etc would be read-only
        return "the disk is full"
    loaders = Loaders(system)
    images = [loaders.image(name) or loaders.staged(name) for name in slot.SLOTS]
    try:
        kernels = {pe.kernel(image) for image in images if image.exists()}
    except (OSError, KeyError, pe.PeError) as error:
        return f"a boot image cannot be read: {error}"
    return "" if len(kernels) == 1 else "the other version has a different kernel or microcode"


def main() -> int:
    """Run the step that the first argument names."""
    system = system_from_environment()
    steps = {
        "prepare": prepare,
        "switch": switch,
        "end": end,
        "free": free,
        "volumes": late_volumes,
    }
    try:
        steps[sys.argv[1]](system)
    except MachineError as error:
        print(error.message, *filter(None, [error.hint]), sep="; ", file=sys.stderr)
        return int(error.code)
    except OSError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def free(system: System) -> None:
    """Free the slot that does not run for the next update."""
    verity.free(system, slot.find(system).passive)


# --- While all services are running -------------------------------------------------------------


def prepare(system: System) -> None:
    """Open the other slot, try its root file system, and let Docker leave its containers alone."""
    shutil.rmtree(system.path(_STATE), ignore_errors=True)
    system.path(_STATE).mkdir(mode=0o700)
    device = verity.open_slot(system, slot.find(system).passive)
    system.path(_DEVICE).write_text(device)
    with _next_root(system, device):
        if not (system.path(_NEXT) / "usr/lib/proa/quiet").exists():
            raise MachineError(Code.UNEXPECTED, "the other version does not support quiet updates")
        containers.check(system, _NEXT)
        pods.check(system)
        keeps_names = names.is_needed(system, _NEXT)
    try:
        _keep_addresses(system)
        _keep_unlocked(system)
        _keep_swap(system)
        logs.enlarge(system)
        _want(system, "proa-quiet-end.service")
        if keeps_names:
            names.stand_in(system)
            _write(system.path(_UNITS) / f"{names.SERVICE}.d" / _CONF, names.KEEP_ADDRESS)
        if containers.prepare(system):
            _want(system, "docker.service")  # now, and not when something needs it
            shared_names.pin(system)
            for unit, _, drop_in in containers.units(system):
                _write(system.path(_UNITS) / f"{unit}.d" / _CONF, drop_in)
        system.output("systemctl", "daemon-reload")
    except BaseException:
        end(system)
        raise


def _keep_addresses(system: System) -> None:
    """Let networkd neither return its addresses when it stops nor remove them when it starts."""
    kill = "[Service]\nKillSignal=SIGKILL\nSuccessExitStatus=SIGKILL\n"
    _write(system.path(_UNITS) / "systemd-networkd.service.d" / _CONF, kill)
    for link in system.path("/run/systemd/netif/links").glob("*"):
        if file := assignments(link.read_text()).get("NETWORK_FILE"):
            name = Path(file).name
            _write(
                system.path(_NETWORKS) / f"{name}.d" / _CONF, "[Network]\nKeepConfiguration=yes\n"
            )


def _keep_unlocked(system: System) -> None:
    """Leave encrypted data disks open. Containers may use them, and udev stops too early."""
    for unit in _active(system, "systemd-cryptsetup@*.service"):
        _write(system.path(_UNITS) / f"{unit}.d" / _CONF, "[Service]\nExecStop=\n")


def _keep_swap(system: System) -> None:
    """Leave swap on. Otherwise, all that containers have there would have to fit into memory."""
    for unit in _active(system, "*.swap"):
        _write(system.path(_UNITS) / f"{unit}.d" / _CONF, "[Unit]\nDefaultDependencies=no\n")


def _active(system: System, pattern: str) -> list[str]:
    """Return the active units whose names match."""
    show = ("systemctl", "list-units", "--plain", "--no-legend", "--full", "--state=active")
    return [line.split()[0] for line in system.output(*show, pattern).splitlines() if line]


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def _want(system: System, unit: str) -> None:
    """Start a unit with the next version."""
    system.path(_WANTED).mkdir(parents=True, exist_ok=True)
    (system.path(_WANTED) / unit).unlink(missing_ok=True)
    (system.path(_WANTED) / unit).symlink_to(f"/usr/lib/systemd/system/{unit}")


# --- When all services have stopped -------------------------------------------------------------


def switch(system: System) -> None:
    """Mount the next root file system, or undo everything if this is no soft reboot."""
    jobs = system.output("systemctl", "list-jobs", "--no-legend", "soft-reboot.target")
    if "soft-reboot.target" not in jobs:
        end(system)
        return
    try:
        containers.keep(system)
        with _next_root(system, system.path(_DEVICE).read_text(), keep=True):
            pass
    except (MachineError, OSError) as error:
        # The same version starts again, and its containers, too. The next attempt is a reboot.
        system.path(_FAILED).write_text(f"a quiet update has failed: {error}")
        print(error, file=sys.stderr)
        containers.end_keeping(system)
        system.path(containers.LIVE_RESTORE).unlink(missing_ok=True)
        _remove_drop_ins(system, _UNITS)
        _remove_drop_ins(system, _NETWORKS)
    memory.release(system)
    version = system.kernel_from or running(system).version
    shutil.rmtree(system.run_dir, ignore_errors=True)  # nothing there belongs to the next boot
    system.run_dir.mkdir(exist_ok=True)
    started = f"{uuid.uuid4()} {system.kernel_uptime:.2f} {version}"
    system.path(STARTED).write_text(started)
    system.output("systemctl", "reset-failed")


@contextlib.contextmanager
def _next_root(system: System, device: str, *, keep: bool = False) -> Iterator[None]:
    """Mount the next root file system. Without ``keep``, it is unmounted at the end."""
    root = _NEXT
    work = f"/.etc/work-{system.monotonic():.0f}"
    system.path(_NEXT).mkdir(exist_ok=True)
    try:
        system.output("mount", "--bind", "/", root)
        # Otherwise, the new /usr would appear on the running system, too.
        system.output("mount", "--make-private", root)
        system.output("mount", "-t", "erofs", "-o", "ro", f"/dev/mapper/{device}", f"{root}/usr")
        system.path(work).mkdir(exist_ok=True)
        options = (  # as in os/init.c
            f"lowerdir={root}/usr/share/proa/etc,upperdir={root}/.etc/upper,workdir={root}{work},"
            "index=off,metacopy=off,redirect_dir=off,xino=off"
        )
        system.output("mount", "-t", "overlay", "overlay", "-o", options, f"{root}/etc")
        system.output("mount", "--bind", "/run", f"{root}/run")
        system.output("mount", "--make-private", f"{root}/run")
        for mount in containers.mounts(system):
            result = system.run(["mount", "--bind", "--make-private", mount, f"{root}{mount}"], 60)
            if result.code != 0 and mount in containers.mounts(system):  # it has not just ended
                raise MachineError(
                    Code.UNEXPECTED, f"cannot mount {mount}: {result.output.strip()}"
                )
        yield
    except (MachineError, OSError):
        keep = False
        raise
    finally:
        if not keep:
            system.run(["umount", "--recursive", root], 60)
            system.path(_NEXT).rmdir()
            shutil.rmtree(system.path(work), ignore_errors=True)


# --- With the new version -----------------------------------------------------------------------


def end(system: System) -> None:
    """Undo what was only for the update.

    It never fails: the new version must not be rolled back because of a firewall rule.
    """
    for undo in (
        _end_units,
        names.end,
        shared_names.end,
        containers.end_live_restore,
        containers.end_keeping,
        logs.shrink,
        _renew_volumes,
        _end_addresses,
        _remove_work_directories,
    ):
        try:
            undo(system)
        except (MachineError, OSError, ValueError, KeyError) as error:
            print(f"{undo.__name__}: {error}", file=sys.stderr)


def _end_units(system: System) -> None:
    for unit in ("proa-quiet-end.service", "docker.service"):
        (system.path(_WANTED) / unit).unlink(missing_ok=True)
    # Units attach to their containers before they get their own commands back.
    waiting = [
        path.parent.name.removesuffix(".d") for path in system.path(_UNITS).glob(f"*/{_CONF}")
    ]
    system.run(["systemctl", "start", *waiting], _START_SECONDS)
    _remove_drop_ins(system, _UNITS)
    system.output("systemctl", "daemon-reload")
    # Containers that have ended meanwhile start again.
    system.run(["systemctl", "reset-failed", *waiting], 60)
    system.run(["systemctl", "start", "--no-block", *waiting], 60)


def _renew_volumes(system: System) -> None:
    containers.renew_volumes(system)
    system.run(["systemctl", "start", "--no-block", "proa-quiet-volumes.service"], 60)
    if system.updated_quietly:
        pods.renew_volumes(system)


def late_volumes(system: System) -> None:
    """Give containers the sockets of services that have started late."""
    containers.renew_volumes(system)
    pods.renew_volumes(system)


def _end_addresses(system: System) -> None:
    """Let addresses from DHCP expire again."""
    drop_ins = list(system.path(_NETWORKS).glob(f"*/{_CONF}"))
    try:
        for path in drop_ins:
            path.unlink()
            network = path.parent.name.removesuffix(".d")
            own = system.run(["networkctl", "cat", network], 60).output
            if "KeepConfiguration" not in assignments(own):
                # The reload would remove addresses and routes that containers have added.
                path.write_text("[Network]\nKeepConfiguration=static\n")
                _limit_leases(system, network)
        if drop_ins:
            system.output("networkctl", "reload")
    finally:
        _remove_drop_ins(system, _NETWORKS)


def _limit_leases(system: System, network: str) -> None:
    """Give leased addresses their lifetime. networkd does so only if the server answers again."""
    for file in system.path("/run/systemd/netif/leases").glob("[0-9]*"):
        lease = assignments(file.read_text())
        state = assignments(system.text(f"/run/systemd/netif/links/{file.name}"))
        lifetime = lease.get("LIFETIME", "infinity")  # such as "1h 30min"
        if Path(state.get("NETWORK_FILE", "")).name != network or lifetime == "infinity":
            continue
        microseconds = system.output("systemd-analyze", "timespan", lifetime).splitlines()[1]
        seconds = int(microseconds.rpartition(" ")[2]) // 1_000_000
        for link in json.loads(system.output("ip", "-json", "-4", "address")):
            for address in link["addr_info"]:
                if (str(link["ifindex"]), address["local"]) == (file.name, lease["ADDRESS"]):
                    change = (
                        f"{address['local']}/{address['prefixlen']} dev {link['ifname']} "
                        f"metric {address.get('metric', 0)} "
                        f"valid_lft {seconds} preferred_lft {seconds}"
                    )
                    system.run(["ip", "address", "change", *change.split()], 60)


def _remove_drop_ins(system: System, directory: str) -> None:
    for path in system.path(directory).glob(f"*/{_CONF}"):
        path.unlink()


def _remove_work_directories(system: System) -> None:
    """Remove the work directories of earlier overlays of ``/etc``."""
    used = system.text("/proc/self/mountinfo").replace(",", " ").split()
    for work in system.path("/.etc").glob("work-*"):
        if not any(word.startswith("workdir=") and word.endswith(f"/{work.name}") for word in used):
            shutil.rmtree(work, ignore_errors=True)
