"""The arguments that name the machines of ``proa deploy`` and ``proa apps``.

The server's libraries are slow to import, so that happens only if the server must be asked.
"""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from proa import paths
from proa.cli.common import progress
from proa.client import logins
from proa.wire.errors import ErrorKind, UserError

if TYPE_CHECKING:
    from proa.client.http import Client
    from proa.ssh.machines import Address, Selector

_TEST_MACHINE = "proa"
_SSH_OPTIONS = (
    ("-p", "PORT", "the port for ssh to connect to"),
    ("-i", "FILE", "the key for ssh to use"),
    ("-o", "OPTION", "another option for ssh, as in ssh_config(5)"),
)
_SERVER_FAULTS = (ErrorKind.UNREACHABLE, ErrorKind.DENIED)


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


def add_selectors(parser: argparse.ArgumentParser, *, inherited: bool = False) -> None:
    """Add the options that select machines of the update server."""
    parser.add_argument(
        "--group",
        type=_group,
        default=argparse.SUPPRESS if inherited else None,
        metavar="NAME",
        help="after `proa login`: the running machines of this group",
    )
    parser.add_argument(
        "--label",
        type=_label,
        action="append",
        default=argparse.SUPPRESS if inherited else [],
        metavar="KEY=VALUE",
        help="after `proa login`: the running machines with this label",
    )


def _group(text: str) -> str:
    if not text:  # an unset variable must not select the machines of the last deployment
        raise argparse.ArgumentTypeError("the name is empty")
    return text


def _label(text: str) -> str:
    if not text.partition("=")[0]:
        raise argparse.ArgumentTypeError(f"{text!r} is not like role=web")
    return text


def choose(args: argparse.Namespace, names: Sequence[str], app: str = "") -> list[Address]:
    """Return the machines in the arguments, or else those of an application's last deployment.

    Without ``app``, the default is all machines to which this computer has deployed.
    """
    options = ssh_options(args)
    if members := _of_fleet(args, names, app):
        return members
    if names or args.group or args.label:
        named = [_named(name, options) for name in dict.fromkeys(names)]
        return _resolve(named, _selector(args), options)
    remembered = _remembered(app, options)
    if remembered and args.command == "deploy":
        return _choose_again(remembered)
    if remembered:
        return _locate(remembered, is_strict=bool(app))
    if test_machine := _test_machine(_TEST_MACHINE):
        return [test_machine]
    example = "web-1" if args.command == "deploy" else "--on web-1"
    raise UserError(
        f"{app or 'nothing'} has {'not ' if app else ''}been deployed from this computer",
        hint=f"name a machine, such as {example}, or start one with `{paths.command()} up`",
        kind=ErrorKind.USAGE,
    )


def ssh_options(args: argparse.Namespace) -> tuple[str, ...]:
    """Return the options for ssh, in a form that works in any directory."""
    return tuple(map(_with_absolute_path, args.ssh or ()))


def _of_fleet(args: argparse.Namespace, names: Sequence[str], app: str) -> list[Address]:
    """Return the machines as the fleet's directory knows them, if this is one."""
    from proa.fleet import directory

    if (fleet := directory.find()) is None:
        return []
    options = ssh_options(args)
    selected = _resolve((), _selector(args), options) if args.group or args.label else []
    if not (names or selected):
        known = fleet.apps[app].machines if app in fleet.apps else []
        names = (known or [fleet.first]) if app else list(fleet.machines)
    chosen = []
    for address in (*(_named(name, options) for name in names), *selected):
        member = fleet.name_of(address.name)
        chosen += [fleet.address(member, options)] if member else _locate([address])
    return _distinct(chosen)


def last(args: argparse.Namespace, app: str) -> list[Address]:
    """Return the machines to which an application's deployments go by default, if any."""
    from proa.fleet import directory

    options = ssh_options(args)
    if (fleet := directory.find()) is not None and app in fleet.apps:
        return [fleet.address(name, options) for name in fleet.apps[app].machines]
    return _remembered(app, options)


def remember(
    app: str, addresses: Sequence[Address], *, is_removed: bool = False, is_copy: bool = False
) -> None:
    """Record the machines of a deployment, those that have a copy, or those of a removal."""
    from proa.fleet import known

    before = known.load(paths.data_dir(), app)
    after = before.without(addresses) if is_removed else before.after_deployment(addresses)
    known.save(paths.data_dir(), app, before.with_copies(addresses) if is_copy else after)


def connect(url: str) -> contextlib.closing[Client]:
    """Return the API of an update server."""
    from proa.client import http

    return contextlib.closing(http.log_in(url))


def _with_absolute_path(option: str) -> str:
    """Return an option of ssh for later commands, which may run in another directory."""
    if option.startswith("-i"):
        return f"-i{Path(option[2:]).expanduser().absolute()}"
    return option


def _named(name: str, options: tuple[str, ...]) -> Address:
    from proa.ssh.machines import Address

    return _test_machine(name) or Address(name, name, options)


def _selector(args: argparse.Namespace) -> Selector | None:
    from proa.ssh.machines import Selector

    if not (args.group or args.label):
        return None
    if not (url := logins.choose_server()):
        hint = f"run `{paths.command()} login URL`, or name each machine"
        raise UserError("--group and --label need a login", hint=hint, kind=ErrorKind.USAGE)
    return Selector(server=url, group=args.group or "", labels=tuple(args.label))


def _remembered(app: str, options: tuple[str, ...]) -> list[Address]:
    """Return the machines of an application's last deployment, or those of all deployments."""
    from proa.fleet import known

    home = paths.data_dir()
    if app:
        addresses = list(known.load(home, app).last)
    else:
        lists = (known.load(home, name) for name in known.names(home))
        addresses = [address for found in lists for address in (*found.last, *found.earlier)]
    present = []
    for address in _distinct(addresses):
        if not address.is_test_machine:
            present.append(replace(address, options=options or address.options))
        elif test_machine := _test_machine(address.name):  # it gets another port at each start
            present.append(test_machine)
    return present


def _choose_again(last: Sequence[Address]) -> list[Address]:
    """Return the machines that the arguments of the last deployment name now."""
    named = [address for address in last if address.selector is None]
    selected = [address for address in last if address.selector is not None]
    if not selected:
        return _locate(named)
    chosen = _resolve(named, selected[0].selector, selected[0].options)
    gone = [old.name for old in selected if not any(map(old.is_same_machine, chosen))]
    if gone:
        _warn(f"these machines are no longer selected, and keep their revision: {', '.join(gone)}")
    return chosen


def _resolve(
    named: Sequence[Address], selector: Selector | None, options: Sequence[str]
) -> list[Address]:
    """Return the named machines, and then the other selected ones."""
    if selector is None:
        return _distinct(_locate(named))
    from proa.fleet import lookup as fleet

    with connect(selector.server) as server:
        selected = fleet.select(server, selector, options, _warn)
    progress.warn(f"Machines with {selector}: {', '.join(address.name for address in selected)}")
    return _distinct([*_locate(named), *selected])


def _locate(addresses: Sequence[Address], *, is_strict: bool = True) -> list[Address]:
    """Ask the update server where machines are. If it does not answer, ssh must find them.

    Unless ``is_strict``, a machine that the server no longer trusts is left out.
    """
    located = []
    current = logins.choose_server()
    silent = {""}
    for address in addresses:
        url = address.server or current
        if url in silent or not address.needs_lookup():
            located.append(address)
            continue
        try:
            located.append(_ask_for(address, url))
        except UserError as error:
            if error.kind in _SERVER_FAULTS:
                _warn(f"cannot look up machines: {error.message}")
                silent.add(url)
                located.append(address)
            elif is_strict:
                raise
            else:
                _warn(error.message)
    return located


def _ask_for(address: Address, url: str) -> Address:
    from proa.fleet import lookup as fleet

    with connect(url) as server:
        found = fleet.locate(server, address, _warn)
    return replace(found, server=url) if found.machine_id else found


def _distinct(addresses: Sequence[Address]) -> list[Address]:
    found: list[Address] = []
    for address in addresses:
        if not any(map(address.is_same_machine, found)):
            found.append(address)
    return found


def _warn(text: str) -> None:
    progress.warn(f"warning: {text}")


def _test_machine(name: str) -> Address | None:
    """Return the machine of `proa up` with this name, if there is one."""
    if not (paths.data_dir() / "machines" / name / "machine.json").exists():
        return None
    from proa.testbed import up
    from proa.testbed.guest import ssh_address
    from proa.testbed.site import Site

    site = Site(paths.data_dir(), paths.cache_dir())
    return replace(ssh_address(up.existing(site, name, running=True), site.ssh_key), name=name)
