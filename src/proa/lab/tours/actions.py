"""Actions that tours share: build a release, start a machine, run a container, update."""

from __future__ import annotations

import contextlib
import io
import json
import tarfile
import time
from collections.abc import Iterable, Mapping
from typing import Any

from proa.factory.debian import sdk
from proa.lab import releases
from proa.lab.services import poller
from proa.lab.tours.tour import (
    StepFailed,
    Tour,
    expect,
)
from proa.testbed import site, up
from proa.testbed.machines import accelerator, machine, nspawn, shell
from proa.testbed.machines.configdrive import cloud_config
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Record
from proa.testbed.machines.qemu import Accelerator, Firmware
from proa.testbed.machines.shell import Shell, ShellError
from proa.wire.architecture import HOST, Architecture

MEMORY_MIB = 512
HEALTH_TIMEOUT = 100  # seconds, for machines in systemd-nspawn

PAGE = "This page is served by a container on Proa."

# The files that each release adds to Proa's own recipe. All of them are executable.
RELEASES: Mapping[str, Mapping[str, str]] = {
    "1.0.0": {},
    "1.1.0": {"/usr/share/proa/greeting": "Greetings from 1.1.0\n"},
    "1.2.0": {"/usr/lib/proa/health.d/web": "#!/bin/sh\necho 'port 80 does not answer'\nexit 1\n"},
    "1.2.1": {"/usr/lib/systemd/systemd": "This is not a program.\n"},
    "1.3.0": {"/usr/share/proa/greeting": "Greetings from 1.3.0\n"},
}


def build_first(tour: Tour) -> list[str]:
    releases.make_keys(tour.site)
    if tour.later_releases:
        build_ahead(tour, tour.later_releases)
    return serve_first(tour)


def build_ahead(tour: Tour, versions: Iterable[str]) -> None:
    """Build some of :data:`RELEASES` in the background. The site needs its keys."""
    recipes = {version: recipe(version) for version in versions}
    tour.helper = releases.build_ahead(tour.site, recipes)


def serve_first(tour: Tour) -> list[str]:
    """Provide 1.0.0, and start an update server that offers it. The site needs its keys."""
    evidence = build(tour, "1.0.0")
    up.publish(tour.site, "1.0.0")
    tour.server_port = site.server_port()
    log = tour.site.home / "server.log"
    tour.server = tour.site.serve(port=tour.server_port, log=log, die_with_parent=True)
    return [*evidence, f"update server on port {tour.server_port}; channel alpha offers 1.0.0"]


def boot_first(tour: Tour) -> list[str]:
    return boot_new(tour, "web-1", Firmware.UEFI)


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
    wait_for_page(tour)
    shown = tour.run("sudo docker ps --format '{{.Names}}: {{.Image}}, {{.Status}}, {{.Ports}}'")
    expect(before == "inactive", f"docker.service was {before} before its first use")
    return [
        "docker.service was inactive until its first use",
        f"$ {run}",
        shown,
        f"GET {page_url(tour)} → {poller.fetch(page_url(tour)).strip()}",
    ]


def build_second(tour: Tour) -> list[str]:
    evidence = build(tour, "1.1.0")
    up.publish(tour.site, "1.1.0", channel=None)
    return [*evidence, "it adds /usr/share/proa/greeting"]


def update_quietly(tour: Tour) -> list[str]:
    """Update to 1.1.0 while the kernel and the container keep running."""
    _, remote = tour.current()
    started = "sudo docker inspect -f '{{.State.StartedAt}}' hello"
    before = (machine.boot_id(remote), tour.run(started))
    with poller.Poller(page_url(tour), PAGE) as page:
        tour.site.proa("channel", "set", "alpha", "1.1.0")
        journal = run_update(tour)
        allow_quiet_updates(remote)
        tour.run("sudo systemctl start --no-block proa-reboot")
        committed = wait_for_commit(tour, "1.1.0", "")
        answers = page.summary()
    after = (machine.boot_id(remote), tour.run(started))
    expect(after == before, "the kernel or the container was restarted")
    expect(answers.missed == 0, f"the container did not answer: {answers}")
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


def build(tour: Tour, version: str) -> list[str]:
    """Provide a release of the tour, and describe it."""
    release = releases.provide(
        tour.site, version, tour.report, recipe(version), exact=tour.exact_releases
    )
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


def boot_new(
    tour: Tour, name: str, firmware: Firmware, version: str = "1.0.0", target: Architecture = HOST
) -> list[str]:
    """Create a machine, and wait until it is healthy."""
    release = up.images_for(tour.site.release(version), target)
    emulator = Emulator.from_cache(tour.site.cache, tour.report, architecture=target)
    key = shell.make_key(tour.site.ssh_key)
    if tour.emulated:
        engine = accelerator.choose(emulator, release / "vmlinuz", tour.site.cache)
    else:
        engine = Accelerator.NSPAWN
    record = Record(
        name=name,
        version=version,
        firmware=firmware,
        accelerator=engine,
        memory_mib=MEMORY_MIB,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=tour.server_port,
        architecture=target.name,
    )
    # The steps reboot the machine.
    settings = up.update_conf(tour.server_port, REBOOT_STRATEGY="off")
    settings += "" if tour.emulated else f"HEALTH_TIMEOUT={HEALTH_TIMEOUT}\n"
    user_data = cloud_config(hostname=name, ssh_keys=[key], update_conf=settings)
    directory = tour.site.machines / name
    disk = release / "disk.raw"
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
    committed = wait_for_commit(tour, version, "")
    uname = tour.run("hostname; uname -sr")
    return [
        f"{up.describe(record)}: ssh answers {seconds:.0f} s after power-on",
        f"$ hostname; uname -sr → {', '.join(uname.splitlines())}",
        f"{committed['version']} in slot {committed['slot']}, {committed['condition']}",
    ]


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
            entry.size = len(data)
            entry.mode = mode
            archive.addfile(entry, io.BytesIO(data))
    return content.getvalue()


def page_url(tour: Tour) -> str:
    guest, _ = tour.current()
    return f"http://127.0.0.1:{guest.record.application_port}/"


def wait_for_page(tour: Tour) -> None:
    tour.report("waiting for the container")
    end = time.monotonic() + 300
    while PAGE not in poller.fetch(page_url(tour)):
        expect(time.monotonic() < end, "the container did not answer within 300 s")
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
    expect(code == expected, f"proactl update exited with {code} instead of {expected}:\n{log}")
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
    expect(status["condition"] == "committed", f"{version} is {status['condition']}")
    if status.get("verdict"):  # a check follows within seconds, and could overtake the next step
        tour.run(STOP_TIMER, timeout=600)
    return status
