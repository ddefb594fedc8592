"""The files on the laptop of a fleet's owner, adapted to the lab's mirror and certificates."""

from __future__ import annotations

import json
import shutil

from proa.lab.provider import FLEET, Provider
from proa.lab.services import images
from proa.progress import Report
from proa.testbed.machines.qemu import HOST_SEEN_FROM_GUEST

DOMAIN = "shop.example.org"

BROKEN_VERSION = "1.0.9"
PUBLISH_BROKEN_SERVER = f"""
systemctl stop proa-autopilot.timer proa-autopilot.service
cd /var/lib/proa-builder/source
cp -a src/proa/server ../server
echo 'SCHEMA += 1' >> src/proa/server/store/tables.py
sed -i 's|"/v1/update|"/v1/broken|' src/proa/server/web/machines.py
bash os/builder.sh build --recipe recipe.toml --version {BROKEN_VERSION} --out /builder/broken
cp -a ../server src/proa
bash os/builder.sh publish /builder/broken --no-payloads
rm -rf ../broken ../server
"""
"""A script for the first machine. That server upgrades the database, and answers no checks."""

_COMPOSE = """\
services:
  web:
    build: .
    ports: ["8080:8080"]
    environment: {{VERSION: one}}
    stop_signal: SIGKILL
x-proa:
  acme_directory: {authority}
"""


def edit(lab: Provider, name: str, old: str, new: str) -> None:
    """Replace text in a file on the laptop."""
    text = (lab.laptop.home / name).read_text()
    if old not in text:
        raise ValueError(f"{name} does not contain {old!r}")
    lab.laptop.write(name, text.replace(old, new))


def adapt(lab: Provider, *, check_seconds: int, health_seconds: int) -> None:
    """Let a directory from `proa init` use the lab's services, with shorter waits."""
    fleet = lab.laptop.home / FLEET
    variables = lab.mirror.environment()
    shutil.copy(variables["PROA_MIRROR_KEYRING"], fleet / "mirror.gpg")
    mirror = variables["PROA_SECURITY_MIRROR"].replace("127.0.0.1", HOST_SEEN_FROM_GUEST)
    variables |= {
        "PROA_SECURITY_MIRROR": mirror,
        "PROA_MIRROR_KEYRING": "mirror.gpg",
        "PROA_TRACKER": "",
        "PROA_SERVE_OPTIONS": f"--check-interval {check_seconds}s",
        # The autopilot's share of 2 GB. The lab's containers cannot limit memory.
        "PROA_MEMORY_MIB": "1170",
    }
    lines = (f"{name}={value}\n" for name, value in variables.items())
    (fleet / "server.env").write_text("".join(lines))
    edit(lab, f"{FLEET}/autopilot.toml", 'tracker = "debian"', "")
    edit(lab, f"{FLEET}/autopilot.toml", '# healthy_for = "15m"', 'healthy_for = "5s"')
    authority = lab.hosting.authority
    files = (authority.certificate, authority.root, lab.hosting.registry.certificate)
    trusted = json.dumps([file.read_text() for file in files])
    with (fleet / "cloud-config.yaml").open("a") as config:
        config.write(f"ca_certs: {{trusted: {trusted}}}\n")
        config.write(f"proa: {{update: {{health_timeout: {health_seconds}, reboot_delay: 1}}}}\n")


def write_shop(lab: Provider, report: Report) -> None:
    """Write an application that answers with its version, and point its domain to web-1."""
    lab.laptop.write("shop/compose.yaml", _COMPOSE.format(authority=lab.hosting.authority.url))
    command = json.dumps(images.HELLO.command)
    lab.laptop.write("shop/Dockerfile", f"FROM scratch\nADD root.tar /\nCMD {command}\n")
    archive = images.archive(lab.site.cache, images.HELLO, report)
    shutil.copy(archive, lab.laptop.home / "shop/root.tar")
    lab.point(DOMAIN, "web-1")


def wait_for_version(lab: Provider, name: str, version: str, seconds: float = 600) -> None:
    """Wait until a machine has committed a version."""
    runs_it = f"grep -qF {version} /etc/os-release"
    status = f"ssh core@{lab.addresses[name]} '{runs_it} && proactl status'"
    lab.wait_for(f"{status} | grep '^Running.*committed'", version, seconds)
