"""Look at the cluster of the lab's fleet, and give it a small application."""

import json

from proa.lab.provider import FLEET
from proa.lab.services import images

_COMPOSE = """\
services:
  web:
    image: {image}
    ports: ["8080:8080"]
    environment: {{VERSION: one}}
    stop_signal: SIGKILL
"""
CONTAINER = "$(docker ps -aq --filter label=com.docker.compose.project=hello)"
_RESOLVE = """
set -- $(docker inspect -f '{{{{.State.Pid}}}} {{{{.ResolvConfPath}}}}' {container})
nsenter -t $1 -n unshare -m sh -c "mount --bind $2 /etc/resolv.conf && getent -s dns hosts {name}"
"""


def write_hello(lab):
    """Write hello/compose.yaml, and return its image."""
    image = lab.hosting.registry.push(images.HELLO, "hello:1")
    lab.laptop.write(f"{FLEET}/hello/compose.yaml", _COMPOSE.format(image=image))
    return image


def roles(lab, name):
    """Return the members and the clients, as a machine sees them. All must be healthy."""
    machines = json.loads(lab.on(name, "proactl cluster status --json"))["machines"]
    assert not [machine for machine in machines if machine["problem"]]
    clients = {machine["name"] for machine in machines if machine["role"] == "client"}
    return {machine["name"] for machine in machines} - clients, clients


def resolve_in_container(lab, machine, name):
    """Return the address that the container of hello gets for a name."""
    return lab.on(machine, _RESOLVE.format(container=CONTAINER, name=name)).split()[0]


def problems(lab):
    """Return the kinds of the fleet's problems that concern the cluster."""
    issues = json.loads(lab.run("proa status --json 2> /dev/null").stdout)["issues"]
    return [issue["text"] for issue in issues if "cluster" in issue["text"].lower()]
