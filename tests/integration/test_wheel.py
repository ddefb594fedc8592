"""Proa works when it is installed from a wheel, without a checkout."""

import ast
import importlib.metadata
import sys

import httpx
import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from proa import __version__, paths
from proa.factory import system
from proa.testbed import up
from support.releases import make_release
from support.wheel import Installed


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    directory = tmp_path_factory.mktemp("wheel")
    return Installed(directory, directory / "cache", download=False)


def test_the_command_and_the_wheel_have_the_same_version(installed):
    assert installed.run("proa", "--version") == f"proa {__version__}\n"
    assert (installed.directory / f"proa-{__version__}-py3-none-any.whl").exists()


def test_files_links_and_programs_are_those_of_the_checkout(installed):
    code = "from proa.testbed import up; print(up.__file__, up.digest_of_sources(''))"
    file, digest = installed.run("python", "-c", code).split()
    assert file.startswith(str(installed.directory))
    assert digest == up.digest_of_sources("")


def test_a_laptop_needs_no_program_to_read_its_files(installed, tmp_path):
    code = "from proa.factory import system; print(system.fingerprint())"
    script = f"python=$(command -v python); PATH=/none PROA_CACHE={tmp_path} $python -c '{code}'"
    assert installed.run("sh", "-c", script).strip() == system.fingerprint()


def test_the_wheel_requires_every_library_that_the_code_imports(installed):
    imported = set()
    for file in paths.PACKAGE.rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                imported.add(getattr(node, "module", node.names[0].name).partition(".")[0])
    owners = importlib.metadata.packages_distributions()
    libraries = imported - {"proa", "_sha2", "_sha256", *sys.stdlib_module_names}
    (info,) = installed.directory.glob("venv/lib/*/site-packages/proa-*.dist-info")
    required = map(Requirement, importlib.metadata.Distribution.at(info).requires)
    used = {canonicalize_name(owners[name][0]) for name in libraries}
    # SQLAlchemy imports its driver itself.
    assert used | {"psycopg"} == {canonicalize_name(one.name) for one in required if not one.marker}


def test_a_new_recipe_extends_the_installed_one(installed):
    assert "\n  proa try " in installed.run("proa", "init", "mine", "--github")
    code = "from proa.factory.recipe import *; print(load(Path('mine/recipe.toml')).name)"
    assert installed.run("python", "-c", code) == "Proa\n"


def test_it_publishes_and_serves(installed, tmp_path):
    installed.run("proa", "keys", "init")
    installed.run("proa", "publish", make_release(tmp_path, "1.1.0"), "--no-payloads")
    with installed.serve() as url:
        targets = httpx.get(f"{url}/repository/metadata/1.targets.json").json()
        assert "Log in" in httpx.get(f"{url}/login").text
        assert httpx.get(f"{url}/static/vendor/htmx-LICENSE.txt").is_success
    assert "1.1.0/usr.erofs" in targets["signed"]["targets"]


def test_the_tests_need_a_checkout(installed):
    assert "`./proa test` in a clone" in installed.run("sh", "-c", "! proa test 2>&1")


@pytest.mark.parametrize(
    ("line", "word"), [("proa chann", "channel"), ("proa channel set --cr", "--create")]
)
def test_bash_completes(installed, line, word):
    script = """
        eval "$(proa completion bash)"
        COMP_LINE=$1 COMP_POINT=${#1}
        $(complete -p proa | sed 's/.* -F //')
        echo "${COMPREPLY[@]}"
    """
    assert installed.run("bash", "-c", script, "-", line).split() == [word]
