"""docs/code.md matches the units in os/ and the names in the source."""

import pkgutil
import re
from pathlib import Path

from proa.factory.image import rootfs

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/code.md").read_text()
# The page names the module with the commands of proactl, not the one that only starts it.
_PROGRAMS = rootfs._PROGRAMS | {"usr/bin/proactl": "proa.machine.commands.proactl"}


def module_of(path):
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def test_the_table_has_every_unit_that_starts_a_module():
    started = set()
    for unit in (ROOT / "os/rootfs/usr/lib/systemd/system").glob("proa-*.service"):
        text = unit.read_text().replace("\\\n", " ")
        for program, arguments in re.findall(r"(?m)^Exec\w+=[-+]*/(\S+)(.*)", text):
            if program in _PROGRAMS:
                started.add((unit.name, Path(program).name + arguments, _PROGRAMS[program]))
            elif program == "usr/bin/python3":
                started.add((unit.name, "python3", arguments.split()[-1]))
            elif (last := arguments.rstrip("'").rpartition(" /")[2]) in _PROGRAMS:  # after a shell
                started.add((unit.name, Path(last).name, _PROGRAMS[last]))
    rows = re.findall(r"(?m)^\| `(\S+\.service)` \| (.*?) \| \S+\(\.\./src/(\S+)\)", PAGE)
    assert rows
    assert started == {
        (unit, command.strip("`"), module_of(path))
        for unit, commands, path in rows
        for command in commands.split(", ")
    }


def test_the_functions_on_the_page_exist():
    names = re.findall(r"\[`\S+: (\S+)`\]\(\.\./src/(\S+?)\)", PAGE)
    assert names
    for name, path in names:
        assert pkgutil.resolve_name(f"{module_of(path)}:{name}")
