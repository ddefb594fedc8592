"""The arguments that name the machines of ``proa deploy`` and ``proa apps``."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from proa.fleet.inventory import Request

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


def request(args: argparse.Namespace, names: Sequence[str]) -> Request:
    """Return what the arguments say about machines."""
    from proa.fleet.inventory import Request

    labels = tuple(args.label)
    return Request(names=names, group=args.group or "", labels=labels, ssh=ssh_options(args))


def ssh_options(args: argparse.Namespace) -> tuple[str, ...]:
    """Return the options for ssh, in a form that works in any directory."""
    return tuple(map(_with_absolute_path, args.ssh or ()))


def _with_absolute_path(option: str) -> str:
    """Return an option of ssh for later commands, which may run in another directory."""
    if option.startswith("-i"):
        return f"-i{Path(option[2:]).expanduser().absolute()}"
    return option
