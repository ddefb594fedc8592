"""This checkout has the commands of all releases, and understands what they have written."""

from __future__ import annotations

import json
import re
import shutil
from urllib.parse import quote

import pytest

from proa.machine.cloudconfig.plan import Inputs, plan_for
from proa.machine.containers import deploy
from proa.machine.system import defaults
from proa.machine.system.machine import Completed, System
from support import released
from support.cloudconfig import mode_of
from support.cloudconfig_disks import FakeMachine


def interface(files):
    return set(
        released.python(files, released.CHECKOUT / "tests/support/interface.py").splitlines()
    )


@pytest.fixture(scope="module")
def current():
    return interface(released.CHECKOUT)


@pytest.mark.parametrize("commit", released.COMMITS)
def test_commands_flags_and_routes_are_still_there(commit, current):
    promised = released.recorded(commit, "commands", lambda: interface(released.sources(commit)))
    assert sorted(promised - current) == []


PLAN = """
import json, sys
from proa.machine.cloudconfig import changes, plan
made = plan.plan_for(plan.Given(sys.stdin.buffer.read()))
assert not made.refused, made.problems
identity = getattr(changes, "identity", lambda change: change.identity)
fingerprint = getattr(changes, "wish", None) or changes.fingerprint
files = {c.path: c.content.decode() for c in made.changes if isinstance(c, changes.WriteFile)}
print(json.dumps([{identity(c): fingerprint(c) for c in made.changes}, files]))
"""


def old_plan(commit, document):
    """Return the fingerprints and the files that a release makes of a document."""
    return json.loads(released.python(released.sources(commit), "-c", PLAN, stdin=document))


@pytest.mark.parametrize("pull", ["", "pull: missing", "pull: never"])
def test_containers_keep_the_units_of_the_first_release(tmp_path, pull):
    document = (
        "#cloud-config\nproa: {containers: [{name: web, image: shop, env: {A: b}, ports: ['1:2'],"
        f" volumes: ['/a:/b'], options: [--init], command: [run, $X], {pull}}}]}}"
    )
    remembered, old_files = old_plan(released.COMMITS[0], document)
    declaration = plan_for(Inputs(document.encode())).changes[0]
    system = System(tmp_path, run=lambda *_: Completed(0, ""))
    for path, text in {
        f"{defaults.KEPT}/containers": "",
        declaration.path: declaration.content.decode(),
        "/var/lib/proa/cloudinit.json": json.dumps({"wishes": remembered}),
    }.items():
        system.path(path).parent.mkdir(parents=True, exist_ok=True)
        system.path(path).write_text(text)
    container = deploy.declared(system)["web"]
    deploy.write_unit(system, container)
    for path, text in old_files.items():
        assert system.path(path).read_text() == text
        system.path(path).write_text(f"{text}# edited\n")
    assert not deploy.write_unit(system, container)
    assert deploy.write_unit(system, container, is_changed=True)


DOCUMENTS = sorted((released.CHECKOUT / "tests/released/documents").iterdir())
EVERY_BOOT = r"(udevadm|visudo --check) .*|systemctl (daemon-reload|.*start -- .*\.(mount|swap))"


def install(root, document):
    """Create a machine with two more disks and this document."""
    fake = FakeMachine(root)
    fake.disk("vdb", partitions=2, size=2**23)
    fake.disk("vdc")
    for path, text in {
        "var/lib/cloud/seed/nocloud/user-data": document,
        "var/lib/cloud/seed/nocloud/meta-data": "instance-id: i-1\n",
        "etc/group": "core:x:500:\nsudo:x:27:\ndocker:x:101:\n",
        "etc/ssh/sshd_config": "",
        "dev/urandom": "",
        "usr/lib/os-release": "",
        "usr/share/zoneinfo/Asia/Tokyo": "TZif",
        "usr/share/proa/etc/ssl/certs/ca-certificates.crt": "",
    }.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)


def boot_all(release, machines, states=("applied",)):
    program = released.CHECKOUT / "tests/support/boot_directories.py"
    boots = json.loads(released.python(release, program, machines))
    assert {name: boot for name, boot in boots.items() if boot["state"] not in states} == {}
    return boots


def edit_all(machines):
    """Replace the text of each file that the documents have written. Return the new contents."""
    generated = r"[^/]+/(dev/[^u]|proc|sys|run|usr|var/lib|swap|etc/(passwd|shadow|group|ssl))"
    edits = {}
    for path in machines.rglob("*"):
        name = str(path.relative_to(machines))
        if path.is_file() and not path.is_symlink() and not re.match(generated, name):
            marks = re.findall("# proa .*\n", path.read_text())
            edits[name] = "".join([*marks[:1], "edited\n", *marks[1:]])
            path.write_text(edits[name])
    return edits


@pytest.fixture
def machines(tmp_path):
    for document in DOCUMENTS:
        install(tmp_path / document.name, document.read_text())
    return tmp_path


@pytest.mark.parametrize(
    ("commit", "order"),
    [
        *((commit, "old new old new") for commit in released.COMMITS),
        *((commit, "new old new") for commit in released.COMMITS[1:]),
    ],
)
def test_updates_and_rollbacks_repeat_no_change_of_the_configuration(machines, commit, order):
    """That would run a command again, undo the owner's edits, or format a disk."""
    releases = {"old": released.sources(commit), "new": released.CHECKOUT}
    first, *others = order.split()
    assert all(boot["actions"] for boot in boot_all(releases[first], machines).values())
    edits = edit_all(machines)
    assert len(edits) > 50
    for release in others:
        boots = boot_all(releases[release], machines)
        assert "held back" not in json.dumps(boots)
        repeated = [
            f"{name}: {action}"
            for name, boot in boots.items()
            for action in boot["actions"]
            if not re.fullmatch(EVERY_BOOT, action)
        ]
        repeated += [name for name, text in edits.items() if (machines / name).read_text() != text]
        assert not repeated, "\n".join([f"the {release} release repeats:", *repeated])
    assert (machines / "files.yaml/etc/a").stat().st_mode & 0o777 == 0o644  # decimal 420


def test_the_first_release_destroys_nothing_of_a_document_that_it_has_never_applied(machines):
    """It does not know the later fingerprints of some files and units, and applies these again."""
    boot_all(released.CHECKOUT, machines)
    before = {path: path.read_text() for path in machines.glob("*/etc/[a-d]")}
    boots = boot_all(released.sources(released.COMMITS[0]), machines)
    programs = {action.split()[0] for boot in boots.values() for action in boot["actions"]}
    assert programs <= {"systemctl", "udevadm", "visudo", "usermod", "GET"}
    assert {path: path.read_text() for path in before} == before


# Documents that earlier releases have read differently.

ANY_STATE = ("applied", "refused", "failed", "nothing")
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9x me@here"
HARMFUL = """#cloud-config
disk_setup: {/dev/vdb: {layout: true, overwrite: true}}
fs_setup: [{device: /dev/vdc, filesystem: ext4, overwrite: true}]
mounts: [[/dev/vdc, /srv]]
ssh_deletekeys: true
power_state: {mode: poweroff}
runcmd:
  - echo a
"""


def ignition(version, storage, **settings):
    return json.dumps({"ignition": {"version": version, **settings}, "storage": storage})


@pytest.fixture
def misread(tmp_path):
    """Machines whose documents earlier releases reject, fail on, or do not find."""
    wipe = {"device": "/dev/vdc", "format": "ext4", "wipeFilesystem": True}
    child = ignition("3.4.0", {"filesystems": [{**wipe, "options": ["-E", "nodiscard"]}]})
    for name, document in {
        "version 2": ignition("2.3.0", {"filesystems": [{"name": "a", "mount": wipe}]}),
        "version 3.6": ignition("3.6.0", {"filesystems": [wipe]}),
        "vfat": ignition("3.4.0", {"filesystems": [{**wipe, "format": "vfat", "label": "A B"}]}),
        "merged": ignition(
            "3.4.0",
            {"filesystems": [{**wipe, "options": ["-E", "lazy_itable_init=0"]}]},
            config={"merge": [{"source": f"data:,{quote(child)}"}]},
        ),
        "no-break spaces": HARMFUL.replace("  ", "\u00a0\u00a0"),
        "fw_cfg": HARMFUL,
    }.items():
        install(tmp_path / name, document)
        for kind in ("ed25519", "ecdsa", "rsa"):
            (tmp_path / name / f"etc/ssh/ssh_host_{kind}_key").write_text("a host key")
    folder = tmp_path / "fw_cfg/sys/firmware/qemu_fw_cfg/by_name/opt/org.flatcar-linux/config"
    folder.mkdir(parents=True)
    (folder / "raw").write_text(HARMFUL)
    shutil.rmtree(tmp_path / "fw_cfg/var/lib/cloud")
    return tmp_path


def lasting(boots):
    actions = ((name, action) for name, boot in boots.items() for action in boot["actions"])
    return [(name, action) for name, action in actions if not re.fullmatch(EVERY_BOOT, action)]


@pytest.mark.parametrize("commit", released.COMMITS[:2])
def test_an_update_holds_back_harmful_changes_of_a_document_that_it_understands_first(
    misread, commit
):
    for _ in range(2):
        assert lasting(boot_all(released.sources(commit), misread, ANY_STATE)) == []
        for _ in range(2):
            for name, boot in boot_all(released.CHECKOUT, misread).items():
                assert lasting({name: boot}) == []
                assert "could erase data; to do it now" in str(boot["changes"]), name


@pytest.mark.parametrize("commit", released.COMMITS[:2])
def test_a_rollback_to_a_release_that_misreads_the_document_repeats_nothing(misread, commit):
    assert all("mkfs" in str(b["actions"]) for b in boot_all(released.CHECKOUT, misread).values())
    assert lasting(boot_all(released.sources(commit), misread, ANY_STATE)) == []
    assert lasting(boot_all(released.CHECKOUT, misread)) == []


def test_a_corrected_mode_keeps_the_content_and_a_mode_that_the_owner_has_set(tmp_path):
    document = """#cloud-config
write_files:
- {path: /opt/a, content: a, permissions: 288}
- {path: /opt/b, content: a, permissions: 256, append: true}
- {path: /opt/c, source: {uri: 'https://a.example/'}, permissions: 365}
- {path: /opt/d, content: a, permission: '0600'}
- {path: /opt/e, content: a, permissions: 256}
"""
    install(tmp_path / "a", document)
    setuid = {"path": "/opt/f", "mode": 0o4755, "contents": {"source": "https://a.example/"}}
    install(tmp_path / "b", ignition("3.4.0", {"files": [setuid]}))
    old = released.sources(released.COMMITS[1])
    boot_all(old, tmp_path)
    paths = sorted(tmp_path.glob("*/opt/*"))
    for path in paths:
        mode = path.stat().st_mode
        path.write_text("edited")
        path.chmod(0o640 if path.name == "e" else mode)
    for release in (released.CHECKOUT, released.CHECKOUT, old, released.CHECKOUT):
        assert lasting(boot_all(release, tmp_path)) == []
        assert {path.read_text() for path in paths} == {"edited"}
        assert list(map(mode_of, paths)) == [0o440, 0o400, 0o555, 0o600, 0o640, 0o755]
    # The document now asks for the mode that the old release has set.
    seed = tmp_path / "a/var/lib/cloud/seed/nocloud/user-data"
    seed.write_text(document.replace("288", "'0600'"))
    boot_all(released.CHECKOUT, tmp_path)
    assert mode_of(paths[0]) == 0o600


def test_with_an_invalid_user_core_keeps_its_keys_and_loses_an_unused_password(tmp_path):
    document = "#cloud-config\nuser: $NAME\npassword: a\nssh_import_id: [gh:a]\n"
    for name in ("unused", "used"):
        install(tmp_path / name, f"{document}ssh_authorized_keys: [{KEY}]")
    boot_all(released.sources(released.COMMITS[1]), tmp_path)
    (tmp_path / "used/etc/shadow").write_text("core:$y$own:20000::::::\n")
    boots = boot_all(released.CHECKOUT, tmp_path)
    assert lasting(boots) == [("unused", "chpasswd --encrypted")]
    assert (tmp_path / "unused/etc/shadow").read_text().endswith("core:*:1::::::\n")
    assert "passwd --lock core" in str(boots["used"]["changes"])
    for release in (released.sources(released.COMMITS[1]), released.CHECKOUT):
        assert lasting(boot_all(release, tmp_path)) == []
    keys = tmp_path / "used/home/core/.ssh/authorized_keys"
    assert KEY in keys.read_text()
    assert "downloaded" in keys.read_text()
    (tmp_path / "used/var/lib/cloud/seed/nocloud/user-data").write_text(document)
    (tmp_path / "unused/var/lib/cloud/seed/nocloud/user-data").write_text(
        document.replace("$NAME", "core")
    )
    assert (
        "chpasswd --crypt-method YESCRYPT"
        in boot_all(released.CHECKOUT, tmp_path)["unused"]["actions"]
    )
    assert KEY not in keys.read_text()


def test_a_default_user_that_now_gets_fewer_groups_keeps_its_changed_password(tmp_path):
    install(tmp_path / "a", "#cloud-config\nuser: {name: anna, sudo: false, passwd: $6$a$b}")
    old = released.sources(released.COMMITS[1])
    boot_all(old, tmp_path)
    (tmp_path / "a/etc/shadow").write_text("anna:$y$own:20000::::::\n")
    for release in (released.CHECKOUT, old, released.CHECKOUT):
        assert lasting(boot_all(release, tmp_path)) == []


# Later releases skip a part of an unknown type.
@pytest.mark.parametrize("commit", released.COMMITS[:3])
def test_a_document_that_was_rejected_for_one_part_harms_no_machine_in_use(tmp_path, commit):
    files = "write_files: [{path: /etc/a, content: new}, {path: /etc/b, content: new}]\n"
    parts = [HARMFUL + files, "#part-handler", "#!/bin/sh\necho a"]
    install(tmp_path / "a", f"#cloud-config-archive\n{json.dumps(parts)}")
    for kind in ("ed25519", "ecdsa", "rsa"):
        (tmp_path / f"a/etc/ssh/ssh_host_{kind}_key").write_text("a host key")
    boot_all(released.sources(commit), tmp_path, ("refused",))
    (tmp_path / "a/etc/a").write_text("the owner's")
    for release in (released.CHECKOUT, released.sources(commit), *[released.CHECKOUT] * 2):
        assert lasting(boot_all(release, tmp_path, ANY_STATE)) == []
        assert (tmp_path / "a/etc/a").read_text() == "the owner's"
    assert (tmp_path / "a/etc/b").read_text() == "new"
