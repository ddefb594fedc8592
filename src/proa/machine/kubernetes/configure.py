"""Write the files from which kubelet runs this node and its control plane."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import time
import zlib
from collections.abc import Mapping
from contextlib import AbstractContextManager

from proa.machine.kubernetes import additions, api, kubeadm, model, settings
from proa.machine.kubernetes.additions import Additions, Record
from proa.machine.kubernetes.kubeadm import Documents
from proa.machine.kubernetes.model import Node, write
from proa.machine.system import NAMES_ADDRESS, CommandFailed, file_locks, kubernetes, programs
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

KUBELET_CONFIG = "/var/lib/kubelet/config.yaml"
KUBELET_FLAGS = "/var/lib/kubelet/kubeadm-flags.env"

_ETC = "/etc/kubernetes"
_ISSUED = f"{model.DIRECTORY}/issued.json"
_SERVICE = "/etc/proa/services/kubernetes"
_KUBECONFIGS = ("admin.conf", "super-admin.conf", "controller-manager.conf", "scheduler.conf")
_PODS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
_DAY = 24 * 3600
_READY = f"curl -fsk --noproxy 127.0.0.1 -m 3 https://127.0.0.1:{kubernetes.API_PORT}/readyz"


def configure(system: System) -> bool:
    """Bring all files up to date. Return whether kubelet must restart to read its own."""
    with locked(system):
        node = model.require_node(system)
        added = additions.read(system)
        try:
            must_restart = _configure_with(system, node, added)
        except MachineError as error:
            earlier = _reject(system, added, error.message)
            if earlier is None:
                raise
            return _configure_with(system, node, earlier)
        additions.save_record(system, Record(accepted=added))
        return must_restart


def _reject(system: System, added: Additions, problem: str) -> Additions | None:
    """Record that these additions have failed. Return the last good ones, if there are others."""
    accepted = additions.load_record(system).accepted
    if accepted == added:  # then they are not the cause
        return None
    is_new = additions.save_record(system, Record(accepted, rejected=added, problem=problem))
    if is_new and accepted is not None:
        print(f"keeping the earlier settings: {problem}", flush=True)
    return accepted


def _configure_with(system: System, node: Node, added: Additions) -> bool:
    configuration = kubeadm.documents_with(system, node, added)
    # Only new ones: a key that a later version has dropped must not stop that version.
    if added != additions.load_record(system).accepted:
        _check_domain(system, configuration)
        if added:
            kubeadm.validate(system, configuration)
    if node.is_control_plane:
        _configure_control_plane(system, node, configuration)
    elif system.path(f"{model.PKI}/ca.key").exists():
        _remove_control_plane(system)
    return _configure_kubelet(system, node, configuration)


def _check_domain(system: System, configuration: Documents) -> None:
    """CoreDNS would keep the old domain. Only new pods would fail, so no trial would notice."""
    try:
        used = json.loads(system.text(KUBELET_CONFIG))["clusterDomain"]
    except (KeyError, TypeError, ValueError):
        return  # the node is new, or somebody has edited the file
    if used != configuration[settings.KUBELET]["clusterDomain"]:
        raise MachineError(Code.UNEXPECTED, f"the cluster's domain must stay {used}")


def locked(system: System) -> AbstractContextManager[object]:
    """Hold the lock of :func:`configure`, which runs in the agent and whenever kubelet starts.

    On a worker, it deletes the authorities' keys. So save keys and a new role under this lock.
    """
    system.path(model.DIRECTORY).mkdir(mode=0o700, parents=True, exist_ok=True)
    return file_locks.acquire(system.path(f"{model.DIRECTORY}/lock"))


def save_keys(system: System, files: Mapping[str, str]) -> None:
    """Save some of the authorities' files."""
    for name in kubeadm.AUTHORITIES:
        if name in files:
            write(system, f"{model.PKI}/{name}", files[name])


def save_kubelet_certificate(system: System, content: str) -> None:
    """Save a certificate and its key where kubelet does when it renews them."""
    link = system.path(model.KUBELET_CERTIFICATE)
    write(system, model.KUBELET_CERTIFICATE.replace("-current", "-proa"), content)
    with system.files.replacement(link) as temporary:
        temporary.symlink_to("kubelet-client-proa.pem")


def has_kubelet_certificate(system: System) -> bool:
    """Return False if it is missing, or has expired while the machine was off."""
    file = str(system.path(model.KUBELET_CERTIFICATE))
    try:
        return programs.run(["openssl", "x509", "-checkend=0", "-in", file], timeout=60)[0] == 0
    except CommandFailed as error:
        raise MachineError(Code.UNEXPECTED, str(error)) from None


def _configure_kubelet(system: System, node: Node, configuration: Documents) -> bool:
    kubeconfig = settings.kubeconfig(
        f"https://{node.api_host}:{kubernetes.API_PORT}",
        {"certificate-authority": f"{model.PKI}/ca.crt"},
        dict.fromkeys(("client-certificate", "client-key"), model.KUBELET_CERTIFICATE),
    )
    flags = settings.kubelet_flags(node, configuration["InitConfiguration"])
    files = {
        KUBELET_CONFIG: json.dumps(configuration[settings.KUBELET], indent=1),
        KUBELET_FLAGS: f'KUBELET_KUBEADM_ARGS="{flags}"\n',
        model.KUBELET_CONF: json.dumps(kubeconfig, indent=1),
    }
    # Unlike the file of systemd-resolved, this server knows the names of the cluster's services.
    write(system, settings.RESOLV_CONF, f"nameserver {NAMES_ADDRESS}\n", 0o644)
    changed = [write(system, path, text) for path, text in files.items()]
    return any(changed)


def is_renewal_due(name: str, age: float) -> bool:
    """Return whether certificates of this age are renewed. They last for a year.

    That restarts the API server, so each control plane has its own moment.
    """
    return not -_DAY < age < 180 * _DAY + zlib.crc32(name.encode()) % (60 * _DAY)


def _configure_control_plane(system: System, node: Node, configuration: Documents) -> None:
    kubeadms = {kind: configuration[kind] for kind in ("InitConfiguration", "ClusterConfiguration")}
    fingerprint = hashlib.sha256(json.dumps(kubeadms, sort_keys=True).encode()).hexdigest()
    issued = json.loads(system.text(_ISSUED, "{}"))
    write(
        system, f"{settings.PATCHES}/corednsdeployment.json", json.dumps(settings.dns_patch(node))
    )
    if issued.get("fingerprint") == fingerprint and not is_renewal_due(
        node.name, system.now() - issued["time"]
    ):
        return
    now = system.now()
    _issue_certificates(system, kubeadms)
    stamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(now))
    kubeadms["ClusterConfiguration"] = settings.with_stamp(kubeadms["ClusterConfiguration"], stamp)
    kubeadm.phase(system, kubeadms, "etcd", "local")
    kubeadm.phase(system, kubeadms, "control-plane", "all")
    for name in _PODS:
        with system.files.target(system.path(f"{_ETC}/manifests/{name}.yaml")) as manifest:
            manifest.sync()
    system.files.fsync_dir(system.path(f"{_ETC}/manifests"))
    write(system, _SERVICE, f"PORT={kubernetes.API_PORT}\nCHECK='{_READY}'\n", 0o644)
    write(system, _ISSUED, json.dumps({"fingerprint": fingerprint, "time": now}))


def _issue_certificates(system: System, configuration: Documents) -> None:
    """Replace all certificates but the authorities. Running pods never miss a file."""
    with kubeadm.scratch(system) as work:
        pki = work / "pki"
        (pki / "etcd").mkdir(parents=True)
        for name in kubeadm.AUTHORITIES:
            shutil.copy(system.path(f"{model.PKI}/{name}"), pki / name)
        elsewhere = kubeadm.with_certificates_in(configuration, pki)
        kubeadm.phase(system, elsewhere, "certs", "all")
        kubeadm.phase(system, elsewhere, "kubeconfig", "all", f"--kubeconfig-dir={work}")
        for file in sorted(filter(os.path.isfile, pki.rglob("*"))):
            write(system, f"{model.PKI}/{file.relative_to(pki)}", file.read_text())
        for name in _KUBECONFIGS:
            write(system, f"{_ETC}/{name}", (work / name).read_text())
        admin = kubeadm.credentials_in((work / "super-admin.conf").read_bytes())
        write(system, api.ADMIN_CERTIFICATE, admin)
        if not has_kubelet_certificate(system):
            kubelet = kubeadm.credentials_in((work / "kubelet.conf").read_bytes())
            save_kubelet_certificate(system, kubelet)


def _remove_control_plane(system: System) -> None:
    """Leave only what a worker has. The key of the authority goes last: it shows what is left."""
    files = [_ISSUED, _SERVICE, api.ADMIN_CERTIFICATE]
    files += (f"{_ETC}/manifests/{name}.yaml" for name in _PODS)
    files += (f"{_ETC}/{name}" for name in _KUBECONFIGS)
    for path in files:
        system.files.remove(system.path(path))
    for path in (settings.ETCD_DATA, f"{model.DIRECTORY}/snapshots", f"{model.PKI}/etcd"):
        shutil.rmtree(system.path(path), ignore_errors=True)
    for file in system.path(model.PKI).iterdir():
        if file.stem != "ca":
            system.files.remove(file)
    system.files.remove(system.path(f"{model.PKI}/ca.key"))
