"""Containers on a machine of the lab."""

from __future__ import annotations

import json
from typing import Any

from proa.lab.tours.containers import DECLARED, PORTS
from proa.lab.tours.tour import Tour

WEB = (
    "{name: web, image: hello, command: busybox httpd -f -h /www, options: [--stop-signal=KILL],"
    f" ports: ['{PORTS[DECLARED]}:80']}}"
)


def containers(stage: Tour) -> dict[str, dict[str, Any]]:
    views = json.loads(stage.run("sudo proactl containers --json"))
    return {container["name"]: container for container in views}


def declare(stage: Tour, *items: str) -> None:
    """Replace the declared containers, and wait until they run or have failed."""
    text = f"#cloud-config\nproa: {{containers: [{','.join(items)}]}}\n"
    stage.current()[1].run("cat > web.yaml", stdin=text.encode())
    stage.run("sudo proactl config apply web.yaml")
    stage.run("sudo systemctl start proa-containers", check=False)


def pid(stage: Tour, name: str) -> str:
    return stage.run("sudo docker inspect --format '{{.State.Pid}}' " + name)
