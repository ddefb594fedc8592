"""`proa test` chooses and runs the parts of a small checkout, with real git and pytest."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from proa import paths
from proa.cli import main
from proa.lab.parts import catalog, run
from support import timing

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="needs git")

PARTS = """
[sets]
every-part = []
shared = ["src/common.py"]
shop = ["src/shop.py"]

[parts.unit]
minutes = 1
always = true
tests = ["test_unit.py"]

[parts.shop]
minutes = 20
tests = ["test_shop.py"]
paths = ["@shop"]

[parts.blog]
minutes = 300
tests = ["test_blog.py"]
paths = ["src/blog"]
"""
FILES = {
    "pyproject.toml": '[tool.pytest.ini_options]\npythonpath = ["src", "tests"]\n',
    ".gitignore": "*.log\n__pycache__\n",
    "src/common.py": "",
    "src/shop.py": '"""The shop."""\nPRICE = 1\n',
    "src/blog/page.html": "Hello",
    "tests/parts.toml": PARTS,
    "tests/support/__init__.py": "",
    "tests/support/timing.py": Path(timing.__file__).read_text(),
    "tests/conftest.py": "from support import timing\n"
    "def pytest_configure(config): config.pluginmanager.register(timing.Timing())\n",
    "tests/helper.py": "",
    "tests/test_unit.py": "def test_unit(): pass\n",
    "tests/test_shop.py": "import common, shop\ndef test_price(): assert shop.PRICE\n",
    "tests/test_blog.py": "import helper\ndef test_page(): pass\n",
}


class Checkout:
    def __init__(self, directory, capfd):
        self.directory = directory
        self._capfd = capfd

    def write(self, name, text):
        (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_text(text)

    def git(self, *commands):
        git = ["git", "-C", self.directory, "-c", "user.name=a", "-c", "user.email=a@example.org"]
        for command in commands:
            subprocess.run([*git, *command.split()], check=True, capture_output=True)

    def commit(self):
        self.git("add .", "commit --no-gpg-sign -m change")

    def proa(self, arguments, status=0):
        returned = main.main(["test", *arguments.split()])
        output = self._capfd.readouterr()
        assert returned == status, output
        return output

    def listed(self, arguments="--changed"):
        parts = json.loads(self.proa(f"{arguments} --list --json").out)["parts"]
        return {part["name"]: part["outcome"] for part in parts}

    def run_shop(self, status=0):
        (result,) = json.loads(self.proa("--part shop --json", status).out)["parts"]
        return result


@pytest.fixture
def checkout(tmp_path, monkeypatch, capfd):
    new = Checkout(tmp_path / "checkout", capfd)
    for name, text in FILES.items():
        new.write(name, text)
    new.git("init --initial-branch=main")
    new.commit()
    monkeypatch.setattr(paths, "PACKAGE", new.directory / "src/proa")
    monkeypatch.setattr("proa.cli.host.missing", lambda _: [])
    monkeypatch.setenv("PROA_CACHE", str(tmp_path / "cache"))
    monkeypatch.delenv("PROA_SEED", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p xdist.plugin")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: ())  # one worker starts faster
    return new


def test_the_list_has_the_minutes_and_their_total(checkout):
    rows = [line.split() for line in checkout.proa("--all --list").out.splitlines()]
    assert rows[1:] == [["unit", "1"], ["shop", "20"], ["blog", "300"], ["total", "321"]]
    assert json.loads(checkout.proa("--all --list --json").out)["minutes"] == 321


@pytest.mark.parametrize(
    ("file", "text", "parts"),
    [
        ("ignored.log", "", []),
        ("README.md", "", ["unit"]),
        ("src/shop.py", "PRICE = 2\n", ["unit", "shop"]),
        ("src/shop.py", "PRICE = (\n", ["unit", "shop"]),
        ("src/shop.py", '"""Another text."""\n\nPRICE = 1  # euro\n', ["unit"]),
        ("src/common.py", "NEW = 1\n", ["unit"]),
        ("src/blog/untracked.html", "", ["unit", "blog"]),
        ("tests/helper.py", "NEW = 1\n", ["unit", "blog"]),
        ("tests/test_shop.py", "", ["unit", "shop"]),
        ("tests/conftest.py", "", ["unit", "shop", "blog"]),
    ],
)
def test_a_change_touches_the_parts_that_exercise_it(checkout, file, text, parts):
    checkout.write(file, text)
    assert list(checkout.listed()) == parts


def test_a_moved_file_touches_the_part_of_its_old_path(checkout):
    checkout.git("mv src/blog/page.html src/page.html")
    assert list(checkout.listed()) == ["unit", "blog"]


def test_the_commits_of_a_branch_count_but_not_later_ones_of_main(checkout):
    checkout.git("branch feature")
    checkout.write("src/blog/page.html", "Changed on main")
    checkout.commit()
    checkout.git("checkout feature")
    checkout.write("src/shop.py", "PRICE = 2\n")
    checkout.commit()
    assert list(checkout.listed()) == ["unit", "shop"]
    assert checkout.listed("--changed HEAD") == {}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [("--part loud", "unit, shop, blog"), ("--changed nothing", "cannot compare")],
)
def test_an_unknown_name_is_rejected(checkout, arguments, message):
    assert message in checkout.proa(arguments, status=2).err


def test_a_pass_counts_until_a_change_touches_the_part(checkout):
    checkout.write("src/shop.py", "PRICE = 2\n")
    assert "2 of 2 parts have passed" in checkout.proa("--changed").out
    assert "No part needs to run" in checkout.proa("--changed").out
    checkout.write("README.md", "")
    assert checkout.listed() == {"unit": None, "shop": "passed"}
    checkout.write("src/shop.py", "PRICE = 3\n")
    assert checkout.listed() == {"unit": None, "shop": None}


def test_a_skipped_test_is_not_a_pass(checkout):
    skipping = "import pytest\ndef test_a(): pass\ndef test_b(): pytest.skip('needs a till')\n"
    checkout.write("tests/test_shop.py", skipping)
    assert "skipped: tests.test_shop::test_b: needs a till" in checkout.proa("--part shop", 1).out
    assert checkout.listed()["shop"] == "skipped"
    checkout.proa("--part shop -- -k test_b", status=1)


def test_a_run_with_arguments_for_pytest_is_not_recorded(checkout):
    checkout.proa("--part shop -- -k price")
    assert checkout.listed("--part shop") == {"shop": None}


def test_a_part_must_list_what_its_subprocesses_load(checkout):
    checkout.write("src/till.py", "")
    program = "subprocess.run([sys.executable, '-c', 'import till'], cwd='src', check=True)"
    checkout.write("tests/test_shop.py", f"import subprocess, sys\ndef test_till(): {program}\n")
    result = checkout.run_shop(status=1)
    assert (result["outcome"], result["unlisted"]) == ("unlisted", ["src/till.py"])
    checkout.write("tests/parts.toml", PARTS.replace('"@shop"', '"@shop", "src/till.py"'))
    assert checkout.listed()["shop"] == "passed"


def test_the_seed_takes_turns_only_after_a_pass(checkout):
    first = checkout.run_shop()
    checkout.write("src/shop.py", "PRICE = 0\n")
    second, third = (checkout.run_shop(status=1) for _ in range(2))
    assert (second["outcome"], second["failed"]) == ("failed", ["tests.test_shop::test_price"])
    assert first["seed"] % 2 != second["seed"] % 2 == third["seed"] % 2


def test_a_part_reports_where_its_time_went(checkout):
    functions = "".join(f"def {name}(): time.sleep(2.1)\n" for name in ("build", "wait_for_boot"))
    test = "def test_slow(): build(); wait_for_boot(); time.sleep(2.1)\n"
    checkout.write("tests/test_shop.py", f"import time\n{functions}{test}")
    result = checkout.run_shop()
    assert list(result["seconds_of"]) == ["building", "booting", "waiting"]
    assert min(result["seconds_of"].values()) >= 1
    assert sum(result["seconds_of"].values()) <= result["seconds"]


def test_two_parts_run_at_a_time_unless_one_must_run_alone():
    usual = catalog.Part("usual", 1, ())
    alone = catalog.Part("alone", 1, (), alone=True)
    assert run.has_room(usual, [usual]) and run.has_room(alone, [])
    assert not run.has_room(usual, [usual, usual])
    assert not run.has_room(usual, [alone]) and not run.has_room(alone, [usual])


SLOW_TO_STOP = """
import pathlib, time
def test_machine():
    try:
        pathlib.Path("{name}-started.log").touch()
        time.sleep(600)
    finally:
        pathlib.Path("{name}-stopped.log").touch()
"""
PROA = """
import os, pathlib, sys
from proa import paths
from proa.cli import host, main
paths.PACKAGE = pathlib.Path("src/proa").absolute()
host.missing = lambda _: []
os.sched_getaffinity = lambda _: ()
sys.exit(main.main())
"""


def test_ctrl_c_lets_the_parts_stop_their_machines_and_records_nothing(checkout):
    for name in ("shop", "blog"):
        checkout.write(f"tests/test_{name}.py", SLOW_TO_STOP.format(name=name))
    command = ["env", "--default-signal=INT", sys.executable, "-c", PROA, "test"]
    with subprocess.Popen(
        [*command, "--part", "shop", "--part", "blog"],
        cwd=checkout.directory,
        env={**os.environ, "PYTHONPATH": str(Path(main.__file__).parents[2])},
    ) as proa:
        while len(list(checkout.directory.glob("*-started.log"))) < 2:
            assert proa.poll() is None
            time.sleep(0.1)
        proa.send_signal(signal.SIGINT)
    assert proa.returncode == 130
    assert len(list(checkout.directory.glob("*-stopped.log"))) == 2
    assert checkout.listed() == {"unit": None, "shop": None, "blog": None}
