"""The tour of a fleet's life: three commands, a second server, a fix, and two disasters."""

from __future__ import annotations

from collections.abc import Sequence

from proa.lab import native_builds, owner_files
from proa.lab.owner_files import BROKEN_VERSION, DOMAIN, wait_for_version
from proa.lab.provider import FLEET, Provider
from proa.lab.tours.tour import Step, StepFailed, Tour, transcript
from proa.testbed.machines.qemu import Accelerator

_FIRST_MEMORY_MIB = 2048
_FIX = "CVE-2099-0001"
_RELEASE_SECONDS = 3600
_UPDATE_SECONDS = 1800
_VISIT = f"curl -sS --cacert $SSL_CERT_FILE https://{DOMAIN}"


def rent(tour: Tour) -> list[str]:
    def report(text: str) -> None:
        tour.report(text)  # each step has another one

    lab = Provider(tour.site, tour.services, report)
    tour.provider = lab
    evidence = [_rent(tour, "web-1", _FIRST_MEMORY_MIB), _rent(tour, "web-2", 1024)]
    evidence.append("on the workstation, proa finds no program except OpenSSH")
    if lab.virtual_machines["web-1"].record.accelerator is not Accelerator.KVM:
        native_builds.enable(lab)
        evidence.append("without KVM, the first machine's builds and tests run in a container")
    return evidence


def init(tour: Tour) -> list[str]:
    evidence = _type(tour, f"proa init {FLEET}", directory=".")
    owner_files.adapt(_lab(tour), check_seconds=120, health_seconds=240)
    return [*evidence, "the tour adds its mirror and its certificate authority, and shorter waits"]


def install_first(tour: Tour) -> list[str]:
    return _type(tour, _install(tour, "web-1"), "web-1 runs Proa 1.0.0, the update server")


def deploy(tour: Tour) -> list[str]:
    owner_files.write_shop(_lab(tour), tour.report)
    command = f"proa deploy ~/shop/compose.yaml --domain {DOMAIN}"
    return _type(tour, command, f"https://{DOMAIN} answers.")


def install_second(tour: Tour) -> list[str]:
    return [
        *_type(tour, f"{_install(tour, 'web-2')} --signing automatic", "updates from web-1"),
        *_type(tour, "proa status", "1.0.0 on 2"),
        *_type(tour, "proa backup proa.backup --no-releases"),
    ]


def fix(tour: Tour) -> list[str]:
    lab = _lab(tour)
    lab.mirror.upload("openssl", fixes=[_FIX])
    tour.report("waiting for the autopilot, which looks every 15 minutes, then builds and tests")
    wait_for_version(lab, "web-1", "1.0.1", _RELEASE_SECONDS)
    tour.report("web-1 has the fix; waiting for web-2")
    wait_for_version(lab, "web-2", "1.0.1", _UPDATE_SECONDS)
    return [
        f"the mirror has a new OpenSSL, which fixes the made-up {_FIX}",
        *_type(tour, "proa autopilot", _FIX, "with shop"),
        *_type(tour, "proa status", "1.0.1 on 2"),
        *_type(tour, _VISIT, "one"),
    ]


def break_server(tour: Tour) -> list[str]:
    lab = _lab(tour)
    lab.laptop.write("publish-broken-server", owner_files.PUBLISH_BROKEN_SERVER)
    _type(tour, "proa ssh web-1 sudo sh -e < ~/publish-broken-server")
    started = _type(tour, f"proa rollout start stable {BROKEN_VERSION}")
    tour.report("waiting for the verdict of web-1")
    stopped = lab.wait_for("proa rollout", "stopped", _UPDATE_SECONDS)
    return [
        f"the server of {BROKEN_VERSION} upgrades its database, and answers no update check",
        *started,
        *stopped.splitlines(),
        *_type(tour, "proa ssh web-1 journalctl -u proa-server -g Restored", "was rolled back"),
        *_type(tour, "proa ssh web-2 grep VERSION_ID /etc/os-release", "1.0.1"),
        *_type(tour, _VISIT, "one"),
    ]


def replace(tour: Tour) -> list[str]:
    lab = _lab(tour)
    lab.virtual_machines.pop("web-1").remove()
    evidence = ["web-1 is gone with its disk", _rent(tour, "web-3", _FIRST_MEMORY_MIB)]
    command = f"{_install(tour, 'web-3')} --restore proa.backup"
    evidence += _type(tour, command, "web-3 runs Proa 1.1.0, the update server")
    return [*evidence, *_type(tour, "proa machines remove web-1")]


def follow(tour: Tour) -> list[str]:
    lab = _lab(tour)
    lab.point(DOMAIN, "web-3")
    command = f"proa deploy ~/shop/compose.yaml web-3 --domain {DOMAIN}"
    evidence = _type(tour, command, f"https://{DOMAIN} answers.")
    tour.report("waiting until web-2 has updated from web-3")
    wait_for_version(lab, "web-2", "1.1.0", _UPDATE_SECONDS)
    return [*evidence, *lab.wait_for("proa status", "1.1.0 on 2", 300).splitlines()]


def _lab(tour: Tour) -> Provider:
    if tour.provider is None:
        raise StepFailed("no server runs: an earlier step has failed")
    return tour.provider


def _rent(tour: Tour, name: str, memory_mib: int) -> str:
    tour.report(f"starting {name}")
    address = _lab(tour).rent_virtual_machine(name, memory_mib)
    return f"{name} runs Debian at {address}, with {memory_mib // 1024} GB of memory"


def _install(tour: Tour, name: str) -> str:
    """Return the command that installs a server. If a step fails, its console is shown."""
    lab = _lab(tour)
    tour.machine = lab.virtual_machines[name]
    return f"proa install root@{lab.addresses[name]} --yes {name}"


def _type(tour: Tour, command: str, *expected: str, directory: str = FLEET) -> list[str]:
    tour.report(command)
    return transcript(f"$ {command}", _lab(tour).run(command, directory), expected)


STEPS: Sequence[Step] = (
    Step("rent", "Rent two servers with Debian", rent),
    Step("init", "Start a fleet", init),
    Step("first", "Install the first machine", install_first),
    Step("deploy", "Deploy a shop with HTTPS", deploy),
    Step("second", "Install the second machine", install_second),
    Step("fix", "A security fix reaches both machines without a person", fix),
    Step("broken", "A release that breaks the update server is undone", break_server),
    Step("replace", "Lose the first machine, and replace it from the backup", replace),
    Step("follow", "The shop and the second machine move to the new server", follow),
)
