"""Read the examples of network configuration in ``unit/data/network``.

They cover all features of each format. ``NAME.files`` contains the files that Proa creates from the
example ``NAME.*``. Run this module to update them, and the table of keys in the reference.
"""

from __future__ import annotations

import re
from pathlib import Path

from proa.machine.cloudconfig.document.table import Ignored, Key, Section
from proa.machine.cloudconfig.network import netplan, parameters
from proa.machine.cloudconfig.network.forms import Form, read

DATA = Path(__file__).parents[1] / "unit/data/network"


def examples() -> list[Path]:
    return sorted(path for path in DATA.iterdir() if path.suffix != ".files")


def form_of(example: Path) -> Form:
    if example.suffix == ".interfaces":
        return "eni"
    forms: dict[str, Form] = {"openstack": "openstack", "vmware": "vmware"}
    return forms.get(example.stem, "cloud-init")


def files_of(example: Path) -> str:
    """Return the warnings about an example, and the path and content of each of its files."""
    network, problems = read(form_of(example), example.read_bytes())
    warnings = "".join(f"! {problem}\n" for problem in problems)
    return warnings + "\n".join(f"=== {path}\n{text}" for path, text in network.items())


REFERENCE = Path(__file__).parents[2] / "docs/reference/network.md"


# The sections of netplan's format, as the reference names them.
SECTIONS: dict[str, tuple[type[Section], ...]] = {
    "Top level": (netplan.Netplan,),
    "All interfaces": (netplan.Addressing, netplan.Device),
    "`addresses[]`": (netplan.Address,),
    "`nameservers`": (netplan.Nameservers,),
    "`routes[]`": (netplan.Route,),
    "`routing-policy[]`": (netplan.Rule,),
    "`dhcp4-overrides`": (netplan.Dhcp, netplan.Dhcp4),
    "`dhcp6-overrides`": (netplan.Dhcp, netplan.Dhcp6),
    "Ethernet": (netplan.Ethernet,),
    "`match`": (netplan.Match,),
    "VLAN": (netplan.Vlan,),
    "Bond": (netplan.Bond,),
    "Bond `parameters`": (parameters.BondParameters,),
    "Bridge": (netplan.Bridge,),
    "Bridge `parameters`": (parameters.BridgeParameters,),
}
_NETWORKD_NAME = re.compile(r"`(\w+=\w*|\[\w+\])`")


def reference() -> str:
    """Return the reference page with the current table of netplan's keys."""
    lines = ["| keys | values and notes |", "|---|---|"]
    for title, sections in SECTIONS.items():
        alike: dict[str, list[str]] = {}
        for name, row in (pair for section in sections for pair in vars(section).items()):
            if isinstance(row, Key):
                names = " or ".join(map(_spelling, (name, *row.old))) + "†" * row.strict
                alike.setdefault(_notes(row), []).append(names)
            elif isinstance(row, Ignored):
                alike.setdefault("ignored", []).extend(map(_spelling, (name, *row.also)))
        lines.append(f"| **{title}** | |")
        lines += [f"| {', '.join(names)} | {notes} |" for notes, names in alike.items()]
    table = "".join(f"{line}\n" for line in lines)
    return re.sub(r"(?m)^\| keys \|.*\n(\|.*\n)*", lambda _: table, REFERENCE.read_text())


def _spelling(name: str) -> str:
    return f"`{name.rstrip('_').replace('_', '-')}`"


def _notes(row: Key) -> str:
    """Return a key's values and help, without the name of its setting in networkd."""
    words = [f"`{word}`" for kind, words in row.type.forms if kind == "string" for word in words]
    notes = [note for note in row.help.split("; ") if not _NETWORKD_NAME.search(note)]
    return "; ".join(filter(None, (", ".join(words), *notes, "required" * row.required)))


if __name__ == "__main__":
    REFERENCE.write_text(reference())
    for example in examples():
        example.with_suffix(".files").write_text(files_of(example))
