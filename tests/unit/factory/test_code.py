"""The code in a release is complete. These tests find its imports with Python's own parser."""

import ast
import re
import sys

import pytest

from proa import paths
from proa.builtin_server import main
from proa.factory import code, recipe, system
from proa.factory.image import rootfs

# Debian's packages that have another name than their module, or come with another package.
PROVIDED_BY = {
    "cryptography": "authlib",
    "h11": "uvicorn",
    "markupsafe": "jinja2",
    "prometheus_client": "prometheus-client",
    "pydantic": "fastapi",
    "pydantic_core": "fastapi",
    "securesystemslib": "tuf",
    "starlette": "fastapi",
}


def name_of(file):
    parts = file.relative_to(paths.PACKAGE.parent).with_suffix("").parts
    return ".".join(parts).removesuffix(".__init__")


def modules(files):
    return {name_of(file) for file in files if file.suffix == ".py"}


def imports_of(file):
    """Yield all that a file imports, also inside functions."""
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, f"{file}: the build does not follow relative imports"
            yield node.module
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def missing(files, available, packages):
    """Return the modules among ``files`` that need what is not there, and the package of that."""
    absent = modules(code.files(["."])) - modules(available)
    lacking = set()
    for file in (file for file in files if file.suffix == ".py"):
        module = name_of(file)
        for name in (*imports_of(file), module.rpartition(".")[0] or module):
            library = name.partition(".")[0]
            if name in absent:
                lacking.add((module, re.match(r"proa\.(machine\.)?\w+", name)[0]))
            elif library not in {"proa", "_sha2", *sys.stdlib_module_names} and (
                f"python3-{PROVIDED_BY.get(library, library)}" not in packages
            ):
                lacking.add((module, library))
    return lacking


@pytest.fixture(scope="module")
def packages():
    return recipe.load(recipe.DEFAULT).packages


def test_a_machine_has_all_that_its_code_imports(packages):
    assert missing(code.of_machine(), code.of_machine(), packages) == {
        # These first check that the extension is there.
        ("proa.machine.commands.cluster", "proa.machine.kubernetes"),
        ("proa.machine.commands.kubernetes", "proa.machine.kubernetes"),
        # Only the server verifies a report, and only simulated machines sign with a library.
        ("proa.wire.report", "nacl"),
        ("proa.wire.report", "cryptography"),
    }
    available = code.of_machine() | code.of_kubernetes()
    assert missing(code.of_kubernetes(), available, packages) == set()


def test_the_server_has_all_that_its_code_imports(packages):
    available = code.of_machine() | code.of_server()
    assert missing(code.of_server(), available, {*packages, *recipe.SERVER_PACKAGES}) == {
        ("proa.cli.common.target", "proa.fleet"),
        ("proa.cli.watching.machines", "proa.fleet"),  # only in a fleet's directory
        ("proa.cli.watching.machines", "proa.cli"),  # machine_empty, likewise
    }


def test_a_build_imports_nothing_that_the_fingerprint_lacks():
    lacking = missing(code.of_build(), code.of_build(), ())
    assert {(module, name) for module, name in lacking if name.startswith("proa")} == set()


def test_the_modules_that_are_started_by_name_are_shipped():
    units = (system.directory() / "rootfs/usr/lib/systemd/system").glob("proa-*.service")
    in_units = re.findall(r"-m (proa\S+)", "".join(unit.read_text() for unit in units))
    assert {*rootfs._PROGRAMS.values(), *in_units} <= modules(code.of_machine())
    assert {*rootfs._KUBERNETES_PROGRAMS.values()} <= modules(code.of_kubernetes())
    assert {*rootfs._SERVER_PROGRAMS.values(), *main.COMMANDS.values()} <= modules(code.of_server())


def test_the_server_has_the_files_of_the_dashboard():
    dashboard = "server/web/dashboard"
    files = code.files([f"{dashboard}/static", f"{dashboard}/templates"])
    assert files and set(files) <= code.of_server()


def test_a_plain_machine_gets_no_code_of_the_server_or_the_workstation():
    shipped = modules(code.of_machine())
    assert {name.split(".")[1] for name in shipped - {"proa"}} <= {"machine", "reserve", "wire"}
    assert shipped.isdisjoint({"proa.machine.kubernetes", "proa.wire.publication"})
