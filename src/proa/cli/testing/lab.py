"""Simulate a fleet of machines, to try rollouts on an update server on this host."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import math
import secrets
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime

from proa import paths
from proa.cli.common import exits, options, progress, target
from proa.lab.services import simulation
from proa.lab.services.simulated_machine import Behaviour
from proa.lab.services.simulation import Fleet, Summary
from proa.progress import WARNING
from proa.server import context
from proa.server.accounts import tokens
from proa.wire import report, version
from proa.wire.errors import ErrorKind, UserError

EPILOG = """\
Simulated machines send the same requests as real ones, but download nothing. They count in rollouts
like real machines, so do not add them to a server that is in production. They run until Ctrl-C,
and then a summary is printed. Each run starts the same machines again, with --version.

examples:
  proa serve --check-interval 10s &
  proa lab fleet --machines 10000 --failure-rate 2%
  proa lab fleet --failure-rate 100% --failing 1.2.0 --for 5m --json
  proa lab fleet --unsigned --check-interval 30s --seed 2
"""

EXITS = {
    0: "the time is up, or stopped with Ctrl-C",
    ErrorKind.FAILED: "the server does not answer, or rejects the machines",
    ErrorKind.USAGE: "wrong usage, or the server is not on this host",
    **exits.usual(ErrorKind.DATABASE),
}

_MAX_MACHINES = 1_000_000


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    command = actions.add_parser(
        "fleet",
        help="run simulated machines",
        description=__doc__,
        epilog=parser.epilog,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

    def add(name: str, kind: Callable[[str], object], default: str, value: str, text: str) -> None:
        text += " (default: %(default)s)" if default else ""
        command.add_argument(name, type=kind, default=default or None, metavar=value, help=text)

    add("--server", str, "http://127.0.0.1:8080", "URL", "the update server")
    add("--machines", _machines, "1000", "N", "the number of machines")
    add("--group", str, "alpha", "NAME", "their group or channel")
    add("--version", _version, "1.0.0", "VERSION", "the version that they run at first")
    add("--failure-rate", _rate, "0%", "PERCENT", "how many roll back a new version")
    add("--silence-rate", _rate, "0%", "PERCENT", "how many never report after starting it")
    add("--late-failure-rate", _rate, "0%", "PERCENT", "how many commit it and become unhealthy")
    add("--failing", _version, "", "VERSION", "apply these rates only to this version")
    add("--install-time", _seconds, "10s", "TIME", "the time from an offer to a commit")
    add("--check-interval", _seconds, "45m", "TIME", "between checks, unless the server sets it")
    add("--seed", int, "0", "N", "another number makes other machines")
    add("--for", _seconds, "", "TIME", "stop after this time")
    identity = command.add_mutually_exclusive_group()
    identity.add_argument(
        "--token", type=_token, help="the enrolment token (default: create one in the database)"
    )
    identity.add_argument(
        "--unsigned",
        action="store_true",
        help="behave like older releases, which do not sign, downgrade or accept a check interval",
    )
    options.add(command, "--db", "--json")


def check(args: argparse.Namespace) -> None:
    if args.failure_rate + args.silence_rate + args.late_failure_rate > 1 + 1e-9:
        args.parser.error("the rates add up to more than 100%")


def run(args: argparse.Namespace) -> int:
    simulation.address(args.server)
    behaviour = Behaviour(
        group=args.group,
        version=args.version,
        failing=args.failing or "",
        failure_rate=args.failure_rate,
        silence_rate=args.silence_rate,
        late_failure_rate=args.late_failure_rate,
        install_seconds=args.install_time,
        check_seconds=args.check_interval,
        legacy=args.unsigned,
        seed=args.seed,
    )
    with (
        _enrolment(args) as token,
        Fleet(args.server, args.machines, behaviour, token) as running,
        contextlib.suppress(KeyboardInterrupt),
    ):
        _watch(running, args)
    summary = running.summary()
    _check_answers(summary, args)
    print(json.dumps(dataclasses.asdict(summary), indent=1) if args.json else _text(summary))
    return 0


@contextlib.contextmanager
def _enrolment(args: argparse.Namespace) -> Iterator[str]:
    """Yield the token for the machines. One that is created here is revoked afterwards."""
    if args.token or args.unsigned:
        yield args.token or ""
        return
    name = f"lab-fleet-{secrets.token_hex(3)}"
    # Never the server of `proa login`, which may be on another host.
    with context.opened(target.database(args), paths.data_dir(), create=False) as local:
        token = tokens.create_token(local, name, tokens.Scope.ENROL).token
        try:
            yield token
        finally:
            tokens.revoke_token(dataclasses.replace(local, now=datetime.now(UTC)), name)


def _watch(running: Fleet, args: argparse.Namespace) -> None:
    end = time.monotonic() + (getattr(args, "for") or math.inf)
    warned = False
    with progress.announced(f"Simulating {args.machines:,} machines") as step:
        while (left := end - time.monotonic()) > 0:
            time.sleep(min(left, max(0.5, args.machines / 100_000)))  # counting takes time
            summary = running.summary()
            _check_answers(summary, args)
            errors = f"; {summary.errors:,} requests failed" if summary.errors else ""
            # The text before the colon stays the same, so that a log gets few lines.
            step.report(f"{args.group}: {summary}{errors}")
            if summary.answers and not (summary.enrolled or args.unsigned or warned):
                step.report(
                    f"{WARNING}the server has not accepted the token; check --db or --token"
                )
                warned = True


def _check_answers(summary: Summary, args: argparse.Namespace) -> None:
    """Raise if the server has never worked. Machines outlast later problems, such as a restart."""
    if summary.errors and not summary.answers:
        raise UserError(
            f"cannot use the update server at {args.server}: {summary.last_error}",
            hint="check that `proa serve` is running, and check --server and --group",
        )


def _text(summary: Summary) -> str:
    last = f" (the last: {summary.last_error})" if summary.errors else ""
    return (
        f"{summary.machines:,} machines, {summary.enrolled:,} enrolled: {summary}\n"
        f"{summary.answers:,} requests were answered, and {summary.errors:,} failed{last}"
    )


def _machines(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= _MAX_MACHINES:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 1 to {_MAX_MACHINES}")
    return int(text)


def _rate(text: str) -> float:
    return options.percent(text) / 100


def _seconds(text: str) -> float:
    if not (seconds := options.duration(text).total_seconds()):
        raise argparse.ArgumentTypeError("the time must be at least 1s")
    return seconds


def _version(text: str) -> str:
    try:
        return str(version.parse(text))
    except version.VersionError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _token(text: str) -> str:
    if not report.TOKEN.fullmatch(text):
        raise argparse.ArgumentTypeError(
            "not an enrolment token; create one with `proa token create NAME --scope enrol`"
        )
    return text
