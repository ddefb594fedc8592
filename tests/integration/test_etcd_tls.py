"""With an owner's etcd that requires certificates, the lock works or the message says why not."""

from __future__ import annotations

import os
import subprocess

import pytest

from proa.machine.commands import locksmithctl, proactl
from proa.machine.system.machine import System
from support import etcd as real

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def issue(name, *extensions, by=""):
    command = "openssl req -x509 -config /dev/null -newkey ed25519 -nodes"
    command += f" -subj /CN={name} -keyout {name}.key -out {name}.pem"
    command += f" -CA {by}.pem -CAkey {by}.key" if by else ""
    command += "".join(f" -addext {extension}" for extension in extensions)
    subprocess.run(command.split(), check=True, capture_output=True)


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({}, "its cert_file must also be a client certificate"),
        ({"enable-grpc-gateway": "false"}, "enable-grpc-gateway"),
        ({"client-cert-file": "client.pem", "client-key-file": "client.key"}, ""),
    ],
)
def test_an_etcd_with_a_server_only_certificate_works_or_names_the_remedy(
    release, tmp_path, monkeypatch, capsys, options, problem
):
    monkeypatch.chdir(tmp_path)
    for authority in "ab":
        issue(authority, "basicConstraints=CA:TRUE")  # not critical, which strict clients reject
    issue("client", "extendedKeyUsage=clientAuth", by="a")
    issue("server", "extendedKeyUsage=serverAuth", "subjectAltName=IP:127.0.0.1", by="b")
    tls = {"cert-file": "server.pem", "key-file": "server.key", "trusted-ca-file": "a.pem"}
    with real.running(release, tmp_path, 1, options=tls | options) as etcd:
        files = ["--cacert=b.pem", "--cert=client.pem", "--key=client.key"]
        health = [f"--endpoints={etcd.urls[0]}", "--command-timeout=60s", "endpoint", "health"]
        subprocess.run(
            real.command(release, tmp_path / "usr", "etcdctl", *files, *health), check=True
        )
        drop_in = tmp_path / "etc/systemd/system/locksmithd.service.d/tls.conf"
        drop_in.parent.mkdir(parents=True)
        drop_in.write_text(
            "[Service]\n"
            f"Environment=LOCKSMITHD_ENDPOINT={etcd.urls[0]} LOCKSMITHD_ETCD_CAFILE=b.pem"
            " LOCKSMITHD_ETCD_CERTFILE=client.pem LOCKSMITHD_ETCD_KEYFILE=client.key\n"
        )
        if problem:
            assert proactl.main(["reboot", "status"], System(tmp_path)) == 1
            message = capsys.readouterr().err
            assert problem in message and "quorum" not in message
        else:
            assert locksmithctl.main(["lock", "web"], System(tmp_path)) == 0
