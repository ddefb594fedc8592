"""Remember on which machines this computer has deployed each application."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from proa import paths
from proa.ssh.address import Address, Selector
from proa.wire.apps import known_fields
from proa.wire.errors import UserError


@dataclass(frozen=True)
class KnownMachines:
    """The machines of an application."""

    last: tuple[Address, ...] = ()
    """Those of its last deployment."""
    earlier: tuple[Address, ...] = ()
    """The others that still have it."""

    def after_deployment(self, addresses: Sequence[Address]) -> KnownMachines:
        rest = self.without(addresses)
        return KnownMachines(last=tuple(addresses), earlier=(*rest.last, *rest.earlier))

    def with_copies(self, addresses: Sequence[Address]) -> KnownMachines:
        rest = self.without(addresses)
        return KnownMachines(last=rest.last, earlier=(*rest.earlier, *addresses))

    def without(self, addresses: Sequence[Address]) -> KnownMachines:
        def is_kept(known: Address) -> bool:
            return not any(known.is_same_machine(address) for address in addresses)

        return KnownMachines(
            last=tuple(filter(is_kept, self.last)), earlier=tuple(filter(is_kept, self.earlier))
        )


def names(home: Path) -> list[str]:
    """Return the applications that this computer has deployed."""
    return sorted(path.stem for path in paths.glob(home, "apps/*.json"))


def load(home: Path, app: str) -> KnownMachines:
    """Return the machines of an application."""
    path = home / "apps" / f"{app}.json"
    try:
        document = json.loads(path.read_text())
        return KnownMachines(
            last=tuple(map(_address, document["last"])),
            earlier=tuple(map(_address, document["earlier"])),
        )
    except FileNotFoundError:
        return KnownMachines()
    except (ValueError, KeyError, TypeError, AttributeError):
        hint = "delete it, and name the machines in the next deployment"
        raise UserError(f"{path} is damaged", hint=hint) from None


def _address(entry: Mapping[str, Any]) -> Address:
    values = known_fields(Address, entry)
    if selector := values.get("selector"):
        values["selector"] = Selector(**known_fields(Selector, selector))
    return Address(**values)


def save(home: Path, app: str, machines: KnownMachines) -> None:
    """Replace the machines of an application."""
    path = home / "apps" / f"{app}.json"
    if machines == KnownMachines():
        path.unlink(missing_ok=True)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(f".{os.getpid()}")
    temporary.write_text(json.dumps(asdict(machines), indent=1))
    temporary.replace(path)
