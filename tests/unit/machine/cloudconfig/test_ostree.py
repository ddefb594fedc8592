"""The paths of Fedora CoreOS lead to the same directories as there."""

import pytest

from proa.machine.cloudconfig.apply.run import apply
from proa.machine.cloudconfig.changes import BindDirectory
from support.cloudconfig import plan, statuses
from support.cloudconfig_disks import FakeMachine

FCOS = "variant: fcos\nversion: 1.5.0\n"
FLATCAR = "variant: flatcar\nversion: 1.0.0\n"
DISK = "storage: {filesystems: [{device: /dev/vdb, format: ext4, path: %s}]}\n"


def unit(name, line):
    return f'systemd: {{units: [{{name: {name}, contents: "{line}"}}]}}\n'


@pytest.mark.parametrize(
    ("document", "sources"),
    [
        (FCOS + "storage: {files: [{path: /var/home/core/.ssh/config}]}", ["/home"]),
        (FCOS + "storage: {directories: [{path: /var/roothome/.docker}]}", ["/root"]),
        (FCOS + "storage: {links: [{path: /var/srv/a, target: /var/opt/a}]}", ["/opt", "/srv"]),
        (FCOS + "passwd: {users: [{name: a, home_dir: /var/home/a}]}", ["/home"]),
        (FCOS + unit("a.service", "EnvironmentFile=-/var/home/core/env"), ["/home"]),
        (FCOS + DISK % "/var/mnt/data", ["/mnt"]),
        (
            '{"ignition": {"version": "3.4.0"}, "storage": {"files": [{"path": "/var/srv/a"}]}}',
            ["/srv"],
        ),
        ("#cloud-config\nruncmd: [touch /var/home/core/a /var/opt/a]", ["/home"]),
        (FLATCAR + "storage: {files: [{path: /var/opt/a}]}", []),
        (FCOS + "storage: {files: [{path: /var/homes/a}, {path: /data/var/srv/a}]}", []),
        (FCOS + "storage: {links: [{path: /var/home, target: /home}]}", []),
        (FCOS + DISK % "/var/srv", []),
    ],
)
def test_a_directory_gets_its_second_name_before_anything_uses_it(document, sources):
    made = plan(document.encode())
    assert made.problems == ()
    binds = [change for change in made.changes if isinstance(change, BindDirectory)]
    assert [bind.source for bind in binds] == sources
    assert list(made.changes[: len(binds)]) == binds


@pytest.mark.parametrize(
    "document",
    [
        FCOS + DISK % "/var/home",
        FCOS + unit("var-srv.mount", "Where=/var/srv") + "storage: {files: [{path: /srv/a}]}",
    ],
)
def test_a_disk_that_would_have_both_names_causes_a_warning(document):
    (problem,) = plan(document.encode()).problems
    assert "unlike on Fedora CoreOS; mount it at" in problem.message


@pytest.mark.parametrize(("has_files", "status"), [(False, "done"), (True, "kept")])
def test_files_at_the_old_place_are_not_hidden(tmp_path, has_files, status):
    fake = FakeMachine(tmp_path)
    (tmp_path / ("var/home/core" if has_files else "var/home")).mkdir(parents=True)
    outcome = apply([BindDirectory("/var/home", "/home")], fake.machine(), {})
    assert statuses(outcome) == {"mount /home at /var/home": status}
    assert fake.commands == ([] if has_files else ["systemctl start -- var-home.mount"])
