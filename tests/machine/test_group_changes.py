"""A group's configuration is applied, or says that it was not. The tests run in order."""

import base64
import contextlib
import json
from pathlib import Path

import pytest
import yaml

from proa import paths
from proa.lab import releases
from proa.lab.machines import cluster
from proa.lab.tours import actions, tour
from proa.lab.tours.cluster import wait_for
from proa.testbed import site
from proa.testbed.machines.shell import ShellError
from support import registry, released

pytestmark = pytest.mark.machine

STATUS = "proactl group status"
BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
SERVER, CRASH = "/bin/busybox httpd -f -h /www", "/bin/busybox false"
OWN = """\
users: [default, {name: bob, sudo: "ALL=(root) NOPASSWD: /usr/bin/id"}]
runcmd: ["until test -e /run/go; do sleep 1; done", "echo own >> /var/ran"]
"""


@pytest.fixture(scope="module")
def stage():
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        releases.make_keys(stage.site)
        actions.build(stage, "1.0.0")
        stage.server_port, log = site.server_port(), stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
        stage.cluster = cluster.create(stage.site, stage.site.release("1.0.0"))
        yield stage


@pytest.fixture(scope="module")
def config(stage):
    url = f"--url=http://10.0.2.2:{stage.server_port}"
    return stage.site.proa("cluster", "new", "--size=1", url)


@pytest.fixture(scope="module")
def machines(stage, config):
    found = stage.cluster
    found.add("web-1", f"{config}\n{OWN}")
    found.start("web-1")
    wait_for(found, "web-1", "1 member, healthy")
    found.shells["web-1"].run("cat > layer.tar", stdin=actions.container_image(stage))
    found.shells["web-1"].run("cat > registry.py", stdin=Path(registry.__file__).read_bytes())
    return found


def push(machines, group="stable", **keys):
    document = f"#cloud-config\n{json.dumps(keys, indent=1)}\n".encode()
    return machines.shells["web-1"].run(f"sudo proactl group push {group} - 2>&1", stdin=document)


def result(machines):
    """Return the status as soon as it has the result of the newest version."""
    ended = f"{STATUS} > status; grep -qE 'stopped:|inconclusive|on (.) of \\1' status && echo END"
    return wait_for(machines, "web-1", "END", f"{ended}; cat status", 400)


def may_sudo(machines, user):
    return machines.run("web-1", f"sudo -u {user} sudo -n id -u 2>&1", check=False) == "0"


def user(name):
    return [{"name": name, "sudo": "ALL=(root) NOPASSWD: /usr/bin/id"}]


def replacing(command):
    """Return a script that replaces the shop's container. The old one needs 10 seconds to stop."""
    run = f"docker run -d --name shop --restart unless-stopped hello {command}"
    return f"docker stop shop; docker rm shop; {run}"


def unit(start, kind="oneshot", name="shop.service"):
    content = f"[Service]\nType={kind}\nRemainAfterExit=yes\nExecStart=sh -c '{start}'\n"
    return {"units": [{"name": name, "command": "restart", "content": content}]}


def test_reboots_and_groups_wait_for_the_scripts_of_the_first_boot(machines):
    before = machines.run("web-1", BOOT_ID)
    wait_for(machines, "web-1", "proa-script@runcmd", "systemctl list-jobs")
    push(machines, runcmd=["echo one >> /var/ran"])
    wait_for(machines, "web-1", "web-1 waits: the scripts of the cloud-config", STATUS)
    machines.run("web-1", "sudo locksmithctl send-need-reboot")
    wait_for(machines, "web-1", "scripts of the cloud-config", "cat /run/proa/reboot.json")
    assert "waiting: the scripts of the cloud-config" in machines.run("web-1", "proactl status")
    assert machines.run("web-1", BOOT_ID) == before
    machines.run("web-1", "sudo touch /run/go")
    wait_for(machines, "web-1", "new", f"{BOOT_ID} | grep -qv {before} && echo new", 400)
    assert "applied on 1 of 1" in wait_for(machines, "web-1", "applied on 1", STATUS, 400)
    assert machines.run("web-1", "cat /var/ran").split() == ["own", "one"]


def test_a_changed_script_runs_once_and_rules_add_up(machines):
    extra = f"#cloud-config\n{json.dumps({'users': user('dave')})}".encode()
    machines.shells["web-1"].run("sudo proactl config apply -", stdin=extra)
    for name in ("erin", "carol"):
        push(machines, runcmd=["echo two >> /var/ran"], users=user(name))
        assert "applied on 1 of 1" in result(machines)
    before = machines.run("web-1", BOOT_ID)
    with contextlib.suppress(ShellError):  # the reboot may end the connection first
        machines.run("web-1", "sudo systemctl reboot --no-block")
    wait_for(machines, "web-1", "new", f"{BOOT_ID} | grep -qv {before} && echo new")
    wait_for(machines, "web-1", "applied on 1 of 1", STATUS)
    allowed = [name for name in ("bob", "carol", "dave", "erin") if may_sudo(machines, name)]
    assert allowed == ["bob", "carol", "dave"]
    assert machines.run("web-1", "cat /var/ran").split() == ["own", "one", "two"]


def test_a_version_is_judged_after_its_unit_has_replaced_the_container(machines):
    machines.run("web-1", "docker import layer.tar hello")
    push(machines, coreos=unit(replacing(SERVER)))
    assert "applied on 1 of 1" in result(machines)
    push(machines, coreos=unit(replacing(CRASH)))
    status = result(machines)
    assert "stopped:" in status and "container shop" in status
    assert machines.run("web-1", "docker inspect -f '{{.State.Status}}' shop") == "running"


def test_a_version_is_judged_after_the_download_of_a_simple_service(machines):
    run = "systemd-run --quiet --unit=registry --working-directory=/home/core"
    machines.run("web-1", f"sudo {run} python3 registry.py layer.tar")
    machines.run("web-1", "until curl --silent 127.0.0.1:5000/v2/; do sleep 0.1; done")
    image = "127.0.0.1:5000/web:slow"
    download = f"docker pull {image}; docker rmi {image}"
    start = f"{download}; {download}; docker run --rm {image} {CRASH}"
    push(machines, coreos=unit(start, "simple", "api.service"))
    status = result(machines)
    assert "stopped:" in status and "api.service failed" in status


def test_a_script_that_breaks_the_workload_stops_and_the_previous_one_repairs_it(machines):
    push(machines, runcmd=[replacing(SERVER)])
    assert "applied on 1 of 1" in result(machines)
    push(machines, runcmd=[replacing(CRASH)])
    status = result(machines)
    assert "stopped:" in status and "script runcmd cannot be undone" in status
    machines.run("web-1", "sudo proactl group rollback stable")
    assert "applied on 1 of 1" in result(machines)
    assert machines.run("web-1", "docker inspect -f '{{.State.Status}}' shop") == "running"


def test_a_version_that_restarts_the_clusters_service_gets_its_verdict(machines, config):
    settings = {**yaml.safe_load(config)["proa"]["cluster"], "certificates_only": True}
    push(machines, proa={"cluster": settings}, coreos=unit("false", name="broken.service"))
    status = result(machines)
    assert "stopped:" in status and "broken.service" in status and "inconclusive" not in status


def test_a_trial_by_hand_reports_a_unit_that_fails_late(machines):
    document = f"#cloud-config\n{json.dumps({'coreos': unit('sleep 3; false', name='a.service')})}"
    command = "sudo proactl config apply --try 2 -; echo status $?; sudo proactl config revert"
    output = machines.shells["web-1"].run(command, stdin=document.encode())
    assert "failed: unit a.service" in output and "status 4" in output


def test_secrets_reach_a_new_machine_but_no_local_user(machines, config):
    secret = [{"path": "/srv/password", "permissions": "0600", "content": "swordfish"}]
    assert "warning" not in push(machines, write_files=secret)
    machines.add("web-2", config)
    machines.start("web-2")
    wait_for(machines, "web-2", "applied on 2 of 2", STATUS, 400)
    assert machines.run("web-2", "sudo cat /srv/password") == "swordfish"
    command = "sudo -u nobody etcdctl get --prefix /proa/groups/ --write-out json"
    stored = json.loads(machines.run("web-2", command))["kvs"]
    values = b"".join(base64.b64decode(one["value"]) for one in stored)
    assert b'"data"' in values and b"BEGIN CMS" not in values and b"swordfish" not in values
    # sudo logs its command, so that must not contain the secret.
    search = "sudo -u nobody grep -rsl 'sword[f]ish' /etc /run /srv /var/lib /var/log /tmp"
    assert machines.run("web-2", search, check=False) == ""
    history = machines.run("web-2", "sudo -u nobody proactl group history --json", check=False)
    assert "permission denied" in history and "swordfish" not in history
    assert "swordfish" not in machines.run("web-2", "sudo journalctl; proactl group diff")
    assert "swordfish" in machines.run("web-2", "proactl group diff --show-secrets")


def test_a_group_without_machines_is_named_and_can_be_removed(machines):
    empty = "no machine is in group web; this machine is in stable"
    assert empty in push(machines, "web", hostname="web")
    assert empty in machines.run("web-1", f"{STATUS} web")
    machines.run("web-1", "sudo proactl group remove web")
    assert machines.run("web-1", "etcdctl get --prefix --keys-only /proa/groups/web/") == ""
    refusal = machines.run("web-1", "sudo proactl group remove stable 2>&1", check=False)
    assert "still has machines: web-1, web-2" in refusal


def test_a_machine_with_an_older_release_gets_and_pushes_plain_versions(stage, machines, config):
    old = released.OldSite(stage.site.home, stage.site.cache, "4f5d4ec")
    machines.release = released.release(old)
    machines.add("old", config)
    machines.start("old")
    wait_for(machines, "web-1", "old waits: its release cannot read encrypted versions", STATUS)
    secret = b"#cloud-config\nwrite_files: [{path: /srv/a, permissions: '0600', content: new}]"
    command = "sudo proactl group push stable - 2>&1"
    assert "has secrets" in machines.shells["web-1"].run(command, stdin=secret, check=False)
    output = machines.shells["web-1"].run(f"{command} --unencrypted", stdin=secret)
    assert "every local user can read" in output
    assert "applied on 3 of 3" in result(machines)
    machines.shells["old"].run(command, stdin=secret.replace(b"new", b"old"))
    assert "applied on 3 of 3" in result(machines)
    assert {machines.run(name, "sudo cat /srv/a") for name in machines.machines} == {"old"}
    assert "content: new" in machines.run("old", "proactl group diff stable")
