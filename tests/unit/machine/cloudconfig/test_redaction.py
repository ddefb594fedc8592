"""Documents are shown without their secrets."""

import pytest

from proa.machine.cloudconfig import redaction


@pytest.mark.parametrize(
    "body",
    [
        "proa: {containers: [{name: db, secrets: {db: swordfish}}]}",
        "proa: {containers: [{name: db, env: {POSTGRES_PASSWORD: swordfish}}]}",
        "proa: {cluster: {join: 'http://a/join/1#swordfish'}, enrol_token: swordfish}",
        "users:\n- name: a\n  plain_text_passwd: swordfish",
        "chpasswd: {list: 'a:swordfish'}",
        "ssh_keys:\n  rsa_private: |\n    one\n\n    swordfish\n",
        "write_files:\n- content: |\n    swordfish\n  permissions: '0640'",
        "write_files: [{content: swordfish, permissions: 384}]",
        "x: &a swordfish\nwrite_files: [{content: *a, permissions: '0600'}]",
        "storage: {files: [{mode: 0600, contents: {inline: swordfish}}]}",
        "runcmd: ['curl https://anna:swordfish@a.example/']",
        "invalid: [swordfish",
    ],
)
def test_a_secret_is_hidden_and_each_line_keeps_its_place(body):
    document = f"#cloud-config\n{body}\nhostname: web\n"
    lines = redaction.redact(document)
    assert "swordfish" not in str(lines)
    assert len(lines) == len(document.splitlines())


def test_a_script_is_hidden():
    assert "swordfish" not in str(redaction.redact("#!/bin/sh\necho user: swordfish\n"))


def test_a_document_without_secrets_is_shown():
    files = "write_files: [{path: /a, content: a}, {path: /b, content: b, permissions: '0755'}]"
    assert not redaction.has_secrets(f"#cloud-config\n{files}\nusers: [{{lock_passwd: true}}]\n")
