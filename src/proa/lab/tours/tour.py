"""The tour: a machine updates itself, rejects bad releases and rolls back.

Each step takes the :class:`Tour`, does one thing, checks the result and returns the evidence as
lines of text. It raises :class:`StepFailed` if the result is wrong. Each step needs the steps
before it.
"""

from __future__ import annotations

import contextlib
import io
import json
import shutil
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from proa.factory.debian import sdk
from proa.lab import process, releases, site, up
from proa.lab.machines import accelerator, machine, nspawn, shell
from proa.lab.machines.cluster import Cluster
from proa.lab.machines.configdrive import cloud_config
from proa.lab.machines.emulator import Emulator
from proa.lab.machines.machine import Machine, Record
from proa.lab.machines.qemu import Accelerator, Firmware
from proa.lab.machines.shell import Shell, ShellError
from proa.lab.process import Process
from proa.lab.services import poller
from proa.lab.site import Site
from proa.wire.errors import UserError

MEMORY_MIB = 512
IDLE_MEMORY_MIB = 160
HEALTH_TIMEOUT = 100  # seconds, for machines in systemd-nspawn

# Exit codes of `proactl update` (docs/guides/updating.md).
NOT_OURS, PAYLOAD_DIFFERS, ON_HOLD = 13, 14, 20

PAGE = "This page is served by a container on Proa."

# Waits for the end of the boot. Prints the uptime in seconds, the memory, and the Python processes
# on one line, or "none".
_AT_REST = (
    "systemctl is-system-running --wait >/dev/null; cut -d. -f1 /proc/uptime; free -m; "
    "pythons=$(sudo find /proc -maxdepth 2 -name exe -lname '*/python3*' 2>/dev/null); "
    "echo ${pythons:-none}"
)

# The files that each release adds to Proa's own recipe. All of them are executable.
RELEASES: Mapping[str, Mapping[str, str]] = {
    "1.0.0": {},
    "1.1.0": {"/usr/share/proa/greeting": "Greetings from 1.1.0\n"},
    "1.2.0": {"/usr/lib/proa/health.d/web": "#!/bin/sh\necho 'port 80 does not answer'\nexit 1\n"},
    "1.2.1": {"/usr/lib/systemd/systemd": "This is not a program.\n"},
    "1.3.0": {"/usr/share/proa/greeting": "Greetings from 1.3.0\n"},
}

Report = Callable[[str], None]


class StepFailed(UserError):
    """The machine did not do what the step expects."""


@dataclass
class Tour:
    """The state that the steps share.

    ``stranger`` has keys that the machine does not trust. ``emulated`` machines run in QEMU,
    others in systemd-nspawn. ``failed`` is the name of the step that failed.
    """

    site: Site
    stranger: Site
    emulated: bool = False
    report: Report = field(default=lambda _detail: None)
    server_port: int = 0
    server: Process | None = None
    helper: Process | None = None
    machine: Machine | None = None
    shell: Shell | None = None
    cluster: Cluster | None = None
    failed: str = ""

    def current(self) -> tuple[Machine, Shell]:
        """Return the machine and a shell on it."""
        if self.machine is None or self.shell is None:
            raise StepFailed("no machine runs: an earlier step has failed")
        return self.machine, self.shell

    def machines(self) -> Cluster:
        """Return the machines of a tour that has several."""
        if self.cluster is None:
            raise StepFailed("no cluster runs: an earlier step has failed")
        return self.cluster

    def run(self, command: str, timeout: float = 300.0, *, check: bool = True) -> str:
        """Run a command on the machine."""
        return self.current()[1].run(command, timeout=timeout, check=check)

    def status(self) -> dict[str, Any]:
        """Return the output of ``proactl status``."""
        document: dict[str, Any] = json.loads(self.run("sudo proactl status --json"))
        return document

    def server_record(self) -> dict[str, Any]:
        """Return the update server's record of the machine."""
        guest, _ = self.current()
        for entry in json.loads(self.site.proa("machines", "--json")):
            if entry["alias"] == guest.record.name:
                return dict(entry)
        raise StepFailed(f"the update server does not know machine {guest.record.name!r}")


@dataclass(frozen=True)
class Step:
    """A step of the tour."""

    name: str
    title: str
    act: Callable[[Tour], list[str]]


@dataclass(frozen=True)
class Result:
    """The result of a step. ``error`` is empty if it succeeded."""

    name: str
    title: str
    ok: bool
    seconds: float
    evidence: tuple[str, ...]
    error: str = ""


def perform(tour: Tour, step: Step) -> Result:
    """Run a step and measure its time."""
    started = time.monotonic()
    cycles = tour.machine.power_cycles if tour.machine else 0
    try:
        evidence, error = step.act(tour), ""
    except (UserError, ShellError) as failure:
        evidence, error = [], getattr(failure, "message", str(failure))
        tour.failed = step.name
    if tour.machine and (more := tour.machine.power_cycles - cycles) > 0:
        evidence.append(
            f"(the emulated machine hung while it booted, so the power was cut {more} times)"
        )
    seconds = time.monotonic() - started
    return Result(step.name, step.title, not error, seconds, tuple(evidence), error)


@contextlib.contextmanager
def stage(cache: Path, *, keep: bool, emulated: bool = False) -> Iterator[Tour]:
    """Provide a directory for a tour; stop all its processes and remove it afterwards.

    With ``keep``, the files stay.
    """
    cache.mkdir(parents=True, exist_ok=True)
    home = Path(tempfile.mkdtemp(prefix="tour-", dir=cache))
    tour = Tour(Site(home, cache), Site(home / "stranger", cache), emulated)
    try:
        yield tour
    finally:
        _switch_off(tour)
        for helper in (tour.server, tour.helper):
            if helper is not None:
                process.stop(helper, grace=30)
        if not keep:
            shutil.rmtree(home, ignore_errors=True)


def serial_tail(tour: Tour, lines: int = 40) -> list[str]:
    """Return the last lines of the machine's console."""
    if tour.machine is None:
        return []
    return tour.machine.serial_since().splitlines()[-lines:]


# --- Steps --------------------------------------------------------------------------------------


def build_first(tour: Tour) -> list[str]:
    releases.make_keys(tour.site)
    if not tour.emulated:
        tour.helper = releases.build_ahead(tour.site, {v: recipe(v) for v in RELEASES})
    evidence = build(tour, "1.0.0")
    up.publish(tour.site, "1.0.0")
    tour.server_port = site.server_port()
    log = tour.site.home / "server.log"
    tour.server = tour.site.serve(port=tour.server_port, log=log, die_with_parent=True)
    return [*evidence, f"update server on port {tour.server_port}; channel alpha offers 1.0.0"]


def boot_first(tour: Tour) -> list[str]:
    return boot_new(tour, "web-1", Firmware.UEFI)


def read_only_usr(tour: Tour) -> list[str]:
    manifest = json.loads((tour.site.release("1.0.0") / "manifest.json").read_text())
    root_hash = manifest["usr"]["root_hash"]
    mount = tour.run("findmnt -no SOURCE,FSTYPE,OPTIONS /usr")
    refusal = tour.run("sudo touch /usr/bin/mine", check=False)
    _expect("erofs" in mount and "ro" in mount, f"/usr is not a read-only erofs: {mount}")
    _expect("Read-only file system" in refusal, f"/usr/bin could be written: {refusal}")
    evidence = [f"/usr: {mount}", f"$ sudo touch /usr/bin/mine → {refusal}"]
    if tour.emulated:
        verity = tour.run("sudo veritysetup status usr")
        _expect("status:      verified" in verity, f"/usr is not verified:\n{verity}")
        _expect(root_hash in verity, f"/usr is not the release that was built:\n{verity}")
        evidence.append(f"verity: verified, root hash {root_hash[:16]}… as in manifest.json")
    return evidence


def idle(tour: Tour) -> list[str]:
    tour.report("waiting until the machine is at rest")
    guest, remote = tour.current()

    def at_rest(shell: Shell) -> list[str] | None:
        # One command, since the updater's timer may start it between two.
        uptime, *free, pythons = shell.run(_AT_REST, timeout=300).splitlines()
        return free if int(uptime) >= 60 and pythons == "none" else None

    free = guest.wait_until(
        remote, at_rest, what="an idle system without Python processes", timeout=600
    )
    state = tour.run("systemctl is-system-running", check=False)
    failed = tour.run("systemctl --failed --no-legend --plain")
    _expect(state == "running" and not failed, f"the system is {state}; failed: {failed}")
    evidence = [
        f"$ systemctl is-system-running → {state}; systemctl --failed → none",
        "no Python process stays in memory",
        *tour.run("systemd-analyze", check=False).splitlines(),
    ]
    if tour.emulated:  # otherwise, `free` shows the host's memory
        used = int(free[1].split()[2])
        _expect(used <= IDLE_MEMORY_MIB, f"{used} MiB are used, more than {IDLE_MEMORY_MIB}")
        evidence.append(f"memory used at rest: {used} MiB of {MEMORY_MIB}")
    return evidence


def container(tour: Tour) -> list[str]:
    before = tour.run("systemctl is-active docker.service", check=False)
    tour.report("importing a container image")
    _, remote = tour.current()
    command = '["/bin/busybox", "httpd", "-f", "-p", "80", "-h", "/www"]'
    remote.run(
        f"sudo docker import --change 'CMD {command}' - hello",
        stdin=container_image(tour),
        timeout=600,
    )
    # As the first process of a container, busybox ignores SIGTERM, which delays a reboot.
    options = "--restart=always --stop-signal=KILL -p 8080:80"
    run = f"sudo docker run -d --name hello {options} hello"
    tour.run(run, timeout=600)
    _wait_for_page(tour)
    shown = tour.run("sudo docker ps --format '{{.Names}}: {{.Image}}, {{.Status}}, {{.Ports}}'")
    _expect(before == "inactive", f"docker.service was {before} before its first use")
    return [
        "docker.service was inactive until its first use",
        f"$ {run}",
        shown,
        f"GET {_page_url(tour)} → {poller.fetch(_page_url(tour)).strip()}",
    ]


def build_second(tour: Tour) -> list[str]:
    evidence = build(tour, "1.1.0")
    up.publish(tour.site, "1.1.0", channel=None)
    return [*evidence, "it adds /usr/share/proa/greeting"]


def update_to_second(tour: Tour) -> list[str]:
    timers = tour.run("systemctl list-timers --no-pager --no-legend proa-update.timer")
    program = tour.run("systemctl show -P ExecStart proa-update.service")
    started = time.monotonic()
    with poller.Poller(_page_url(tour), PAGE) as page:
        tour.site.proa("channel", "set", "alpha", "1.1.0")
        journal = run_update(tour)
        answers, seconds = page.summary(), time.monotonic() - started
    status = tour.run("sudo proactl status")
    saved = _saved(tour, "1.1.0")
    _expect(answers.missed == 0, f"the container did not answer during the update: {answers}")
    _expect("1.1.0, staged" in status, f"1.1.0 is not staged:\n{status}")
    committed = reboot_into(tour, "1.1.0")
    greeting = tour.run("cat /usr/share/proa/greeting")
    _expect(greeting == "Greetings from 1.1.0", f"/usr/share/proa/greeting contains {greeting!r}")
    _wait_for_page(tour)
    record = tour.server_record()
    return [
        f"timer: {timers}",
        f"runs: {_argv(program)}",
        *journal,
        f"installed in {seconds:.0f} s; meanwhile, the container: {answers}",
        saved,
        "before the reboot:",
        *_indent(status),
        "after the reboot:",
        f"  {committed['version']} in slot {committed['slot']}, {committed['condition']}",
        f"$ cat /usr/share/proa/greeting → {greeting}",
        f"the container answers again; the update server shows: {_describe(record)}",
    ]


def update_quietly(tour: Tour) -> list[str]:
    """Update to 1.1.0 while the kernel and the container keep running."""
    _, remote = tour.current()
    started = "sudo docker inspect -f '{{.State.StartedAt}}' hello"
    before = (machine.boot_id(remote), tour.run(started))
    with poller.Poller(_page_url(tour), PAGE) as page:
        tour.site.proa("channel", "set", "alpha", "1.1.0")
        journal = run_update(tour)
        allow_quiet_updates(remote)
        tour.run("sudo systemctl start --no-block proa-reboot")
        committed = wait_for_commit(tour, "1.1.0", "")
        answers = page.summary()
    after = (machine.boot_id(remote), tour.run(started))
    _expect(after == before, "the kernel or the container was restarted")
    _expect(answers.missed == 0, f"the container did not answer: {answers}")
    return [
        *journal,
        f"{committed['version']} in slot {committed['slot']}, {committed['condition']}",
        "neither the kernel nor the container was restarted",
        f"the container: {answers}",
    ]


def allow_quiet_updates(remote: Shell) -> None:
    """Let the machine start new versions by itself, without a reboot."""
    remote.run("sudo sed -i s/REBOOT_STRATEGY=off/REBOOT_STRATEGY=quiet/ /etc/proa/update.conf")
    remote.run("echo REBOOT_DELAY=0 | sudo tee --append /etc/proa/update.conf")


def bad_health(tour: Tour) -> list[str]:
    evidence = build(tour, "1.2.0")
    up.publish(tour.site, "1.2.0", deltas=0)  # the image is downloaded faster than a delta is made
    mark = tour.current()[0].serial_size()
    rollback = _fail_and_roll_back(tour, "1.2.0")
    reason = tour.server_record()["last_failure"]["reason"]
    _expect("port 80" in reason, f"the update server does not show why 1.2.0 failed: {reason}")
    boots = tour.run("sudo journalctl --list-boots --no-pager | wc -l", check=False)
    printed = tour.current()[0].serial_since(mark).count("port 80 does not answer")
    return [
        *evidence,
        "its health check prints 'port 80 does not answer' and fails",
        f"the console shows this {printed} times; the journal has {boots} boots",
        *rollback,
    ]


def cannot_boot(tour: Tour) -> list[str]:
    evidence = build(tour, "1.2.1")
    up.publish(tour.site, "1.2.1", deltas=0)
    mark = tour.current()[0].serial_size()
    rollback = _fail_and_roll_back(tour, "1.2.1")
    failures = tour.current()[0].serial_since(mark).count(machine.FAILED_BOOT)
    _expect(failures == 3, f"it failed to boot {failures} times instead of 3 times")
    log = []
    if tour.emulated:  # systemd-nspawn has no kernel that could panic
        log = tour.site.proa("machines", "--log", "web-1").splitlines()
        cause = next((line for line in log if "Exec format error" in line), "")
        _expect(cause != "", f"the server does not have the log of the panic: {log[-20:]}")
        log = ["$ proa machines --log web-1", f"  … {cause}"]
    return [
        *evidence,
        "its /usr/lib/systemd/systemd is not a program",
        f"{failures} boots failed, then the other slot was started",
        *rollback,
        *log,
    ]


def flipped_byte(tour: Tour) -> list[str]:
    evidence = build(tour, "1.3.0")
    # From 1.1.0 on; the machine with BIOS updates from 1.0.0.
    up.publish(tour.site, "1.3.0", channel=None, deltas=2 if tour.emulated else 1)
    # All files that this machine could use: after a damaged delta, it downloads the full image.
    published = tour.site.repository / "targets" / "1.3.0"
    damaged = [*published.glob("*.payload"), *published.glob("*.usr.erofs")]
    with contextlib.ExitStack() as stack:
        for path in damaged:
            stack.enter_context(_one_byte_flipped(path))
        stack.enter_context(_offered(tour, "1.3.0"))
        rejection = _reject(tour, PAYLOAD_DIFFERS)
    names = ", ".join(path.name.partition(".")[2] for path in damaged)
    return [*evidence, f"one byte changed in each of {names}", *rejection]


def strangers_key(tour: Tour) -> list[str]:
    tour.stranger.proa("keys", "init")
    release = tour.site.release("1.3.0")
    tour.stranger.proa("publish", release, "--repo", tour.stranger.repository, "--no-payloads")
    with (
        _offered(tour, "1.3.0"),
        _in_place_of(tour.site.repository, tour.stranger.repository),
    ):
        rejection = _reject(tour, NOT_OURS)
    return ["the same files; all metadata is signed with other keys", *rejection]


def install_genuine(tour: Tour) -> list[str]:
    tour.site.proa("channel", "set", "alpha", "1.3.0")
    journal = run_update(tour)
    committed = reboot_into(tour, "1.3.0")
    return [
        "the repository has the original files again",
        *journal,
        _saved(tour, "1.3.0"),
        f"{committed['version']} in slot {committed['slot']}, {committed['condition']}",
    ]


def roll_back(tour: Tour) -> list[str]:
    before = tour.status()
    (previous,) = (slot["version"] for slot in before["slots"] if not slot["running"])
    tour.run(STOP_TIMER, timeout=600)  # `proactl rollback` fails while an update runs
    output = tour.run("sudo proactl rollback")
    committed = reboot_into(tour, previous)
    journal = run_update(tour, expected=ON_HOLD)
    _expect(tour.status()["staged"] is None, f"it installed {before['version']} again")
    _wait_for_page(tour)
    return [
        f"$ sudo proactl rollback → {output}",
        f"{committed['version']} in slot {committed['slot']}, {committed['condition']}",
        f"the channel still offers {before['version']}, but the machine does not install it again:",
        *journal,
    ]


def boot_bios(tour: Tour) -> list[str]:
    _switch_off(tour)
    evidence = boot_new(tour, "web-2", Firmware.BIOS)
    tour.run(STOP_TIMER, timeout=600)  # the next step installs the update
    status = tour.status()
    _expect(status["boot"] == "bios", f"it booted with {status['boot']}")
    return ["the same disk image of 1.0.0, with BIOS instead of UEFI", *evidence]


def update_bios(tour: Tour) -> list[str]:
    journal = run_update(tour)
    committed = reboot_into(tour, "1.3.0")
    grub = tour.run("sudo cat /boot/grub/grubenv | tr -d '#'", check=False)
    failed = tour.run("systemctl --failed --no-legend --plain")
    _expect(not failed, f"failed units: {failed}")
    return [
        *journal,
        _saved(tour, "1.3.0"),
        f"{committed['version']} in slot {committed['slot']}, {committed['condition']}",
        "GRUB's environment: " + "; ".join(line for line in grub.splitlines() if line.strip()),
    ]


STEPS: Sequence[Step] = (
    Step("build-1.0.0", "Build release 1.0.0 and publish it", build_first),
    Step("boot-1.0.0", "Start a machine", boot_first),
    Step("read-only-usr", "The system is read-only", read_only_usr),
    Step("idle", "Nothing has failed, and no agent stays in memory", idle),
    Step("container", "Run a container", container),
    Step("build-1.1.0", "Build release 1.1.0 and publish it", build_second),
    Step("update-1.1.0", "Update to 1.1.0 while the container keeps answering", update_to_second),
    Step("bad-health-1.2.0", "1.2.0 fails its health check: roll back", bad_health),
    Step("cannot-boot-1.2.1", "1.2.1 does not boot: roll back", cannot_boot),
    Step("flipped-byte", "1.3.0 with one changed byte: reject it", flipped_byte),
    Step("strangers-key", "1.3.0 signed with other keys: reject it", strangers_key),
    Step("update-1.3.0", "The genuine 1.3.0: install it", install_genuine),
    Step("rollback", "Roll back by command", roll_back),
)

# Only with emulated hardware: the first machine boots with UEFI.
BIOS_STEPS: Sequence[Step] = (
    Step("boot-bios", "Start the same disk image with BIOS", boot_bios),
    Step("update-bios", "Update this machine, too", update_bios),
)


# --- Parts of steps -----------------------------------------------------------------------------


def _expect(holds: bool, otherwise: str) -> None:
    if not holds:
        raise StepFailed(otherwise)


def build(tour: Tour, version: str) -> list[str]:
    """Provide a release of the tour, and describe it."""
    release = releases.provide(tour.site, version, tour.report, recipe(version))
    manifest = json.loads((release / "manifest.json").read_text())
    sizes = {name: entry["size"] / (1 << 20) for name, entry in manifest["files"].items()}
    return [
        f"{version}: {len(manifest['packages'])} packages, kernel {manifest['kernel']}, "
        f"/usr {sizes['usr.erofs']:.0f} MiB, boot image {sizes['proa.efi']:.0f} MiB"
    ]


def recipe(version: str) -> str:
    """Return the recipe of one of :data:`RELEASES`, which extends Proa's own recipe."""
    lines = ["[os]", 'extends = "proa"']
    for path, content in RELEASES[version].items():
        # A JSON string is a TOML basic string.
        lines += ["", "[[files]]", f"path = {json.dumps(path)}", 'mode = "0755"']
        lines += [f"content = {json.dumps(content)}"]
    return "\n".join(lines) + "\n"


def boot_new(tour: Tour, name: str, firmware: Firmware) -> list[str]:
    """Create a machine with 1.0.0, and wait until it is healthy."""
    release = tour.site.release("1.0.0")
    emulator = Emulator.from_cache(tour.site.cache, tour.report)
    key = shell.make_key(tour.site.ssh_key)
    if tour.emulated:
        engine = accelerator.choose(emulator, release / "vmlinuz", tour.site.cache)
    else:
        engine = Accelerator.NSPAWN
    record = Record(
        name=name,
        version="1.0.0",
        firmware=firmware,
        accelerator=engine,
        memory_mib=MEMORY_MIB,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=tour.server_port,
    )
    # The steps reboot the machine.
    settings = up.update_conf(tour.server_port, REBOOT_STRATEGY="off")
    settings += "" if tour.emulated else f"HEALTH_TIMEOUT={HEALTH_TIMEOUT}\n"
    user_data = cloud_config(hostname=name, ssh_keys=[key], update_conf=settings)
    directory, disk = tour.site.machines / name, release / "disk.raw"
    create = machine.create if tour.emulated else nspawn.create
    tour.machine = create(
        directory, record, emulator, disk=disk, ssh_keys=[key], user_data=user_data
    )
    tour.shell = tour.machine.shell(tour.site.ssh_key)
    started = time.monotonic()
    tour.machine.start(emulator, die_with_parent=True)
    up.wait_for_boot(tour.machine, tour.shell, tour.report)
    seconds = time.monotonic() - started
    tour.report("ssh answers; waiting for the health check")
    committed = wait_for_commit(tour, "1.0.0", "")
    uname = tour.run("hostname; uname -sr")
    return [
        f"{up.describe(record)}: ssh answers {seconds:.0f} s after power-on",
        f"$ hostname; uname -sr → {', '.join(uname.splitlines())}",
        f"{committed['version']} in slot {committed['slot']}, {committed['condition']}",
    ]


def _switch_off(tour: Tour) -> None:
    if tour.cluster is not None:
        tour.cluster.stop()
        tour.cluster = None
    if tour.shell is not None:
        tour.shell.close()
    if tour.machine is not None:
        tour.machine.cut_power()
    tour.machine = tour.shell = None


def container_image(tour: Tour) -> bytes:
    """Return a container image, as a tar archive: a web server with one page."""
    busybox = "usr/bin/busybox"
    tools = sdk.latest(tour.site.cache, busybox, tour.report)
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for name, data, mode in (
            ("bin/busybox", (tools.path / busybox).read_bytes(), 0o755),
            ("www/index.html", f"{PAGE}\n".encode(), 0o644),
        ):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), mode
            archive.addfile(entry, io.BytesIO(data))
    return content.getvalue()


def _page_url(tour: Tour) -> str:
    guest, _ = tour.current()
    return f"http://127.0.0.1:{guest.record.application_port}/"


def _wait_for_page(tour: Tour) -> None:
    tour.report("waiting for the container")
    end = time.monotonic() + 300
    while PAGE not in poller.fetch(_page_url(tour)):
        _expect(time.monotonic() < end, "the container did not answer within 300 s")
        time.sleep(0.2)


# An update that the timer has started would not see what a step changes on the server.
STOP_TIMER = """\
unit=proa-update.service
sudo systemctl stop proa-update.timer
while [ "$(systemctl show -P ActiveState $unit)" = activating ]; do sleep 1; done
"""
_START_ALONE = f"""\
{STOP_TIMER}
before=$(systemctl show -P InvocationID $unit)
sudo systemctl start $unit
[ "$(systemctl show -P InvocationID $unit)" != "$before" ]
"""


def run_update(tour: Tour, expected: int = 0) -> list[str]:
    """Run the unit that the timer starts; return its output. ``expected`` is its exit status.

    The timer stays stopped until the next boot.
    """
    tour.report("running proactl update")
    invocation = "systemctl show -P InvocationID proa-update.service"
    try:
        tour.run(_START_ALONE, timeout=1800)
        code = int(tour.run("systemctl show -P ExecMainStatus proa-update.service"))
        log = tour.run(
            "sudo journalctl --sync; sudo journalctl --no-pager -o cat -t proactl"
            f" _SYSTEMD_INVOCATION_ID=$({invocation})",
            check=False,
        )
    except ShellError as error:
        if error.is_connection:
            raise StepFailed(f"the machine stopped answering during the update: {error}") from None
        raise
    _expect(code == expected, f"proactl update exited with {code} instead of {expected}:\n{log}")
    # Error messages start with the name already.
    return [f"  proactl: {line.removeprefix('proactl: ')}" for line in log.splitlines()]


def reboot_into(tour: Tour, version: str) -> dict[str, Any]:
    """Reboot now, wait until ``version`` is committed, and return the machine's status."""
    return wait_for_commit(tour, version, reboot(tour))


def reboot(tour: Tour) -> str:
    """Reboot now, and return the ID of the boot that ends."""
    _, remote = tour.current()
    old = machine.boot_id(remote)
    with contextlib.suppress(ShellError):
        remote.run("sudo systemctl reboot", timeout=30)
    remote.close()
    return old


def wait_for_commit(tour: Tour, version: str, old_boot: str) -> dict[str, Any]:
    """Wait until ``version`` is committed, in another boot than ``old_boot``."""
    up.wait_for_health_check(*tour.current(), tour.report, version=version, not_boot=old_boot)
    status = tour.status()
    _expect(status["condition"] == "committed", f"{version} is {status['condition']}")
    return status


def _fail_and_roll_back(tour: Tour, version: str) -> list[str]:
    """Update to ``version``, which fails; wait until 1.1.0 runs again and the server shows why."""
    journal = run_update(tour)
    status = reboot_into(tour, "1.1.0")
    _expect(version in status["failed"], f"the machine does not list {version} as failed")
    # The next check does not install the version again.
    again = run_update(tour, expected=ON_HOLD)
    failure = tour.server_record()["last_failure"]
    _expect(
        failure is not None and failure["version"] == version,
        f"the update server does not show that {version} failed: {failure}",
    )
    _wait_for_page(tour)
    tour.site.proa("channel", "set", "alpha", "1.1.0")
    tour.site.proa("repo", "withdraw", version)
    return [
        *journal,
        f"after three tries, {status['version']} runs again in slot {status['slot']}; "
        f"{version} failed: {status['failed'][version]['reason']}",
        "the next check:",
        *again,
        f"the update server shows: {failure['version']} failed: {failure['reason']}",
        f"$ proa repo withdraw {version}",
    ]


def _saved(tour: Tour, version: str) -> str:
    """Describe what the delta saved; fail if the last update used none."""
    last = tour.status()["transfer"]
    _expect(last["version"] == version, f"the last update was to {last['version']}")
    _expect("delta" in last["way"], f"{version} was installed from {last['way']}")
    saved = 1 - last["fetched"] / last["written"]
    return (
        f"{last['way']}: downloaded {last['fetched']:,} bytes instead of {last['written']:,}, "
        f"{saved:.3%} less"
    )


def _reject(tour: Tour, code: int) -> list[str]:
    """Run an update that must exit with ``code`` and leave the bootable versions as they are."""
    before, entries = tour.status(), _bootable(tour)
    journal = run_update(tour, expected=code)
    tour.run("sudo systemctl reset-failed proa-update.service", check=False)
    after = tour.status()
    _expect(after["staged"] is None, f"it staged {after['staged']}")
    _expect(after["version"] == before["version"], f"it now runs {after['version']}")
    now = _bootable(tour)
    _expect(set(now) <= set(entries), f"there are new boot entries: {now}, before: {entries}")
    return [
        *journal,
        f"exit status {code}; still {after['version']} in slot {after['slot']}, "
        f"{after['condition']}; boot entries: {', '.join(now)}",
    ]


def _bootable(tour: Tour) -> list[str]:
    """Return the boot entries that are committed or have tries left."""
    names = tour.run("sudo ls /boot/EFI/Linux").split()
    return [name for name in names if "+0" not in name]


@contextlib.contextmanager
def _offered(tour: Tour, version: str) -> Iterator[None]:
    """Offer ``version`` for a while: the machine's timer may start an update at any time."""
    tour.site.proa("channel", "set", "alpha", version)
    try:
        yield
    finally:
        tour.site.proa("channel", "set", "alpha", "1.1.0")


@contextlib.contextmanager
def _one_byte_flipped(path: Path) -> Iterator[None]:
    def flip() -> None:
        with path.open("r+b") as file:
            file.seek(path.stat().st_size // 2)
            (byte,) = file.read(1)
            file.seek(-1, io.SEEK_CUR)
            file.write(bytes([byte ^ 1]))

    flip()
    try:
        yield
    finally:
        flip()


@contextlib.contextmanager
def _in_place_of(own: Path, other: Path) -> Iterator[None]:
    """Move the directory ``other`` to the place of ``own`` for a while."""
    aside = own.with_name(own.name + ".own")
    own.rename(aside)
    other.rename(own)
    try:
        yield
    finally:
        own.rename(other)
        aside.rename(own)


def _argv(exec_start: str) -> str:
    """Return the command in the output of ``systemctl show -P ExecStart``."""
    _, _, rest = exec_start.partition("argv[]=")
    return rest.partition(" ;")[0] or exec_start


def _describe(record: dict[str, Any]) -> str:
    return f"{record['alias']}, {record['version']}, {record['status_text']}"


def _indent(text: str) -> list[str]:
    return [f"  {line}" for line in text.splitlines()]
