"""The tour of Kubernetes, and what its cluster withstands afterwards."""

import json
import subprocess

import pytest

from proa.lab.services.kubernetes import programs
from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import PAGE, PLANES, STATUS, TIMEOUT, WORKER, in_pod, kubectl
from support import steps

pytestmark = pytest.mark.machine

FIRST = PLANES[0]
# A metadata service in a network namespace of the machine.
CLOUD = """
ip netns add cloud
ip link add cloud0 type veth peer name eth0 netns cloud
ip address add 169.254.169.1/24 dev cloud0
ip link set cloud0 up
ip -n cloud address add 169.254.169.254/24 dev eth0
ip -n cloud link set eth0 up
ip -n cloud route add default via 169.254.169.1
systemd-run --quiet --unit=cloud ip netns exec cloud python3 -m http.server --directory /etc/ssh 80
until curl --silent --fail http://169.254.169.254/ssh_config; do sleep 1; done
"""
WITH_THE_CLUSTERS_KEY = (
    "cd /var/lib/proa/cluster; etcdctl --cacert=ca.pem --cert=cert.pem --key=key.pem"
    " --command-timeout=10s --endpoints=https://{}"
)


@pytest.mark.parametrize("step", kubernetes.STEPS, ids=lambda step: step.name)
def test_step(stage, step):
    steps.check(stage, step)


def as_root(machines, name, script):
    return machines.shells[name].run("sudo sh 2>&1", stdin=script.encode(), check=False)


def test_pods_reach_neither_the_metadata_service_nor_etcd(machines):
    assert "Include" in as_root(machines, WORKER, CLOUD)
    assert "refused" in in_pod(machines, WORKER, "wget -T 5 -qO- http://169.254.169.254/ 2>&1")
    address = machines.machines[FIRST].address
    scan = f"for port in 2379 2380 2479 2480 6443; do nc -w 3 {address} $port -e true && echo $port"
    for name in (FIRST, WORKER):
        assert in_pod(machines, name, f"{scan}; done 2> /dev/null").split() == ["6443"]


def test_a_worker_cannot_read_secrets_or_become_an_administrator(machines):
    kubectl(machines, "create secret generic password --from-literal=password=swordfish")
    as_node = "kubectl --kubeconfig=/etc/kubernetes/kubelet.conf"
    assert "Forbidden" in as_root(machines, WORKER, f"{as_node} get secret password")
    binding = "create clusterrolebinding mine --clusterrole=cluster-admin --group=system:nodes"
    assert "forbidden" in as_root(machines, WORKER, f"{as_node} {binding}")
    address = machines.machines[FIRST].address
    everything = f"{WITH_THE_CLUSTERS_KEY} get --prefix /"
    shared = as_root(machines, WORKER, everything.format(f"{address}:2379"))
    assert "/proa/kubernetes/founder" in shared
    assert "swordfish" not in shared
    assert "PRIVATE KEY" not in shared
    unchecked = f"{everything} --insecure-skip-tls-verify".format(f"{address}:2479")
    assert "/registry/" not in as_root(machines, WORKER, unchecked)
    assert as_root(machines, WORKER, "ls /etc/kubernetes/pki/").split() == ["ca.crt"]
    push = "echo '#cloud-config' > /run/a.yaml; proactl group push alpha /run/a.yaml"
    assert "only a control plane can do this" in as_root(machines, WORKER, push)


def test_the_tunnel_between_nodes_stays_when_the_network_is_set_up_again(machines):
    index = "cat /sys/class/net/cni-vxlan/ifindex"
    before = machines.run(WORKER, index)
    machines.run(WORKER, "sudo systemctl restart proa-kubernetes")
    wait_for(machines, WORKER, f"worker {WORKER}", "systemctl show -P StatusText proa-kubernetes")
    assert machines.run(WORKER, index) == before


def test_an_idle_agent_waits_in_a_shell_and_returns_for_work(machines):
    program = "cat /proc/$(systemctl show -P MainPID proa-kubernetes)/comm"
    wait_for(machines, WORKER, "sh", program)
    file = "/var/lib/kubelet/kubeadm-flags.env"
    machines.run(WORKER, f"sudo rm {file}")
    wait_for(machines, WORKER, "--node-ip", f"sudo cat {file}", 60)
    wait_for(machines, WORKER, "sh", program)
    wait_for(machines, WORKER, "ok", "curl -fs http://127.0.0.1:10248/healthz")
    assert machines.run(WORKER, "systemctl show -P NRestarts proa-kubernetes") == "0"


def test_a_budget_postpones_a_reboot(machines):
    name = kubectl(machines, "get pods -l app=web -o jsonpath={.items[0].spec.nodeName}")
    kubectl(machines, """patch poddisruptionbudget web -p '{"spec": {"minAvailable": 4}}'""")
    machines.run(name, "sudo proactl reboot")
    wait_for(machines, name, "PodDisruptionBudget does not allow", "proactl status", TIMEOUT)
    machines.run(name, "sudo proactl reboot --cancel")
    kubernetes.wait_until_idle(machines)
    kubectl(machines, """patch poddisruptionbudget web -p '{"spec": {"minAvailable": 3}}'""")


def test_a_control_plane_without_its_etcd_postpones_the_reboot_of_another(machines):
    _, broken, waiting = PLANES
    manifests = "/etc/kubernetes/manifests"
    machines.run(broken, f"sudo mv {manifests}/etcd.yaml /var/tmp")
    wait_for(machines, broken, "stopped", "ss -Hltn sport 2479 | grep -q . || echo stopped")
    machines.run(waiting, "sudo proactl reboot")
    wait_for(machines, waiting, f"its etcd on {broken} does not answer", "proactl status", TIMEOUT)
    machines.run(waiting, "sudo proactl reboot --cancel")
    machines.run(broken, f"sudo mv /var/tmp/etcd.yaml {manifests}")
    wait_for(machines, broken, "ready", "curl -fsk https://localhost:6443/readyz && echo ready")
    wait_for(machines, FIRST, "4 of 4 nodes Ready", STATUS, TIMEOUT)
    kubernetes.wait_until_idle(machines)


def test_one_command_gives_kubectl_on_a_workstation_its_context(stage, machines, tmp_path):
    first = machines.machines[FIRST]
    file = tmp_path / "config"
    port = first.record.ssh_port
    login = ("-p", str(port), "-i", str(stage.site.ssh_key), "-oStrictHostKeyChecking=no")
    options = (f"-oUserKnownHostsFile={tmp_path}/hosts", "--out", str(file), "--json")
    written = json.loads(stage.site.proa("kubeconfig", "127.0.0.1", *login, *options))
    assert written["server"] == "https://127.0.0.1:6443"
    program = programs(stage.site.cache, kubernetes.VERSION, print) / "kubectl"
    command = [program, f"--kubeconfig={file}", f"--cache-dir={tmp_path}"]
    command += [f"--server=https://{first.address}:6443", "get", "secrets"]
    machines.network.join()
    assert b"password" in subprocess.check_output([*machines.network.enter(), *command], env={})


def test_a_worker_replaces_a_lost_control_plane(machines):
    lost = PLANES[1]
    machines.remove(lost)
    wait_for(machines, FIRST, "not Ready", STATUS, TIMEOUT)
    wait_for(machines, FIRST, lost, f"sudo proactl cluster remove {lost}", TIMEOUT)
    status = wait_for(machines, FIRST, "3 of 3 nodes Ready, 3 of 3 control", STATUS, TIMEOUT)
    assert f"{WORKER}  control plane" in status
    wait_for(machines, WORKER, "password", "sudo kubectl get secrets", TIMEOUT)
    kubectl(machines, "rollout status --timeout=9m deployment/web")
    assert in_pod(machines, FIRST, "wget -qO- -T 10 http://web/") == PAGE
