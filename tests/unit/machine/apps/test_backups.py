"""What a machine decides about backups. tests/machine/test_app_backups.py has real programs."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from pathlib import PurePosixPath

import pytest

from proa.deploy import backups
from proa.deploy.vault import Vault
from proa.machine.apps.backup import access, catalog, changes, record, restic, save
from proa.machine.apps.backup.catalog import Stored
from proa.machine.apps.backup.record import Record, Restoring
from proa.machine.apps.backup.restic import Repository, ResticError, Status
from proa.machine.apps.data import data_paths
from proa.machine.apps.data.data_paths import DataPath
from proa.machine.apps.databases import postgresql, servers
from proa.machine.apps.errors import AppError, Reporter, Unavailable
from proa.machine.apps.store import App, Revision
from proa.machine.system.machine import Completed, System
from proa.wire import app_backups, app_settings
from proa.wire.app_backups import PASSWORD
from proa.wire.app_report import PassedDrill
from proa.wire.apps import Action, Outcome, Task
from proa.wire.errors import UserError

URL = "s3:s3.example/bucket"
HOUR = 3600
NOW = 1000 * HOUR
REVISION = Revision(number=1, model={"services": {}})
QUIET = Reporter(progress=print, note=print)


@pytest.fixture
def app(tmp_path):
    system = System(root=tmp_path, now=lambda: NOW, run=lambda *_: Completed(0, ""))
    app = App(system, "shop")
    app.save(REVISION)
    app.change_state(current=1)
    return app


@pytest.mark.parametrize(
    ("given", "url", "login"),
    [
        ("/srv/restic/", "/srv/restic", []),
        ("sftp:user@host:/srv/restic", "sftp:user@host:/srv/restic", []),
        ("sftp://user@[::1]:2222//srv", "sftp://user@[::1]:2222//srv", []),
        ("rest:https://user:p%40ss@host:8000/a/", "rest:https://host:8000/a", ["user", "p@ss"]),
        ("rest:https://user:p@s/s@host/", "rest:https://host", ["user", "p@s/s"]),
        ("s3:https://id:key@host/bucket", "s3:https://host/bucket", ["id", "key"]),
        (False, "", []),
    ],
)
def test_a_login_is_taken_out_of_the_setting(given, url, login):
    assert app_settings.read({"backup": given}).backup == url
    assert list(app_backups.split(given)[1].values()) == login


@pytest.mark.parametrize(
    "given", ["./horse", "https://u:horse@host", "sftp://u:horse@host/x", True]
)
def test_an_invalid_repository_is_not_repeated(given):
    with pytest.raises(UserError) as error:
        app_settings.read({"backup": given})
    assert "horse" not in error.value.message


def test_only_the_variables_of_the_repositorys_kind_leave_the_shell():
    shell = {"AWS_ACCESS_KEY_ID": "a", "B2_ACCOUNT_KEY": "b", PASSWORD: "p", "AWS_PROFILE": "x"}
    assert app_backups.from_environment(URL, shell, str) == {
        "AWS_ACCESS_KEY_ID": "a",
        PASSWORD: "p",
    }
    assert app_backups.from_environment("/srv/restic", shell, str) == {PASSWORD: "p"}


class Storage:
    """Stands for restic and a bucket that takes some access keys."""

    def __init__(self, monkeypatch):
        self.password = None
        self.keys = {"first", "second"}
        monkeypatch.setattr(Repository, "check", lambda repository, **_: self.check(repository))
        monkeypatch.setattr(Repository, "create", lambda repository: self.create(repository))

    def check(self, repository):
        if repository.credentials.get("AWS_ACCESS_KEY_ID") not in self.keys:
            raise ResticError("denied", 1, "")
        if self.password != repository.credentials[PASSWORD]:
            raise ResticError("", Status.WRONG_PASSWORD if self.password else Status.MISSING, "")

    def create(self, repository):
        self.password = repository.credentials[PASSWORD]


def connect(app, key, *, url=URL, password="", new="new", confirmed=False):
    task = Task(
        action=Action.OPEN_BACKUPS,
        name=app.name,
        repository=url,
        credentials={"AWS_ACCESS_KEY_ID": key, PASSWORD: password},
        new_password=new,
        confirmed=confirmed,
    )
    access.connect(app, task, QUIET, for_writing=True)
    return tuple(access.stored(app, url).credentials.values())


def test_the_password_never_changes_by_accident(app, monkeypatch):
    storage = Storage(monkeypatch)
    assert connect(app, "first") == ("first", "new")
    assert connect(app, "first", password="other", new="newer") == ("first", "new")
    assert connect(App(app.system, "blog"), "first", new="newer") == ("first", "new")
    storage.password = None
    assert connect(app, "first", url=f"{URL}-2", new="newer") == ("first", "new")


def test_a_login_is_replaced_only_if_it_fails_or_the_owner_asks(app, monkeypatch):
    storage = Storage(monkeypatch)
    connect(app, "first")
    assert connect(app, "second")[0] == "first"
    with pytest.raises(ResticError):
        connect(app, "wrong", confirmed=True)
    assert connect(app, "second", confirmed=True)[0] == "second"
    storage.keys = {"first"}
    assert connect(app, "first")[0] == "first"


def test_an_existing_repository_needs_its_password(app, monkeypatch):
    Storage(monkeypatch).password = "old"
    with pytest.raises(ResticError, match="password does not open"):
        connect(app, "first")
    assert app.keys() == {}
    assert connect(app, "first", password="old") == ("first", "old")


def test_a_repository_that_has_vanished_is_created_again_only_on_request(app, monkeypatch):
    storage = Storage(monkeypatch)
    connect(app, "first")
    storage.password = None
    with pytest.raises(ResticError, match="does not exist"):
        connect(app, "first")
    assert connect(app, "first", new="newer", confirmed=True) == ("first", "new")


def test_an_empty_machine_uses_the_ssh_key_that_the_workstation_has_kept(app, monkeypatch):
    monkeypatch.setattr(Repository, "check", lambda *_, **__: None)
    url = "sftp:host:restic"
    keys = app_backups.as_keys(url, {PASSWORD: "p", app_backups.SSH_KEY: "key"})
    task = Task(action=Action.RESTORE, name=app.name, repository=url, keys=keys)
    access.connect(app, task, QUIET, for_writing=False)
    assert app.keys() == keys


def test_the_workstation_loses_no_password_and_shares_a_repository(tmp_path):
    vault = Vault(tmp_path, "shop")
    assert vault.keep(URL, {PASSWORD: "one"})
    assert not vault.keep(URL, {PASSWORD: "one"})
    assert vault.keep("/srv/restic", {PASSWORD: "two"})
    assert vault.last_repository() == "/srv/restic"
    files = sorted((tmp_path / "backups").iterdir())
    assert [file.read_text() for file in files[1:]] == ["two\n", "one\n"]
    assert {file.stat().st_mode & 0o777 for file in files} == {0o600}
    assert Vault(tmp_path, "blog").keys(URL) == app_backups.as_keys(URL, {PASSWORD: "one"})
    assert Vault(tmp_path, "blog").keys("/other") == {}


def test_only_a_setting_turns_backups_off(app):
    with_backup = replace(REVISION, x_proa={"backup": URL})
    changes.follow_setting(app, with_backup, QUIET)
    changes.follow_setting(app, REVISION, QUIET)  # the current one is from before the setting
    assert record.read(app).repository == URL
    changes.follow_setting(app, replace(REVISION, x_proa={"backup": ""}), QUIET)
    assert record.status(app) is None
    changes.follow_setting(app, with_backup, QUIET)
    app.save(with_backup)
    changes.follow_setting(app, REVISION, QUIET)  # the key has left the file
    assert record.status(app) is None


def test_without_a_snapshot_a_failed_backup_refuses_a_new_revision_but_no_rollback(app):
    (app.data / "orders").mkdir(parents=True)
    record.change(app, repository=URL, since=NOW)
    app.add_keys(app_backups.as_keys(URL, {PASSWORD: "p"}))
    with pytest.raises(Unavailable, match="the backup has failed: this release has no restic"):
        changes.instead_of_snapshot(app, REVISION, QUIET)
    changes.instead_of_snapshot(app, replace(REVISION, verdict="good"), QUIET)
    assert record.status(app).problem == "the backup has failed: this release has no restic"


def test_nothing_starts_during_an_unfinished_restore(app):
    record.change(app, restoring=Restoring(repository=URL, snapshot="a", revision=1))
    changes.check_not_restoring(app)  # it was interrupted before it had touched any data
    app.change_state(current=0)
    with pytest.raises(Unavailable):
        changes.check_not_restoring(app)


@pytest.mark.parametrize(
    ("since", "success", "is_overdue"), [(1, 900, False), (99, 25, False), (99, 37, True)]
)
def test_a_backup_is_overdue_after_a_missed_night(app, since, success, is_overdue):
    record.change(app, repository=URL, since=NOW - since * HOUR, success=NOW - success * HOUR)
    status = record.status(app)
    assert (status.is_overdue, "overdue" in status.problem) == (is_overdue, is_overdue)


@pytest.mark.parametrize(
    ("last", "now", "is_due"),
    [
        ("01T02:20", "02T01:20", False),
        ("01T02:20", "02T02:20", True),
        ("01T02:20", "02T15:20", True),
        ("02T15:20", "02T16:20", False),
        ("09T02:20", "02T16:20", True),  # the clock was wrong
    ],
)
def test_one_backup_is_due_for_each_night(last, now, is_due):
    def seconds(text):
        return datetime.fromisoformat(f"2027-01-{text}").timestamp()

    assert record.is_due(Record(repository=URL, nightly=seconds(last)), seconds(now)) == is_due


@pytest.mark.parametrize(
    "path", ["/srv/shop", "/mnt/disk/a", "/home/core/shop", "/var/lib/shop", "/etc/shop", "/data"]
)
def test_plain_data_is_saved(path):
    assert data_paths.is_plain_data(PurePosixPath(path), ["/etc/ssl"])


@pytest.mark.parametrize(
    "path",
    [
        "/",
        "/proc",
        "/run/docker.sock",
        "/var",
        "/var/log",
        "/var/lib/docker/volumes",
        "/etc",
        "/etc/ssl/certs",
        "/home/core",
        "/root/.ssh",
    ],
)
def test_the_machines_own_files_are_not_saved(path):
    assert not data_paths.is_plain_data(PurePosixPath(path), ["/etc/ssl"])


def test_a_repository_must_not_be_among_the_data():
    paths = [DataPath(kind="path", name="/srv/shop", path="/srv/shop")]
    save.check_location("/srv/shop-backups", paths)
    with pytest.raises(AppError):
        save.check_location("/srv/shop/backups", paths)


def test_a_database_is_recognised_by_its_files(tmp_path):
    for name in ("pg/18/docker/PG_VERSION", "pg/18/docker/global/x", "my/ibdata1", "my/mysql/x"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "docs/mysql").mkdir(parents=True)
    directories = sorted(servers.data_directories(tmp_path))
    assert directories == [tmp_path / "my", tmp_path / "pg/18/docker"]


def test_rows_that_look_like_statements_are_loaded_unchanged():
    role = b"CREATE ROLE postgres;\n"
    facts = {"quoted_owner": "postgres", "sql": ""}
    dump = [role, b"\\connect shop\n", b"COPY t FROM stdin;\n", role]
    assert b"".join(postgresql.statements(dump, facts)) == b"".join(dump[1:])


def stored(time, machine, **tags):
    return Stored(id=str(time), time=time, tags={"machine-id": machine, "machine": machine, **tags})


def test_a_machine_restores_its_own_backup_but_not_what_a_restore_has_saved():
    snapshots = [stored(1, "a"), stored(2, "b"), stored(3, "a", reason="before-restore")]
    assert catalog.newest(snapshots, "a", "a").id == "1"


def test_an_empty_machine_restores_the_last_in_a_line_of_replacements():
    snapshots = [stored(1, "a"), stored(2, "b", replaces="a"), stored(3, "b", replaces="a")]
    assert catalog.newest(snapshots, "new", "a").id == "3"
    snapshots.append(stored(4, "a"))  # b was only a copy
    assert catalog.newest(snapshots, "new", "a").id == "4"
    with pytest.raises(AppError, match="several machines"):
        catalog.newest(snapshots, "new", "c")


def test_only_old_parts_without_a_backup_are_deleted():
    parts = [stored(1, "a"), stored(2, "a"), stored(3, "b"), stored(NOW, "a")]
    snapshots = [*(replace(part, is_part=True) for part in parts), stored(4, "a", parts="1")]
    assert catalog.unused_parts(snapshots, "a", NOW) == ["2"]


def test_a_backup_that_may_be_inconsistent_is_only_the_last_resort():
    doubtful = [stored(2, "a", reason="maybe-inconsistent")]
    assert catalog.newest(doubtful, "a", "a").id == "2"
    assert catalog.newest([stored(1, "a"), *doubtful], "a", "a").id == "1"
    assert catalog.superseded([stored(1, "a"), *doubtful, stored(3, "b")], "a") == []
    assert catalog.superseded([*doubtful, stored(3, "a")], "a") == ["2"]


@pytest.mark.parametrize(
    ("days", "values", "is_due"),
    [
        (6, {}, False),
        (7, {}, True),
        (-3, {}, True),  # the clock was wrong
        (0.5, {"drill_problem": "damaged"}, False),
        (1, {"drill_problem": "damaged"}, True),
        (1, {"is_drilling": True}, True),
        (99, {"success": 0}, False),
    ],
)
def test_a_drill_is_due_after_a_week_or_a_day_after_a_failure(days, values, is_due):
    passed = Record(repository=URL, success=1, drill=PassedDrill(1, 1))
    last = replace(passed, drill_began=NOW - days * 24 * HOUR, **values)
    assert record.is_drill_due(last, NOW) == is_due


def test_an_extension_is_created_in_the_version_that_was_dumped():
    create = b"CREATE EXTENSION IF NOT EXISTS timescaledb WITH SCHEMA public;\n"
    rows = [b"COPY public.t (a) FROM stdin;\n", create, b"\\.\n"]
    facts = {"quoted_owner": "postgres", "sql": "", "extensions": '{"a": {"timescaledb": "2.27"}}'}
    first, *others = postgresql.statements([create, *rows], facts)
    assert b"WITH SCHEMA public VERSION" in first
    assert others == [create, *rows, b""]


def test_a_login_that_expires_is_never_kept_for_the_night(tmp_path):
    vault = Vault(tmp_path, "shop")
    shell = {"AWS_ACCESS_KEY_ID": "a", "AWS_SESSION_TOKEN": "t", PASSWORD: "p"}
    task = backups.task_for(Action.OPEN_BACKUPS, vault, URL, shell)
    with pytest.raises(UserError, match="AWS_SESSION_TOKEN expires"):
        backups.without_temporary_login(task, [Outcome(name="shop")])
    known = Outcome(name="shop", keys=app_backups.as_keys(URL, {PASSWORD: "p"}))
    assert backups.without_temporary_login(task, [known]).credentials == {PASSWORD: "p"}


def test_the_key_file_of_google_reaches_restic_as_a_file(app, tmp_path):
    (tmp_path / "key.json").write_text("the key")
    shell = {"GOOGLE_APPLICATION_CREDENTIALS": f"{tmp_path}/key.json", "GOOGLE_ACCESS_TOKEN": "t"}
    task = backups.task_for(Action.OPEN_BACKUPS, Vault(tmp_path, "shop"), "gs:b:/", shell)
    assert not app_backups.temporary_login(task.credentials)
    variables = Repository(app, task.repository, task.credentials)._environment()
    assert "the key" not in variables.values()
    file = app.directory / variables["GOOGLE_APPLICATION_CREDENTIALS"]
    assert (file.read_text(), file.stat().st_mode & 0o777) == ("the key", 0o600)


@pytest.mark.parametrize(
    ("printed", "status"),
    [
        (
            "Stat(<config/>) returned error, retrying: The specified bucket does not exist",
            "MISSING",
        ),
        ("Save(<data/1f>) returned error, retrying: unexpected HTTP response (507)", "FULL"),
        ("Save(<data/1f>) failed: write /r/data/1f: no space left on device", "FULL"),
        ("Save(<data/1f>) failed: Access Denied", "UPLOAD_FAILED"),
        ("", "TIMED_OUT"),
    ],
)
def test_restic_is_ended_when_waiting_is_hopeless(app, monkeypatch, printed, status):
    hanging = ["sh", "-c", 'echo "$0" >&2; exec sleep 600', printed]
    monkeypatch.setattr(Repository, "_command", lambda *_: hanging)
    monkeypatch.setattr(restic, "_STALL_SECONDS", 0.4)
    with pytest.raises(ResticError) as error:
        Repository(app, URL, {}).write("backup", failure="")
    assert error.value.status == Status[status]


def test_a_file_that_cannot_be_restored_is_not_called_ignored(app, monkeypatch):
    printed = "ignoring error for /data/db: ciphertext verification failed\n"
    failing = ["sh", "-c", 'echo "$0" >&2; exit 1', f"{printed}Fatal: There were 1 errors\n"]
    monkeypatch.setattr(Repository, "_command", lambda *_: failing)
    with pytest.raises(ResticError) as error:
        Repository(app, URL, {}).read("restore")
    assert error.value.output == ("cannot restore /data/db: ciphertext verification failed",)


def test_only_vanished_files_are_no_error():
    vanished = "xattr.list /data/gitea.db-journal: no such file or directory"
    end = "Warning: at least one source file could not be read"
    assert ResticError("", 3, f"{vanished}\n{end}").has_only_vanished_files
    assert not ResticError(
        "", 3, f"read /a: input/output error\n{vanished}"
    ).has_only_vanished_files
