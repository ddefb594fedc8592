"""`proa kubeconfig` adds one context to the user's file, and loses nothing."""

import json
from types import SimpleNamespace

import pytest

from proa.fleet import kubeconfig
from proa.wire.errors import UserError

SENT = {
    "clusters": [
        {
            "cluster": {
                "server": "https://10.0.0.1:6443",
                "certificate-authority-data": "Y2E=",
                "tls-server-name": "kubernetes",
            }
        }
    ],
    "users": [
        {"user": {"client-certificate-data": "Yw==", "client-key-data": "aw==", "exec": {}}},
    ],
}


def fetch(printed, name="proa"):
    machine = SimpleNamespace(name="web-1", host="192.0.2.10", output=lambda _: printed)
    return kubeconfig.fetch(machine, "anna", name)


def test_the_machine_chooses_neither_the_server_nor_a_program():
    found = fetch(json.dumps(SENT))
    assert found["clusters"][0]["cluster"]["server"] == "https://192.0.2.10:6443"
    assert "exec" not in found["users"][0]["user"]
    with pytest.raises(UserError, match="web-1 has not sent a kubeconfig"):
        fetch("[]")


def test_other_contexts_stay_and_the_same_one_is_replaced(tmp_path):
    file = tmp_path / ".kube/config"
    for name in ("proa", "work", "proa"):
        new = fetch(json.dumps(SENT), name)
        kubeconfig.write(file, kubeconfig.merged(kubeconfig.read(file), new))
    saved = kubeconfig.read(file)
    assert [context["name"] for context in saved["contexts"]] == ["work", "proa"]
    assert saved["current-context"] == "proa"
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("content", [b"users: [", b"[1]", b"users: 1", b"users: [1]", b"\xff\0"])
def test_a_file_that_is_no_kubeconfig_is_rejected(tmp_path, content):
    (tmp_path / "config").write_bytes(content)
    with pytest.raises(UserError, match="config is not a kubeconfig"):
        kubeconfig.read(tmp_path / "config")
