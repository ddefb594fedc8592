"""An update from a release whose sudo rule came last takes no right from an account.

keep-defaults and sudo run in a small root directory with the programs of the image.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from proa import paths
from proa.factory import build, recipe
from support import small_tree

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

ROOTFS = Path(__file__).parents[2] / "os/rootfs"
TOOLS = "sh sudo cvtsudoers sed grep tr timeout install sync mv chmod rm true id setpriv"
PROGRAMS = (
    *(f"usr/bin/{name}" for name in TOOLS.split()),
    *("usr/libexec/sudo/sudoers.so", "usr/lib/x86_64-linux-gnu/security/pam_permit.so"),
    "usr/lib/x86_64-linux-gnu/security/pam_deny.so",
)
ACCOUNTS = {
    "etc/passwd": "root:x:0:0::/:/bin/sh\ndeploy:x:1001:1001::/:/bin/sh\n"
    "anna:x:1002:1002::/:/bin/sh\nadmin:x:1003:27::/:/bin/sh\nguest:x:1004:1004::/:/bin/sh\n",
    "etc/shadow": "root:*:1::::::\ndeploy:!:1::::::\nanna:$y$j9T$a$b:1::::::\n"
    "admin:*:1::::::\nguest:*:1::::::\n",
    "etc/group": "root:x:0:\nsudo:x:27:anna,deploy\nops:x:900:deploy\n",
    "etc/hosts": "127.0.0.1 localhost\n127.0.1.1 web-1\n",
    "etc/pam.d/sudo": "auth required pam_deny.so\naccount required pam_permit.so\n"
    "session required pam_permit.so\n",
    "usr/bin/systemctl": "#!/bin/sh\n",
    "var/lib/proa/update/state.json": '{"candidate": {"passed_in": ""}}',
}


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    source = small_tree.newest_package_tree(PROGRAMS)
    if source is None:
        _, _, source = build.prepare(recipe.load(recipe.DEFAULT).packages, paths.cache_dir(), print)
    root = tmp_path_factory.mktemp("image")
    small_tree.make(source, root, PROGRAMS, ("etc/sudoers", "etc/sudo.conf", "etc/nsswitch.conf"))
    for name, text in ACCOUNTS.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    for path in (root, root / "usr/bin/systemctl"):
        path.chmod(0o755)
    (root / "dev/stdin").symlink_to("/proc/self/fd/0")
    for name in ("proc", ".etc/upper", "etc/sudoers.d"):
        (root / name).mkdir(parents=True)
    shutil.copy(ROOTFS / "usr/lib/proa/keep-defaults", root)
    return root


class Machine:
    """A machine with the earlier order, and with ``rules`` of its owner."""

    def __init__(self, image: Path, root: Path, rules: str) -> None:
        subprocess.run(["cp", "--archive", "--link", image, root], check=True)
        self.root, self.kept = root, root / "etc/sudoers.d/proa"
        self.kept.write_text("%sudo ALL=(ALL:ALL) NOPASSWD: ALL\n")
        (root / "etc/sudoers.d/50-owner").write_text(f"{rules}\n")

    def run(self, *command: str, hostname: str = "web-1") -> subprocess.CompletedProcess[str]:
        # The file system of temporary files may ignore the setuid bit.
        enter = f'hostname {hostname}; mount --bind -o suid "$0" "$0"; mount -t proc proc "$0"/proc'
        script = f'{enter}; exec chroot "$0" "$@"'
        namespaces = ["unshare", "--mount", "--uts", "--net", "sh", "-ec", script, self.root]
        return subprocess.run([*namespaces, *command], capture_output=True, text=True, check=False)

    def may(self, user: str, command: str) -> bool:
        group = "sudo" if user == "admin" else "0"
        become = ["setpriv", f"--reuid={user}", f"--regid={group}", "--init-groups"]
        return self.run(*become, "sudo", "-n", *command.split()).returncode == 0

    def update(self) -> None:
        self.kept.unlink()
        shutil.copy(ROOTFS / "etc/sudoers.d/+proa", self.kept.parent)
        result = self.run("/keep-defaults", hostname="localhost")
        assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    ("rules", "user", "command"),
    [
        ("deploy ALL=(ALL) ALL", "deploy", "id"),
        ("deploy ALL=(root) /usr/bin/id", "deploy", "id"),
        ("deploy ALL=(root) /usr/bin/id -u *", "deploy", "id -u root"),
        ("deploy ALL=(anna, guest : ops) ALL", "deploy", "-u anna id -u"),
        ("deploy ALL=(root) NOPASSWD: /bin/sh, PASSWD: /usr/bin/id", "deploy", "id"),
        ("deploy ALL=(root) NOPASSWD: /usr/bin/id", "deploy", "--preserve-env id"),
        ("deploy ALL=(ALL) NOPASSWD: ALL, !/usr/bin/id", "deploy", "id"),
        ("deploy ALL=(ALL) NOPASSWD: NOSETENV: ALL", "deploy", "--preserve-env id"),
        ("deploy web-1=/usr/bin/id", "deploy", "id"),
        ("deploy web-2=NOPASSWD: ALL : web-1=/usr/bin/id", "deploy", "id"),
        ("%ops ALL=/usr/bin/", "deploy", "id"),
        ("#1001 ALL=/usr/bin/id", "deploy", "id"),
        ("ALL,!anna,!admin ALL=/usr/bin/id", "deploy", "id"),
        ("User_Alias A = %ops\nCmnd_Alias B = /usr/bin/i*\nA ALL = B", "deploy", "id"),
        ("admin ALL=/usr/bin/id", "admin", "id"),
        ("anna ALL=(ALL) !/usr/bin/id", "anna", "id"),
        ("Defaults rootpw\nanna ALL=(ALL) ALL", "anna", "id"),
        ("deploy ALL=/usr/bin/id\nthis is no rule", "deploy", "id"),
    ],
)
def test_an_account_keeps_its_rights(image, tmp_path, rules, user, command):
    machine = Machine(image, tmp_path / "root", rules)
    assert machine.may(user, command)
    machine.update()
    assert machine.may(user, command)
    machine.kept.unlink()
    assert not machine.may(user, command)


@pytest.mark.parametrize(
    "rules",
    [
        "",
        "deploy ALL=(ALL) NOPASSWD:ALL",
        "deploy, admin, anna, guest, root ALL = (root, anna, guest, admin : ops) NOPASSWD: ALL",
        "anna ALL=(ALL) ALL",
        "guest ALL=/usr/bin/id",
        "Defaults:deploy !lecture",
    ],
)
def test_harmless_rules_get_the_current_order(image, tmp_path, rules):
    machine = Machine(image, tmp_path / "root", rules)
    machine.update()
    assert not machine.kept.exists()
    assert machine.may("deploy", "id")


@pytest.mark.parametrize(("state", "is_kept"), [("{}", True), ('{"inconclusive": {}}', False)])
def test_a_second_update_keeps_the_order_of_the_release_that_staged_it(
    image, tmp_path, state, is_kept
):
    machine = Machine(image, tmp_path / "root", "deploy ALL=/usr/bin/id")
    (machine.root / "var/lib/proa/defaults-1").mkdir()
    (machine.root / "var/lib/proa/update/state.json").unlink()
    (machine.root / "var/lib/proa/update/state.json").write_text(state)
    machine.update()
    assert machine.may("deploy", "id") == is_kept


def test_an_unreadable_state_is_not_taken_for_that_of_the_first_release(image, tmp_path):
    machine = Machine(image, tmp_path / "root", "")
    trace = machine.root / "var/lib/systemd/deb-systemd-helper-enabled"
    trace.mkdir(parents=True)
    state = machine.root / "var/lib/proa/update/state.json"
    state.unlink()
    state.mkdir()
    result = machine.run("/keep-defaults")
    assert result.returncode == 1
    assert "cannot read /var/lib/proa/update/state.json" in result.stderr
    kept = (machine.root / "etc/proa/kept-defaults").iterdir()
    assert [file.name for file in kept] == ["memory"]  # which does not depend on the state
    assert trace.exists()  # so that the next boot tries again
