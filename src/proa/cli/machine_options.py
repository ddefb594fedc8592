"""The arguments that name the machines of ``proa deploy`` and ``proa apps``."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from proa import paths
from proa.wire.errors import ErrorKind, UserError

if TYPE_CHECKING:
    from proa.remote.machines import Address

_TEST_MACHINE = "proa"
_SSH_OPTIONS = (
    ("-p", "PORT", "the port for ssh to connect to"),
    ("-i", "FILE", "the key for ssh to use"),
    ("-o", "OPTION", "another option for ssh, as in ssh_config(5)"),
)


def add_ssh_options(parser: argparse.ArgumentParser, *, inherited: bool = False) -> None:
    """Add the options that go to ssh, as ``args.ssh``."""
    for flag, value, meaning in _SSH_OPTIONS:
        parser.add_argument(
            flag,
            dest="ssh",
            action="append",
            type=f"{flag}{{}}".format,
            default=argparse.SUPPRESS if inherited else None,
            metavar=value,
            help=meaning,
        )


def choose(args: argparse.Namespace, names: Sequence[str], app: str = "") -> list[Address]:
    """Return the named machines, or else those of an application, or of all applications."""
    from proa.remote import known

    if names:
        return [_address(name, args.ssh or ()) for name in dict.fromkeys(names)]
    deployed = known.load(paths.data_dir())
    lists = [deployed.get(app, [])] if app else deployed.values()
    remembered = {address.name: address for addresses in lists for address in addresses}
    if remembered:
        # A test machine gets another port at each start.
        return [_test_machine(name) or address for name, address in remembered.items()]
    if test_machine := _test_machine(_TEST_MACHINE):
        return [test_machine]
    example = "web-1" if args.command == "deploy" else "--on web-1"
    raise UserError(
        f"{app or 'nothing'} has {'not ' if app else ''}been deployed from this computer",
        hint=f"name a machine, such as {example}, or start one with `{paths.command()} up`",
        kind=ErrorKind.USAGE,
    )


def remember(app: str, addresses: Sequence[Address], *, is_removed: bool = False) -> None:
    """Add machines to those of an application, or remove them."""
    from proa.remote import known

    earlier = known.load(paths.data_dir()).get(app, [])
    merged = {address.name: address for address in (*earlier, *addresses)}
    for address in addresses if is_removed else ():
        del merged[address.name]
    known.save(paths.data_dir(), app, list(merged.values()))


def _address(name: str, options: Sequence[str]) -> Address:
    from proa.remote.machines import Address

    # Later commands may run in another directory.
    absolute = (f"-i{Path(o[2:]).expanduser().absolute()}" if o[:2] == "-i" else o for o in options)
    return _test_machine(name) or Address(name, name, tuple(absolute))


def _test_machine(name: str) -> Address | None:
    """Return the machine of `proa up` with this name, if there is one."""
    from proa.remote.machines import Address

    if not (paths.data_dir() / "machines" / name / "machine.json").exists():
        return None
    from proa.lab import up
    from proa.lab.machines import shell
    from proa.lab.site import Site

    site = Site(paths.data_dir(), paths.cache_dir())
    machine = up.existing(site, name, running=True)
    options = (*shell.options(machine.directory, site.ssh_key), f"-p{machine.record.ssh_port}")
    return Address(name, f"{shell.USER}@127.0.0.1", options)
