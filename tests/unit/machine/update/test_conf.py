"""Each line of update.conf has the effect that its author meant, or gets a warning."""

import shutil
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.system.machine import System
from proa.machine.update import conf, settings
from support.cloudconfig import problems_of

OWN = "/etc/proa/update.conf"
CLEAN = 'GROUP=web\nREBOOT_STRATEGY=off\nREBOOT_WINDOWS="sun 04:00 +1h"\nDOWNLOAD_RATE=2M\n'
WINDOW = "LOCKSMITHD_REBOOT_WINDOW_START=Thu 23:00\nLOCKSMITHD_REBOOT_WINDOW_LENGTH=1h\n"
DROP_IN = "/etc/systemd/system/locksmithd.service.d/10-window.conf"


def read(root, files):
    system = System(root=root)
    for name, content in files.items():
        system.path(name).parent.mkdir(parents=True, exist_ok=True)
        system.path(name).write_bytes(content.encode() if isinstance(content, str) else content)
    return settings.read(system)


@pytest.mark.parametrize(
    "saved",
    [
        *(CLEAN.replace("=", sign) for sign in (" = ", "\t=\t", ": ", "\u00a0=\u00a0", "\u200b=")),
        *(CLEAN.replace("\n", end) for end in ("\r\n", "\r", " # it's so\n", ";\n", "\n; a\n\t")),
        *(CLEAN.encode(name) for name in ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be")),
        CLEAN.replace(" ", "\u00a0").encode("cp1252"),
        CLEAN.replace('"', "\u201d"),
        CLEAN.replace('"', ""),
        CLEAN.replace("off", "'OFF'").replace("1h", "1H"),
        CLEAN.lower().replace("_", "-"),
        f"export\t{CLEAN}",
    ],
)
def test_a_file_as_people_save_it_gives_the_same_settings(tmp_path, saved):
    loaded = read(tmp_path, {OWN: saved})
    assert loaded == read(tmp_path, {OWN: CLEAN})
    assert (loaded.group, loaded.reboots, loaded.warnings) == ("web", False, ())


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("REBOOT_STRATEGIE=off", "did you mean REBOOT_STRATEGY?"),
        ("GROUP web", "line 1 is ignored: it is not KEY=value"),
        ("http://me:secret@server/", "it is not KEY=value"),
        ("SERVER='http://me:secret@server/", "unclosed quote"),
        ("SERVER=me:secret@server", "not an http or https URL"),
        ("https_proxy=http://me:secret@proxy", "set it in /etc/proa/proxy.conf"),
        ("LOCKSMITHD_ENDPOINT=http://etcd:2379", "set it in coreos.locksmith"),
        ("REBOOT_DELAY=5m", "not a number of seconds"),
    ],
)
def test_a_line_without_effect_gets_a_warning_without_secrets(tmp_path, line, warning):
    (message,) = conf.check(OWN, line.encode())
    assert warning in message
    assert "secret" not in message
    assert read(tmp_path, {OWN: line}).warnings == (f"{OWN}: {message}",)


@pytest.mark.parametrize(
    "files",
    [
        {"/etc/coreos/update.conf": WINDOW + "REBOOT_WINDOW_START=1:00\n"},
        {"/etc/flatcar/update.conf": WINDOW},
        {"/usr/share/coreos/update.conf": WINDOW},
        {DROP_IN: '[Service]\nEnvironment="{}" \\\n  {}\n'.format(*WINDOW.splitlines())},
        {DROP_IN: "[Service]\nEnvironmentFile=-/etc/window\n", "/etc/window": WINDOW},
        {DROP_IN: "[Service]\nEnvironment=REBOOT_WINDOW_START=1:00\n", OWN: WINDOW},
    ],
)
def test_a_window_applies_wherever_locksmith_found_it(tmp_path, files):
    loaded = read(tmp_path, files)
    assert (loaded.reboot_windows, loaded.warnings) == ((settings.Window("Thu 23:00", 3600),), ())


def test_flatcars_file_sets_the_strategy_but_not_the_group(tmp_path):
    loaded = read(tmp_path, {"/etc/flatcar/update.conf": "GROUP=lts\nREBOOT_STRATEGY=off\n"})
    assert (loaded.group, loaded.reboots) == ("stable", False)
    assert "GROUP has no effect here" in loaded.warnings[0]


def test_masking_locksmithd_gets_a_warning(tmp_path):
    (tmp_path / "etc/systemd/system").mkdir(parents=True)
    (tmp_path / "etc/systemd/system/locksmithd.service").symlink_to("/dev/null")
    assert "set REBOOT_STRATEGY=off" in read(tmp_path, {}).warnings[0]


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
@pytest.mark.parametrize(
    "start",
    [
        *("4:00", "004:5", "SUN 04:00", "Sunday", "Mon-Fri 4:00:30", "Sat,Sun 2:00 Europe/Berlin"),
        *("Mon..Fri 2,14:00 UTC", "Sat *-*-1..7 18:00", "*-*~1 3:00", "*:0/15", "daily", "12-24"),
        *("Sonntag 04:00", "Sonntag", "25:00", "24:00", "4:60", "4", "4.00", "4:00 PM", "4am"),
        *("Thurs 4:00", "Sat, Sun 4:00", "04:00 Sun", "04:00-05:00", "daily 4:00", "0 4 * * 0"),
    ],
)
def test_a_window_in_a_document_is_judged_as_by_systemd(start):
    judged = subprocess.run(["systemd-analyze", "calendar", start], capture_output=True)
    assert bool(conf.check_windows({"REBOOT_WINDOWS": f"{start} +1h"})) == bool(judged.returncode)


@given(st.sampled_from(["", *conf.PLACES[OWN]]), st.binary())
def test_any_bytes_can_be_checked(key, value):
    assert all(conf.check(OWN, f"{key}=".encode() + value))


@pytest.mark.parametrize(
    ("body", "warning"),
    [
        (f"write_files: [{{path: {OWN}, content: GRUOP=web}}]", "did you mean GROUP?"),
        ("write_files: [{path: /etc/flatcar/update.conf, content: GROUP=lts}]", "no effect here"),
        ("write_files: [{path: /etc/proa/proxy.conf, content: no_proxy=10.*}]", "matches nothing"),
        ("proa: {reboot_window: {start: 'Sonntag 04:00', length: 1h}}", "never opens"),
        ("proa: {update: {reboot_windows: 'Sun 04:00'}}", "is invalid"),
    ],
)
def test_settings_in_a_document_get_the_same_warnings(body, warning):
    (problem,) = problems_of(body)
    assert warning in problem
