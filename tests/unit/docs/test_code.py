"""docs/code.md and the docstrings of the packages match the source and the units in os/."""

import ast
import pkgutil
import re
import tomllib
from pathlib import Path

from proa.factory.image import rootfs

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/code.md").read_text()


def module_of(path):
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def docstring_of(package):
    return ast.get_docstring(ast.parse((package / "__init__.py").read_text())) or ""


def modules_of(unit):
    """Yield the Python modules that a unit starts."""
    text = unit.read_text().replace("\\\n", " ")
    for program, arguments in re.findall(r"(?m)^Exec\w+=[-+]*/(\S+)(.*)", text):
        if program in rootfs._PROGRAMS:
            yield rootfs._PROGRAMS[program]
        elif program == "usr/bin/python3":
            yield arguments.split()[-1]
        elif (last := arguments.rstrip("'").rpartition(" /")[2]) in rootfs._PROGRAMS:
            yield rootfs._PROGRAMS[last]  # after a shell


def test_the_picture_and_the_table_have_the_layers_that_the_linter_checks():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    contracts = settings["tool"]["importlinter"]["contracts"]
    (contract,) = (each for each in contracts if each.get("containers") == ["proa"])
    layers = [layer.split(" | ") for layer in contract["layers"]]
    picture = [re.findall(r"\w+", row) for row in re.findall(r"(?m)^│(.*)│", PAGE)]
    assert picture == layers
    table = re.findall(r"(?m)^\| \[`(\w+)(?:\.py)?`\]", PAGE)
    assert table == [package for layer in layers for package in layer]


def test_the_functions_on_the_page_exist():
    names = re.findall(r"\[`\S+: (\S+)`\]\(\.\./src/(\S+?)\)", PAGE)
    assert names
    for name, path in names:
        assert pkgutil.resolve_name(f"{module_of(path)}:{name}")


def test_a_package_names_each_unit_that_starts_one_of_its_modules():
    started = {
        (unit.name, ROOT.joinpath("src", *module.split(".")).parent)
        for unit in (ROOT / "os/rootfs/usr/lib/systemd/system").glob("proa-*.service")
        for module in modules_of(unit)
    }
    assert len(started) > 20
    assert {(unit, path) for unit, path in started if unit not in docstring_of(path)} == set()


def test_the_modules_that_a_package_lists_exist():
    listed = [
        file.parent / name
        for file in (ROOT / "src/proa").rglob("__init__.py")
        for names in re.findall(r"(?m)^    (\w+(?:, \w+)*)/?  +\S", docstring_of(file.parent))
        for name in names.split(", ")
    ]
    assert len(listed) > 50
    assert [
        path for path in listed if not (path.is_dir() or path.with_suffix(".py").exists())
    ] == []
