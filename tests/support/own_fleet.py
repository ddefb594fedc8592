"""The start of the tutorial, with the lab's mirror and certificate authority."""

import json
import re
import shutil
from pathlib import Path

from proa.lab.services import images

DOMAIN = "shop.example.org"
_TUTORIAL = Path(__file__).parents[2] / "docs/tutorial.md"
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


def as_printed(lab, number):
    """Return a command of the tutorial, with the lab's addresses."""
    command = re.findall(r"(?m)^\$ (proa .*)", _TUTORIAL.read_text())[number]
    return re.sub(r"192\.0\.2\.1(\d)", lambda ip: lab.addresses[f"web-{int(ip[1]) + 1}"], command)


def edit(lab, name, old, new):
    file = lab.laptop.home / name
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def init(lab):
    lab.type(as_printed(lab, 0), directory=".")
    fleet = lab.laptop.home / "my-fleet"
    variables = lab.mirror.environment()
    shutil.copy(variables["PROA_MIRROR_KEYRING"], fleet / "mirror.gpg")
    variables |= {
        "PROA_SECURITY_MIRROR": variables["PROA_SECURITY_MIRROR"].replace("127.0.0.1", "10.0.2.2"),
        "PROA_MIRROR_KEYRING": "mirror.gpg",
        "PROA_TRACKER": "",
        "PROA_SERVE_OPTIONS": "--check-interval 20s",
        # The autopilot's share of 2 GB. These machines cannot limit memory.
        "PROA_MEMORY_MIB": "1170",
    }
    (fleet / "server.env").write_text("".join(f"{k}={v}\n" for k, v in variables.items()))
    edit(lab, "my-fleet/autopilot.toml", 'tracker = "debian"', "")
    edit(lab, "my-fleet/autopilot.toml", '# healthy_for = "15m"', 'healthy_for = "5s"')
    authority = lab.hosting.authority
    trusted = json.dumps([authority.certificate.read_text(), authority.root.read_text()])
    with (fleet / "cloud-config.yaml").open("a") as config:
        config.write(f"ca_certs: {{trusted: {trusted}}}\n")
        config.write("proa: {update: {health_timeout: 90, reboot_delay: 1}}\n")


def write_shop(lab):
    lab.laptop.write("shop/compose.yaml", _COMPOSE.format(authority=lab.hosting.authority.url))
    command = json.dumps(images.HELLO.command)
    lab.laptop.write("shop/Dockerfile", f"FROM scratch\nADD root.tar /\nCMD {command}\n")
    shutil.copy(
        images.archive(lab.site.cache, images.HELLO, print), lab.laptop.home / "shop/root.tar"
    )
    lab.hosting.point(DOMAIN, ["web-1"])


def wait_for_version(lab, name, version, seconds=600):
    status = f"ssh core@{lab.addresses[name]} proactl status | grep '^Running.*committed'"
    lab.wait_for(status, version, seconds)
