"""The autopilot's test machine runs the newest release, and its copies cannot reach production.

Production is a server on this host that records what it receives. The tests share the machine.
"""

import dataclasses
import json
import shlex
import socketserver
import threading
from types import SimpleNamespace

import pytest
import yaml

from proa.autopilot import apps, machine
from proa.autopilot.settings import AppSettings, MachineSettings
from proa.lab import releases
from proa.lab.services import registry
from proa.lab.tours import actions
from proa.testbed import trial, up
from proa.testbed.isolation import TABLE, Isolation
from proa.wire.errors import UserError
from support import released

pytestmark = [pytest.mark.machine, pytest.mark.slow]

OLD, NEW = released.VERSION, "1.0.0"
HOST = "10.0.2.2"
SERVE = "exec busybox httpd -f -p 8080 -h /www"


@pytest.fixture(scope="module")
def production():
    received = []

    class Recorder(socketserver.BaseRequestHandler):
        def handle(self):
            received.append(self.request.recv(4096).decode(errors="replace").strip())

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Recorder) as server:
        server.daemon_threads = True
        server.block_on_close = False
        threading.Thread(target=server.serve_forever, daemon=True).start()
        port = server.server_address[1]
        yield SimpleNamespace(
            port=port,
            received=received,
            send=lambda text: f"echo {text} | busybox nc -w 5 {HOST} {port}",
        )
        server.shutdown()


@pytest.fixture(scope="module")
def old(stage):
    """Return the newest release, which the site offers."""
    site = stage.site
    releases.make_keys(site)
    old = released.release(released.OldSite(site.home, site.cache, released.COMMITS[-1]))
    site.proa("publish", old, "--no-payloads")
    site.proa("channel", "set", up.CHANNEL, OLD)
    return old


def started(site, release, **settings):
    test = MachineSettings(**settings)
    spec = machine.MachineSpec(site, test, OLD, release, release, (), site.home / "failure")
    return machine.started(spec, print)


@pytest.fixture(scope="module")
def guest(stage, old):
    with started(stage.site, old) as guest:
        yield guest


@pytest.fixture(scope="module")
def image(stage, guest):
    """Return the name of an image with BusyBox in a registry."""
    with registry.running(stage.site.home / "registry", stage.site.cache, print) as running:
        name = f"{HOST}:{running.port}/busybox"
        certificate = f"/etc/docker/certs.d/{HOST}:{running.port}/ca.crt"
        run = guest.remote.run
        run(f"sudo install -D /dev/stdin {certificate}", stdin=running.certificate)
        run(f"sudo docker import - {name}", stdin=actions.container_image(stage))
        run(f"sudo docker push {name} && sudo docker rmi {name}")
        yield name


@pytest.fixture
def deploy(guest, production, image, tmp_path):
    """Return a function that deploys a project as ``test.apps``, on a machine like a new one."""
    guest.remote.run(f"sudo proactl apps remove shop; sudo nft delete table {TABLE}", check=False)
    production.received.clear()
    directory = tmp_path / "shop"
    directory.mkdir()

    def deploy(services, sections=None, files=None, **settings):
        document = {"services": services, **(sections or {})}
        files = {"compose.yaml": yaml.safe_dump(document), **(files or {})}
        for name, text in files.items():
            (directory / name).write_text(text)
        test = MachineSettings(apps=(AppSettings(file=directory),), **settings)
        try:
            (note,) = apps.deploy_all(guest, test, OLD, is_base=True)
        finally:
            print(*guest._deployment_output, sep="\n")
        return note

    return deploy


def service(image, script=SERVE, **keys):
    command = ["busybox", "sh", "-c", script]
    return {"image": image, "command": command, "stop_signal": "SIGKILL", **keys}


def with_job(image, script):
    needs = {"migrate": {"condition": "service_completed_successfully"}}
    return {"web": service(image, depends_on=needs), "migrate": service(image, script)}


def inside(guest, command):
    return guest.remote.run(f"sudo docker exec shop-web-1 busybox sh -c {shlex.quote(command)}")


def test_with_the_network_a_copy_connects_but_still_gets_no_share(deploy, production, image):
    services = with_job(image, production.send("migration"))
    services["web"]["volumes"] = ["inbox:/inbox"]
    share = {"type": "nfs", "device": ":/inbox", "o": f"addr={HOST},port={production.port}"}
    note = deploy(services, {"volumes": {"inbox": {"driver_opts": share}}}, network=True)
    assert note == "with shop (an empty volume for inbox)"
    assert production.received == ["migration"]


def test_a_job_that_needs_production_is_left_out_with_a_warning(deploy, guest, production, image):
    note = deploy(with_job(image, production.send("migration")))
    assert note.startswith("warning: without shop: ") and "network = true" in note
    assert (production.received, guest.problems()) == ([], [])


def test_a_copy_that_connects_nowhere_is_tested_as_it_is(deploy, image):
    domain = {"x-proa": {"domain": "shop.example.org"}}
    assert deploy({"web": service(image, ports=["8080"])}, domain) == "with shop"


def test_other_failures_still_give_no_result(deploy, image):
    with pytest.raises(UserError, match="cannot deploy shop"):
        deploy(with_job(image, "exit 1"))


def test_a_missing_image_still_gives_no_result(deploy, image):
    with pytest.raises(UserError, match=r"cannot pull .*:gone: .*not found"):
        deploy({"web": service(f"{image}:gone")})


def test_the_test_configuration_keeps_the_network(deploy, guest, production, image, tmp_path):
    config = tmp_path / "test.yaml"
    config.write_text("#cloud-config\n")
    script = f"{production.send('copy')}; {SERVE}"
    note = deploy({"web": service(image, script, network_mode="bridge")}, config=config)
    assert note == "with shop (no connections to other hosts)"
    guest.remote.run(f"sudo docker run --rm {image} busybox sh -c '{production.send('own')}'")
    assert production.received == ["own"]
    note = deploy({"web": service(image, script, network_mode="host")}, config=config)
    assert note.startswith("warning: without shop: web has network_mode: host")


def test_a_build_has_either_its_secrets_or_the_network(deploy, guest, production, image):
    def built(name, step):
        text = (
            f'FROM {image}\nARG TOKEN\nARG NODE\nCOPY .env /\nRUN ["busybox", "sh", "-c", {step}]'
        )
        arguments = {"TOKEN": "${TOKEN}", "NODE": "22.1"}
        entry = service("", build={"context": ".", "dockerfile": name, "args": arguments})
        del entry["image"]
        return entry, text

    inputs = "build $NODE $TOKEN $(busybox cat /.env)"
    web, offline = built("offline", json.dumps(f"echo {inputs} >/inputs"))
    worker, online = built("online", json.dumps(production.send(inputs)))
    files = {"offline": offline, "online": online, ".env": "TOKEN=secret\n"}
    note = deploy({"web": web, "worker": worker}, files=files)
    assert note == "with shop (worker built without its secrets)"
    assert inside(guest, "busybox cat /inputs") == "build 22.1 secret TOKEN=secret"
    assert production.received == ["build 22.1"]


def test_nothing_of_a_copy_reaches_production_during_a_whole_test(
    deploy, guest, production, image, stage, release
):
    def keeps_sending(text):
        return f"while :; do {production.send(text)}; busybox sleep 0.2; done"

    address = f"{HOST}:{production.port}"
    web = service(
        image,
        f"{keeps_sending('container')} & {SERVE}",
        ports=["8080"],
        volumes=["mail:/mail", "plugin:/plugin", "./page:/www/index.html:ro", "./data:/data"],
        logging={"driver": "syslog", "options": {"syslog-address": f"tcp://{address}"}},
        env_file="web.env",
        secrets=["key"],
        networks=["default", "lan"],
    )
    agent = service(image, keeps_sending("host"), network_mode="${MODE}")
    share = {"type": "${KIND}", "device": f"//{HOST}/mail", "o": f"port={production.port}"}
    included = {"volumes": {"mail": {"driver_opts": share}, "plugin": {"driver": "rclone"}}}
    sections = {
        "include": ["volumes.yaml"],
        "secrets": {"key": {"file": "key"}},
        "networks": {"lan": {"driver": "macvlan", "driver_opts": {"parent": "eth0"}}},
        "x-proa": {"domain": "shop.example.org=web", "backup": f"rest:http://{address}/shop"},
    }
    files = {
        "volumes.yaml": yaml.safe_dump(included),
        ".env": "KIND=cifs\nMODE=host\n",
        "web.env": "PRICE='5$x'\n",
        "page": "the shop",
        "key": "the key",
    }
    note = deploy({"web": web, "agent": agent}, sections, files)
    assert note == (
        "with shop (an empty volume for mail, an empty volume for plugin, local logs for web,"
        " a bridge for the network lan, no connections to other hosts)"
    )
    shown = inside(guest, "echo $PRICE; busybox cat /www/index.html /run/secrets/key")
    assert shown == "5$x\nthe shopthe key"

    # The daemon's own connections are rejected too.
    log = f"--log-driver=syslog --log-opt=syslog-address=tcp://{address}"
    output = guest.remote.run(f"sudo docker run --rm {log} {image} busybox true", check=False)
    assert "connection refused" in output

    baseline = trial.observe(guest)
    assert baseline.problems == []
    stage.site.proa("publish", release, "--no-payloads")
    stage.site.proa("channel", "set", up.CHANNEL, NEW)
    result = trial.try_update(guest, up.CHANNEL, NEW, return_to=baseline)
    assert result.outcome is trial.Outcome.PASSED, result.reason
    assert guest.rejected_packets() > 0
    assert production.received == []


def test_a_kernel_in_qemu_cannot_mount_a_share(stage, old, production):
    site = dataclasses.replace(stage.site, home=stage.site.home / "qemu")
    site.home.mkdir()
    for name in ("keys", "repository"):
        (site.home / name).symlink_to(stage.site.home / name)

    def connections(guest):
        """Return whether the kernel and a container each get through."""
        options = f"port={production.port},guest"
        commands = (
            f"timeout 30 mount -i -t cifs //{HOST}/inbox /mnt -o {options}",
            f"docker run --rm busybox busybox sh -c '{production.send('container')}'",
        )
        production.received.clear()
        for command in commands:
            print(guest.remote.run(f"sudo {command}", check=False, timeout=600))
        return [any(mark in text for text in production.received) for mark in ("SMB", "container")]

    with started(site, old, machine="qemu") as guest:
        busybox = actions.container_image(stage)
        guest.remote.run("sudo docker import - busybox", stdin=busybox, timeout=600)
        assert connections(guest) == [True, True]
        guest.isolate(Isolation.MACHINE)
        assert connections(guest) == [False, False]
        guest.reboot()
        assert guest.rejected_packets() == 0
        assert connections(guest) == [False, False]
        assert guest.rejected_packets() >= 2
        assert guest.problems() == []
