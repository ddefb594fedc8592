"""The tour of the autopilot: a fix appears on a Debian mirror, and reaches three machines."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import replace

from proa.lab.services.inbox import Inbox
from proa.lab.services.mirror import Mirror
from proa.lab.tours import actions, health, rollout
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.rollout import NAMES, SHOPS, shown
from proa.lab.tours.tour import Builder, Step, StepFailed, Tour, expect
from proa.testbed import process
from proa.testbed.site import Site

# These vulnerabilities are made up.
FIX = "CVE-2099-0001"
KERNEL_FIX = "CVE-2099-0002"
FIXED = "1.0.1"
_SETTINGS = """\
channel = "alpha"
tracker = {tracker}

[test]
config = "test.yaml"
files = "test-files"

[rollout]
healthy_for = "5s"
"""
_TEST = f"""\
  update: {{health_timeout: {actions.HEALTH_TIMEOUT}}}
bootcmd:
  - docker import /var/tmp/shop.tar shop
"""
_SECONDS = 1800


def create(tour: Tour) -> list[str]:
    mirror = tour.services.enter_context(Mirror(tour.site.home / "mirror", tour.site.cache))
    tour.site = replace(tour.site, variables={"PROA_TRACKER": str(mirror.tracker)})
    tour.exact_releases = True
    evidence = rollout.create(tour)
    inbox = tour.services.enter_context(Inbox())
    site = Site(tour.site.home / "builder", tour.site.cache)
    tour.builder = Builder(site, mirror, inbox)
    return [*evidence, "a local mirror serves Debian's security updates, signed with its own key"]


def set_up(tour: Tour) -> list[str]:
    """Give the build machine a key, a token and its settings."""
    builder = builder_of(tour)
    home = builder.site.home
    (home / "test-files/var/tmp").mkdir(parents=True)
    (home / "test-files/var/tmp/shop.tar").write_bytes(actions.container_image(tour))
    (home / "test.yaml").write_text(health.SHOP + _TEST)
    (home / "recipe.toml").write_text(actions.recipe("1.0.0"))
    builder.settings.write_text(_SETTINGS.format(tracker=json.dumps(str(builder.mirror.tracker))))
    tour.site.proa("keys", "builder", "--unattended", "--out", builder.site.keys)
    tour.site.proa("repo", "resign")
    variables = {
        **builder.mirror.environment(),
        "PROA_SERVER": f"http://127.0.0.1:{tour.server_port}",
        "PROA_TOKEN": tour.site.proa("token", "create", "autopilot", "--scope", "ship").strip(),
        "PROA_AUTOPILOT_WEBHOOK": builder.inbox.url,
    }
    builder = tour.builder = replace(builder, site=replace(builder.site, variables=variables))
    message = builder.site.proa(
        "autopilot", "run", "--config", builder.settings, report=tour.report
    )
    expect("no updates" in message, message)
    return [
        "$ proa keys builder --unattended --out builder/keys",
        "$ proa token create autopilot --scope ship",
        "the test machine runs the shop, too",
        "builder$ proa autopilot run",
        *(f"  {line}".rstrip() for line in message.splitlines()),
    ]


def upload(tour: Tour) -> list[str]:
    mirror = builder_of(tour).mirror
    tour.report("making the packages")
    kernel = mirror.upload("linux-signed-amd64", fixes=[KERNEL_FIX])
    openssl = mirror.upload("openssl", fixes=[FIX])
    evidence = [f"openssl {openssl} fixes {FIX}, and the kernel {kernel} fixes {KERNEL_FIX}"]
    evidence += ["both vulnerabilities are made up", *shown(tour, "audit")]
    expect(FIX in "".join(evidence[2:]), "\n".join(evidence))
    return evidence


def ship(tour: Tour) -> list[str]:
    builder = builder_of(tour)
    started = time.monotonic()
    log = builder.site.home / "autopilot.log"
    service = tour.helper = builder.site.start("autopilot", "run", "--every", "10s", log=log)
    first_wave = 0.0
    while not builder.inbox.messages:
        lines = log.read_text().splitlines()
        tour.report(
            next((x.strip("▸… ") for x in reversed(lines) if x.startswith("▸")), "starting")
        )
        if not first_wave and any(line.startswith("✓ Starting the rollout") for line in lines):
            first_wave = time.monotonic() - started
        has_failed = not process.is_running(service) or any("run has failed" in x for x in lines)
        if has_failed or time.monotonic() > started + _SECONDS:
            raise StepFailed("\n".join(["the autopilot has not shipped the fix:", *lines[-20:]]))
        time.sleep(1)
    process.stop(service, grace=30)
    (message,) = builder.inbox.messages
    expect(not message["needs_owner"], message["text"])
    for name in NAMES:
        wait_for(tour.machines(), name, FIXED, "proactl status | grep '^Running.*committed'")
    for name in SHOPS:
        health.wait_for_shop(tour, name)
    steps = [line for line in log.read_text().splitlines() if line.startswith("✓")]
    end = next(number for number, line in enumerate(steps) if "Starting the rollout" in line)
    return [
        "builder$ proa autopilot run --every 10s",
        *(f"  {line}" for line in steps[: end + 1]),
        f"the first wave began after {first_wave / 60:.1f} minutes",
        f"after {(time.monotonic() - started) / 60:.1f} minutes, all three machines run {FIXED}",
    ]


def read_message(tour: Tour) -> list[str]:
    (message,) = builder_of(tour).inbox.messages
    (release,) = message["releases"]
    expect((release["fixes"], release["running"]) == ([FIX], len(NAMES)), message["text"])
    expect([waiting["fixes"] for waiting in message["waiting"]] == [[KERNEL_FIX]], message["text"])
    audit = shown(tour, "audit")
    expect(FIX not in "".join(audit), "\n".join(audit))
    return [
        "the webhook has received:",
        *(f"  {line}".rstrip() for line in message["text"].splitlines()),
        *shown(tour, "changes", "1.0.0", FIXED),
        *audit,
    ]


def builder_of(tour: Tour) -> Builder:
    if tour.builder is None:
        raise StepFailed("there is no build machine: an earlier step has failed")
    return tour.builder


STEPS: Sequence[Step] = (
    Step("create", "Start three machines, an update server and a Debian mirror", create),
    Step("setup", "Set up the autopilot on a build machine", set_up),
    Step("upload", "Fixes for OpenSSL and the kernel appear on the mirror", upload),
    Step("ship", "The autopilot builds, tests and ships the fix that needs no reboot", ship),
    Step("message", "The owner gets one message", read_message),
)
