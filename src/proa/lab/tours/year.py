"""The tour of what a year does to a server. Its owner hears of each fault."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from proa.lab import owner_files
from proa.lab.owner_files import DOMAIN
from proa.lab.provider import FLEET
from proa.lab.services.inbox import Inbox
from proa.lab.tours import owner
from proa.lab.tours.owner import type_in
from proa.lab.tours.tour import Step, StepFailed, Tour, expect
from proa.testbed.machines.qemu import HOST_SEEN_FROM_GUEST
from proa.wire.words import duration

_PROMISED_SECONDS = 600
_MONITOR_SECONDS = 480
"""The period and the grace time that the tutorial recommends for the heartbeat's monitor."""
_PROBLEM = 4
_UNREACHABLE = 16
_KILLED = 137
_VISIT = f"curl -sS --cacert $SSL_CERT_FILE https://{DOMAIN}"

# Each order is a new file: one that is overwritten gets its own blocks back on a full disk.
_COMPOSE = """\
x-shop: &shop
  build: .
  volumes: ["data:/data"]
  stop_signal: SIGKILL
services:
  web:
    <<: *shop
    ports: ["8080:8080"]
    environment: {{VERSION: one}}
    healthcheck:
      test: dd if=/dev/zero of=/data/order.$$(date +%s) bs=64k count=1 conv=fsync
      interval: 30s
  worker:
    <<: *shop
    command: sleep 365d
  invoices:
    <<: *shop
    command: test ! -e /data/locked
volumes:
  data:
x-proa:
  acme_directory: {authority}
  schedule:
    invoices: "*/2 * * * *"
"""

# It keeps taking every block that becomes free.
_UPLOAD = """\
until [ -e /dev/shm/enough ]; do
    for size in 1073741824 16777216 262144; do
        while fallocate -l $size "$(mktemp /data/upload.XXXXXX)"; do :; done
    done
    find /data -name 'upload.*' -size 0 -exec rm {} +
    cat /dev/zero >> /data/upload.rest
    sleep 5
done 2> /dev/null
rm /data/upload.*
"""


def rent(tour: Tour) -> list[str]:
    return owner.rent_first(tour, {"web-1": owner.FIRST_MEMORY_MIB})


def install(tour: Tour) -> list[str]:
    evidence = type_in(tour, f"proa init {FLEET}", directory=".")
    owner_files.adapt(owner.lab(tour), check_seconds=300, health_seconds=240)
    evidence.append("the tour adds its mirror and its certificate authority")
    return evidence + type_in(tour, owner.install_command(tour, "web-1"), "Nobody is notified")


def deploy(tour: Tour) -> list[str]:
    lab = owner.lab(tour)
    owner_files.write_shop(lab, tour.report)
    lab.laptop.write("shop/compose.yaml", _COMPOSE.format(authority=lab.hosting.authority.url))
    command = f"proa deploy ~/shop/compose.yaml --domain {DOMAIN}"
    return type_in(tour, command, f"https://{DOMAIN} answers.")


def notify(tour: Tour) -> list[str]:
    inbox = tour.inbox = tour.services.enter_context(Inbox())
    evidence = []
    for name, url in (("WEBHOOK", inbox.url), ("HEARTBEAT", inbox.heartbeat_url)):
        line = f"PROA_{name}={url.replace('127.0.0.1', HOST_SEEN_FROM_GUEST)}"
        evidence += type_in(tour, f"echo {line} >> server.env")
    return [
        *evidence,
        *type_in(tour, "proa deploy", "PROA_WEBHOOK has arrived", "PROA_HEARTBEAT has arrived"),
        *type_in(tour, "proa status", "Nothing is wrong", "shop has data, but no backup"),
    ]


def fill_disk(tour: Tour) -> list[str]:
    owner.lab(tour).laptop.write("upload", _UPLOAD)
    _inbox(tour).messages.clear()
    start = "sh -c 'cat > /dev/shm/upload; setsid sh /dev/shm/upload > /dev/null 2>&1 &' < ~/upload"
    return [
        *type_in(tour, f"proa apps exec shop worker {start}"),
        *_hear(tour, "shop is down on web-1: the disk is full"),
        *_heartbeat(tour),
        *type_in(tour, "proa status", "the disk is full", status=_PROBLEM),
        *type_in(tour, "proa apps exec shop worker touch /dev/shm/enough"),
        *_hear(tour, "shop is down on web-1", state="resolved"),
        *_recovered(tour),
    ]


def fail_job(tour: Tour) -> list[str]:
    _inbox(tour).messages.clear()
    return [
        *type_in(tour, "proa apps exec shop worker touch /data/locked"),
        *_hear(tour, "invoices exited with status 1"),
        *type_in(tour, "proa apps", "invoices"),
        *type_in(tour, "proa apps exec shop worker rm /data/locked"),
        *_hear(tour, "invoices exited with status 1", state="resolved"),
        *_recovered(tour),
    ]


def hang(tour: Tour) -> list[str]:
    _inbox(tour).messages.clear()
    return [
        *type_in(tour, "proa ssh web-1 sudo docker kill --signal STOP shop-web-1"),
        *_hear(tour, "web was suspended by a signal, so Proa restarted it"),
        *_visit(tour),
    ]


def leak(tour: Tour) -> list[str]:
    inbox = _inbox(tour)
    inbox.messages.clear()
    evidence = [
        *type_in(tour, "proa apps exec shop worker tail /dev/zero", status=_KILLED),
        *type_in(tour, _VISIT, "one"),
        *_hear(tour, "worker was killed for lack of memory"),
        *type_in(tour, "proa apps history shop", "lack of memory", "the disk is full"),
    ]
    begun = (message for message in inbox.messages if message["state"] == "firing")
    outages = [message["text"] for message in begun if message["kind"] == "app-down"]
    expect(not outages, f"the leak has cost more than its container: {outages}")
    return evidence


def die(tour: Tour) -> list[str]:
    lab, inbox = owner.lab(tour), _inbox(tour)
    _heartbeat(tour)
    server = lab.virtual_machines.pop("web-1")
    server.cut_power()
    last, count = time.monotonic(), len(inbox.heartbeats)
    dead = "web-1, the first machine, does not answer"
    evidence = type_in(tour, "proa status", dead, "--restore", status=_UNREACHABLE)
    tour.report(f"waiting for the monitor, which allows {duration(_MONITOR_SECONDS)} of silence")
    time.sleep(max(last + _MONITOR_SECONDS - time.monotonic(), 0))
    expect(len(inbox.heartbeats) == count, "the monitor still gets heartbeats")
    evidence.append(
        f"monitor: no heartbeat for {duration(_MONITOR_SECONDS)}, so it raises an alarm"
    )
    server.start(lab.machines.emulator, die_with_parent=True)
    lab.virtual_machines["web-1"] = server
    evidence += ["the power is back", *_heartbeat(tour)]
    return evidence + _visit(tour)


def _visit(tour: Tour) -> list[str]:
    """Wait until the shop answers again."""
    owner.lab(tour).wait_for(_VISIT, "one", _PROMISED_SECONDS)
    return type_in(tour, _VISIT, "one")


def _inbox(tour: Tour) -> Inbox:
    if tour.inbox is None:
        raise StepFailed("the owner has no webhook: an earlier step has failed")
    return tour.inbox


def _hear(tour: Tour, text: str, state: str = "firing") -> list[str]:
    """Wait for a message with this text, and return it as evidence."""
    inbox = _inbox(tour)

    def found() -> list[str]:
        return [m["text"] for m in inbox.messages if text in m["text"] and m["state"] == state]

    waited = _wait(tour, f"a message with {text!r} ({state})", found)
    return [f"webhook, {waited} later:", *(f"  {line}" for line in found()[0].splitlines())]


def _heartbeat(tour: Tour) -> list[str]:
    """Wait for the next heartbeat."""
    heartbeats = _inbox(tour).heartbeats
    before = len(heartbeats)
    waited = _wait(tour, "a heartbeat", lambda: len(heartbeats) > before)
    return [f"monitor: a heartbeat has arrived {waited} later"]


def _wait(tour: Tour, what: str, has_arrived: Callable[[], object]) -> str:
    """Wait for as long as Proa may take, and return how long it took."""
    tour.report(f"waiting for {what}")
    began = time.monotonic()
    while not has_arrived():
        if time.monotonic() - began > _PROMISED_SECONDS:
            messages = [message["text"] for message in _inbox(tour).messages]
            raise StepFailed("\n".join([f"{what} has not arrived in ten minutes", *messages]))
        owner.lab(tour).maintain_servers()
        time.sleep(1)
    return duration(time.monotonic() - began)


def _recovered(tour: Tour) -> list[str]:
    owner.lab(tour).wait_for("proa status", "Nothing is wrong", _PROMISED_SECONDS)
    return ["proa status: Nothing is wrong"]


STEPS: Sequence[Step] = (
    Step("rent", "Rent a server with Debian", rent),
    Step("install", "Install the first machine", install),
    Step("deploy", "Deploy a shop with a worker and a scheduled job", deploy),
    Step("notify", "Set up a webhook and a heartbeat monitor", notify),
    Step("disk", "The disk fills", fill_disk),
    Step("job", "A scheduled job fails", fail_job),
    Step("hang", "A container hangs", hang),
    Step("leak", "A container leaks memory", leak),
    Step("death", "The machine dies", die),
)
