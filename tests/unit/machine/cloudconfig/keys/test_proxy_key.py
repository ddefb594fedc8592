"""``proa.proxy`` becomes the machine's proxy."""

import json

import pytest

from proa.machine.system import PROXY_CONF, proxy
from support.cloudconfig import Fake, mode_of, plan, problems_of, statuses

BODY = """proa: {proxy: {https_proxy: "me:it's#1@proxy:3128", no_proxy: [.corp, 10.0.0.0/8]}}"""


def test_the_proxy_is_set_and_removed_with_the_key(tmp_path):
    fake = Fake(tmp_path)
    assert statuses(fake.boot(BODY))["reload proxy"] == "done"
    variables = proxy.of_machine(fake.root)
    assert proxy.valid(variables) == {"https_proxy": "http://me:it%27s%231@proxy:3128"}
    assert variables["no_proxy"] == ".corp,10.0.0.0/8"
    assert mode_of(fake.root / PROXY_CONF[1:]) == 0o600
    for same_or_rejected in (BODY, "["):
        assert "reload proxy" not in statuses(fake.boot(same_or_rejected))
    assert "reload proxy" in statuses(fake.boot("hostname: a"))
    assert proxy.of_machine(fake.root) == {}


@pytest.mark.parametrize(
    "value",
    ["{http_proxy: 'socks5://a:secret@b'}", '{http_proxy: "a:secret\\n@b"}', "http://a:secret@b"],
)
def test_a_mistake_is_reported_without_the_password(value):
    (problem,) = problems_of(f"proa: {{proxy: {value}}}")
    assert "secret" not in problem


def test_the_proxy_and_the_authorities_are_set_before_included_parts_are_downloaded():
    parts = [f"#cloud-config\n{BODY}\nca_certs: {{}}", "#include\nhttps://far.test/more"]
    planned = plan(f"#cloud-config-archive\n{json.dumps(parts)}".encode())
    assert planned.needs_network
    assert [change.identity for change in planned.changes] == [f"file:{PROXY_CONF}", "ca_certs"]


def test_running_engines_restart_when_the_authorities_change(tmp_path):
    fake, body = Fake(tmp_path), "ca_certs: {remove_defaults: true}"
    (fake.root / "run/containerd").mkdir(parents=True)
    assert statuses(fake.boot(body))["reload container engines"] == "done"
    assert "reload container engines" not in statuses(fake.boot(body))
