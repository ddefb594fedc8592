"""With ``network: none``, the network of pods comes from an add-on."""

import json

import pytest

from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import PAGE, STATUS, TIMEOUT, VERSION, in_pod, kubectl
from proa.machine.kubernetes.network import CNI_FILE

pytestmark = pytest.mark.machine

NODE = "node-1"

PLUGIN = {
    "type": "add-on",
    "bridge": "cali0",
    "isDefaultGateway": True,
    "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"},
}
SETTINGS = {"cniVersion": "1.0.0", "name": "add-on", "plugins": [PLUGIN]}
# Cilium and Calico install themselves in this way.
INSTALL = f"""
printf '#!/bin/sh\\nexec /usr/lib/cni/bridge\\n' > /plugins/add-on
chmod +x /plugins/add-on
echo '{json.dumps(SETTINGS)}' > /settings/05-add-on.conflist
exec sleep inf
"""
DIRECTORIES = {"plugins": "/opt/cni/bin", "settings": "/etc/cni/net.d"}
ADD_ON = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "add-on", "namespace": "kube-system"},
    "spec": {
        "hostNetwork": True,
        "tolerations": [{"operator": "Exists"}],
        "containers": [
            {
                "name": "add-on",
                "image": "web",
                "command": ["sh", "-ec", INSTALL],
                "volumeMounts": [{"name": name, "mountPath": f"/{name}"} for name in DIRECTORIES],
            }
        ],
        "volumes": [
            {"name": name, "hostPath": {"path": path, "type": "DirectoryOrCreate"}}
            for name, path in DIRECTORIES.items()
        ],
    },
}


def test_a_node_is_ready_when_an_add_on_connects_its_pods(stage):
    config = kubernetes.prepare(stage, [VERSION], size=1)
    config = config.replace(f'version: "{VERSION}"', f'version: "{VERSION}"\n    network: none')
    machines = stage.machines()
    kubernetes.start(stage, config, [NODE])
    account = "sudo kubectl -n kube-system get serviceaccount -o name"
    wait_for(machines, NODE, "serviceaccount/default", account, TIMEOUT)
    assert "0 of 1 nodes Ready" in machines.run(NODE, STATUS, check=False)

    kubectl(machines, "apply -f -", json.dumps(ADD_ON))
    wait_for(machines, NODE, "1 of 1 nodes Ready", STATUS, TIMEOUT)
    kubernetes.deploy(machines)
    assert in_pod(machines, NODE, "wget -qO- -T 10 http://web/") == PAGE
    etcd = f"nc -w 3 {machines.machines[NODE].address} 2379 -e true && echo open"
    assert in_pod(machines, NODE, f"({etcd}) 2> /dev/null") == ""
    assert "cni" not in machines.run(NODE, "ip -brief link | cut -d' ' -f1")
    assert machines.run(NODE, f"test -e {CNI_FILE} || echo missing") == "missing"
