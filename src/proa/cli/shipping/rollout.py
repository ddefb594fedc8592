"""Ship a release in waves that stop by themselves. Without an action, show how it is going."""

from __future__ import annotations

import argparse
import re
from datetime import timedelta

from proa.cli.common import exits, options, progress, target
from proa.server.model import RolloutState, Rules
from proa.server.updates import rollouts
from proa.server.updates.overview import Overview, VariantProgress, Wave, WaveState
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable
from proa.wire.words import count

EPILOG = """\
The first wave has one machine of each variant, the next ones 10, 100, 1,000 and so on. A wave opens
when the one before it has been healthy for a while, with at most ten machines for each one that is
healthy now. Only approved or enrolled machines count: see `proa machines approve`. If only one
channel has a rollout, you can leave out its name.

examples:
  proa rollout start stable 1.2.0
  proa rollout start stable 1.2.0 --canary web-1 --healthy-for 1h --approve-wave 3
  proa rollout                    show each wave, and what the next one waits for
  proa rollout stop               offer the release to no more machines
  proa rollout continue           go on despite the failures so far, or approve the next wave
  proa rollout back               return the machines to the last good release
"""

EXITS = {
    ErrorKind.NOT_FOUND: "the version, the channel, a canary or the rollout does not exist",
    ErrorKind.WRONG_STATE: "not possible now, such as a rollout without machines",
    **exits.usual(
        ErrorKind.REPOSITORY,
        ErrorKind.DATABASE,
        ErrorKind.WRONG_CHANNEL,
        ErrorKind.DENIED,
        ErrorKind.UNREACHABLE,
    ),
}

_DEFAULT = Rules()
_OVER = (RolloutState.DONE, RolloutState.TAKEN_BACK)


def arguments(parser: argparse.ArgumentParser) -> None:
    target.add_options(parser)
    parser.add_argument("--all", action="store_true", help="also show earlier rollouts")
    actions = parser.add_subparsers(metavar="ACTION", dest="action")
    start = actions.add_parser("start", help="ship a published version in waves")
    _start_arguments(start)
    stop = actions.add_parser("stop", help="offer the release to no more machines")
    go_on = actions.add_parser("continue", help="go on after a stop or a pause, or approve a wave")
    go_on.add_argument("--force", action="store_true", help="end the open wave without evidence")
    back = actions.add_parser("back", help="return the machines to the last good release")
    back.add_argument("--to", default="", metavar="VERSION", help="return to another version")
    for action in (stop, go_on, back):
        action.add_argument("channel", nargs="?", help="the channel of the rollout")
    for action in (start, stop, go_on, back):
        target.add_options(action, inherited=True)


def _start_arguments(start: argparse.ArgumentParser) -> None:
    start.add_argument("channel", help="the channel, like alpha, beta or stable")
    start.add_argument("version", help="the version, as listed by `proa repo list`")
    start.add_argument(
        "--canary",
        action="append",
        default=[],
        metavar="MACHINE",
        help="a machine of the first wave; can be repeated",
    )
    start.add_argument(
        "--waves",
        type=_sizes,
        default=(),
        metavar="N,N,...",
        help="the sizes of the first waves after the canaries (default: 1,10,100,...)",
    )
    start.add_argument(
        "--approve-wave",
        type=int,
        action="append",
        default=[],
        metavar="N",
        help="open this wave only after `proa rollout continue`; can be repeated",
    )
    for flag, default, text in (
        ("--pass-at", _DEFAULT.pass_percent, "a wave passes when this share of it is healthy"),
        ("--stop-above", _DEFAULT.stop_percent, "stop when a larger share has failed"),
    ):
        text += f" (default: {default:g}%%)"
        start.add_argument(flag, type=options.percent, default=default, metavar="N%", help=text)
    for flag, seconds, text in (
        ("--healthy-for", _DEFAULT.healthy_seconds, "how long a machine must be healthy"),
        ("--silent-after", _DEFAULT.silent_seconds, "how late a machine may be after installing"),
        ("--replace-after", _DEFAULT.patience_seconds, "how long a wave waits for a reboot"),
    ):
        time = f"{seconds // 60}m" if seconds % 3600 else f"{seconds // 3600}h"
        text += f" (default: {time})"
        start.add_argument(flag, type=options.duration, default=time, metavar="TIME", help=text)
    start.add_argument(
        "--now", action="store_true", help="replace a running rollout instead of waiting for it"
    )
    start.add_argument(
        "--force", action="store_true", help="accept a release that was built for other channels"
    )


def run(args: argparse.Namespace) -> int:
    with target.connect(args, create=False, reading=not args.action) as server:
        if not args.action:
            _show_all(server.call(rollouts.list_rollouts, history=args.all), as_json=args.json)
            return 0
        if args.action == "start":
            new = server.call(
                rollouts.start_rollout,
                args.channel,
                args.version,
                _rules(args),
                now=args.now,
                force=args.force,
            )
        elif args.action == "stop":
            new = server.call(rollouts.stop_rollout, _channel(server, args))
        elif args.action == "continue":
            new = server.call(rollouts.continue_rollout, _channel(server, args), force=args.force)
        else:
            new = server.call(rollouts.take_back, _channel(server, args), args.to)
        server.changed(new, _text(new))
    for warning in new.warnings:
        progress.warn(f"warning: {printable(warning)}")
    if new.warnings and new.current:
        progress.warn(f"To stop this rollout, run `proa rollout stop {new.channel}`.")
    return 0


def _sizes(text: str) -> tuple[int, ...]:
    if not re.fullmatch(r"[0-9]{1,9}(, ?[0-9]{1,9})*", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a list of sizes; write it like 1,5,50")
    return tuple(map(int, text.split(",")))


def _rules(args: argparse.Namespace) -> Rules:
    second = timedelta(seconds=1)
    return Rules(
        pass_percent=args.pass_at,
        stop_percent=args.stop_above,
        healthy_seconds=args.healthy_for // second,
        silent_seconds=args.silent_after // second,
        patience_seconds=args.replace_after // second,
        sizes=args.waves,
        approvals=tuple(args.approve_wave),
        canaries=tuple(args.canary),
    )


def _channel(server: target.Target, args: argparse.Namespace) -> str:
    """Return the named channel, or the only one whose rollout is not over."""
    if args.channel:
        return str(args.channel)
    current = [rollout for rollout in server.call(rollouts.list_rollouts) if rollout.current]
    ongoing = [rollout for rollout in current if rollout.state not in _OVER]
    names = [rollout.channel for rollout in ongoing or current]
    if not names:
        hint = "To change what a channel offers, run `proa channel set CHANNEL VERSION`."
        raise UserError("there is no rollout", hint=hint, kind=ErrorKind.NOT_FOUND)
    if len(names) > 1:
        message = f"several channels have a rollout: {', '.join(sorted(names))}"
        raise UserError(
            message, hint=f"Name one: proa rollout {args.action} CHANNEL", kind=ErrorKind.USAGE
        )
    return names[0]


def _show_all(overviews: list[Overview], *, as_json: bool) -> None:
    if as_json:
        options.show_json(overviews)
    else:
        none = "There is no rollout. Start one with `proa rollout start CHANNEL VERSION`."
        print("\n\n".join(map(_text, overviews)) or none)


def _text(rollout: Overview) -> str:
    facts = []
    for problem in rollout.problems:
        who = _who(problem.example, problem.machines)
        facts.append((problem.stage.capitalize(), f"{who}: {problem.reason}"))
    facts += [("Variant", _variant(variant)) for variant in rollout.variants if variant.machines]
    if rollout.waits_for:
        facts.append(("Next", rollout.waits_for))
    if rollout.ends_at:
        facts.append(("Ends", options.estimate(rollout.ends_at)))
    facts += [("Note", note) for note in rollout.notes]

    sections = [options.wrapped(rollout.summary)]
    if rollout.waves:
        headings = ("WAVE", "MACHINES", "COMMITTED", "ON TRIAL", "FAILED", "SILENT", "STATE")
        sections.append(options.table(headings, [_row(wave, rollout) for wave in rollout.waves]))
    if facts:
        sections.append(options.facts(facts))
    return "\n\n".join(sections)


def _row(wave: Wave, rollout: Overview) -> tuple[str, ...]:
    numbers = (wave.number, wave.machines, wave.committed, wave.on_trial, wave.failed, wave.silent)
    state: str = wave.state
    if wave.state is WaveState.OPEN and rollout.state is RolloutState.DONE:
        state = "latecomers"
    elif wave.state is WaveState.OPEN and rollout.state is not RolloutState.RUNNING:
        state = rollout.state.replace("-", " ")
    elif wave.state is WaveState.WAITING and rollout.state in (
        RolloutState.TAKEN_BACK,
        RolloutState.REPLACED,
    ):
        state = "cancelled"
    return *(f"{number:,}" for number in numbers), state


def _variant(variant: VariantProgress) -> str:
    text = f"{variant.name}: committed on {variant.committed:,} of {count(variant.machines)}"
    if variant.failed:
        text += f", {variant.failed:,} failed"
    if variant.silent:
        text += f", {variant.silent:,} silent"
    return text


def _who(example: str, machines: int) -> str:
    return example if machines == 1 else f"{example} and {count(machines - 1, 'other')}"
