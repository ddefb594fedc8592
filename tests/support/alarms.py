"""The owner of a small fleet, who compares each message with what has really happened.

Around each event, the server has its default settings, and time passes by the minute. In between,
machines check at the longest interval, which makes a year affordable.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from proa.lab.services.simulated_machine import Phase
from proa.machine.apps import incidents
from proa.machine.apps.incidents import Incident, Kind
from proa.server.model import RolloutState
from proa.server.monitoring import status
from proa.server.updates.pace import Load
from proa.wire.findings import State
from support.chat import Chat
from support.small_fleet import DISK, GB, KILLED, RESTARTED, AppHost, Copy, SmallFleet
from support.world import DAY, HOUR, MINUTE, WEEK
from support.year import INTERVAL

BOUND = 10 * MINUTE
_LONG_STEP = 50 * MINUTE
_PLACES = (("shop", "wiki"), ("shop", "forum"), ("api", "blog"))


class Fault(enum.Enum):
    """What goes wrong."""

    CRASH = enum.auto()
    HANG = enum.auto()
    KILL = enum.auto()
    FAILED_JOB = enum.auto()
    FULL_DISK = enum.auto()
    DEAD_FIRST_MACHINE = enum.auto()
    DEAD_MACHINE = enum.auto()
    GROWING_DISK = enum.auto()


SUDDEN_FAULTS = tuple(fault for fault in Fault if fault is not Fault.GROWING_DISK)


@dataclass(frozen=True)
class Message:
    """What the owner has received."""

    at: float
    subject: str
    text: str
    is_over: bool


@dataclass
class Truth:
    """Something that the owner must hear of: once when it begins, and once when it is over."""

    subject: str
    words: str
    begins: float
    ends: float = math.inf
    bound: float = BOUND

    @property
    def is_of_server(self) -> bool:
        return self.subject not in ("monitor", "peer")

    def explains(self, message: Message) -> bool:
        start = self.ends if message.is_over else self.begins
        is_same = message.subject == self.subject and self.words in message.text
        return is_same and start <= message.at <= start + self.bound


class Owner:
    """Causes faults and harmless events, and keeps the messages."""

    def __init__(self, world: SmallFleet, webhook: Chat) -> None:
        self.world = world
        self.suffered = Counter[Fault]()
        self._chance = world.random
        self._webhook = webhook
        self._messages: list[Message] = []
        self._truths: list[Truth] = []
        self._falsely_calm: list[float] = []
        self._next_faults: list[Fault] = []
        self._releases = 0
        for host, names in zip(world.add(len(_PLACES)), _PLACES, strict=True):
            host.copies = {name: Copy(name) for name in names}
        world.webhook = webhook.url
        world.tell = lambda *told: self._messages.append(Message(world.seconds, *told))
        world.restart()
        self._wait(7 * MINUTE)

    def live_a_week(self) -> None:
        """Begin with a rollout and harmless events, and then suffer some faults."""
        end = self.world.seconds + WEEK
        self._roll_out()
        for _ in range(3):
            self._do_no_harm(self._chance.choice(self.world.hosts))
            self._wait(self._chance.randrange(6, 12) * MINUTE)
        # For a day after a rollout, a death counts against its release.
        self._idle(1.2 * DAY)
        for _ in range(3):
            if not self._next_faults:
                self._next_faults = self._chance.sample(SUDDEN_FAULTS, len(SUDDEN_FAULTS))
            self.suffer(self._next_faults.pop())
            self._idle(self._chance.uniform(0.1, 1.5) * DAY)
        if self._releases % 13 == 4:
            self.suffer(Fault.GROWING_DISK)
        self._idle(end - self.world.seconds)

    # --- Harmless events ---

    def _roll_out(self) -> None:
        def is_done() -> bool:
            is_idle = all(host.phase is Phase.IDLE for host in self.world.hosts)
            return is_idle and self.world.running(version) == len(_PLACES)

        self._releases += 1
        version = f"1.{self._releases}.0"
        self.world.ship(version)
        self._wait(3 * HOUR, until=lambda: is_done() and self.world.state is RolloutState.DONE)
        assert is_done(), self.world.rollout

    def _do_no_harm(self, host: AppHost, copy: Copy | None = None) -> None:
        """Reboot a machine, deploy an application to it, or restart the server."""
        match self._chance.randrange(3):
            case 0:
                host.reboot(self._chance.uniform(20, 150))
            case 1:
                self._deploy(copy or self._chance.choice(list(host.copies.values())), 3 * MINUTE)
            case 2:
                self.world.restart()

    def _deploy(self, copy: Copy, seconds: float) -> None:
        copy.changing_until = self.world.seconds + seconds
        copy.revision += 1

    # --- Faults ---

    def suffer(self, fault: Fault) -> None:
        """Let a fault begin and end, half of the time while another application is deployed."""
        self.suffered[fault] += 1
        self._wait(self._chance.randrange(1, 6) * MINUTE)
        first, *others = self.world.hosts
        host = self._chance.choice(others if fault is Fault.DEAD_MACHINE else self.world.hosts)
        copy, other = self._chance.sample(list(host.copies.values()), 2)
        is_deploying = self._chance.random() < 0.5
        if is_deploying:
            self._deploy(other, 12 * MINUTE)
        match fault:
            case Fault.CRASH:
                self._crash(host, copy)
            case Fault.HANG:
                self._hang(host, copy)
            case Fault.KILL:
                copy.incidents.append(Incident(self.world.seconds, Kind.OUT_OF_MEMORY, "", KILLED))
                truth = self._begin(f"app-out-of-memory/{copy.name}", f"{host.name}: {KILLED}")
                self._outlast(truth)
            case Fault.FAILED_JOB:
                copy.failed_job = "the job mail exited with status 1"
                truth = self._begin(f"app-job-failed/{copy.name}", f"{host.name}: the job mail")
                self._endure(host, copy)
                copy.failed_job = ""
                self._end(truth)
            case Fault.FULL_DISK:
                self._fill_disk(host, other if is_deploying else None)
            case Fault.DEAD_MACHINE:
                truths = [self._begin("machines-missing/alpha", host.name)]
                truths += [self._down(host, name, "the machine does not") for name in host.copies]
                self._cut_power(host, truths)
            case Fault.DEAD_FIRST_MACHINE:
                self._cut_power(first, [self._begin("monitor", ""), self._begin("peer", "")])
            case Fault.GROWING_DISK:
                self._grow(host)

    def _crash(self, host: AppHost, copy: Copy) -> None:
        for _ in range(self._chance.choice((1, 2))):  # it may return as soon as it is over
            copy.state = State.BROKEN
            truth = self._down(host, copy.name, "web keeps restarting")
            self._endure(host, copy)
            copy.state = State.HEALTHY
            self._end(truth)

    def _hang(self, host: AppHost, copy: Copy) -> None:
        copy.state = State.UNHEALTHY
        outage = self._down(host, copy.name, "web does not pass its health check")
        self._wait(BOUND, until=lambda: copy.state is State.HEALTHY)
        outage.ends = self.world.seconds
        self._outlast(self._begin(f"app-hung/{copy.name}", f"{host.name}: {RESTARTED}"))

    def _fill_disk(self, host: AppHost, deployed: Copy | None) -> None:
        used, host.used = host.used, DISK
        truths = [self._begin(f"disk-space/{host.machine_id}", "the disk is full")]
        truths += [self._down(host, name, "the disk is full") for name in host.copies]
        for truth in truths:
            if deployed and truth.subject == f"app-down/{deployed.name}":
                truth.begins = deployed.changing_until  # until then, the deployment watches it
        self._wait(15 * MINUTE)
        host.used = used
        self._end(*truths)

    def _cut_power(self, host: AppHost, truths: list[Truth]) -> None:
        seconds = self._chance.randrange(13, 30) * MINUTE
        host.reboot(seconds)
        self._wait(seconds - MINUTE)
        for truth in truths:
            truth.ends = host.down_until
        self._wait(BOUND)

    def _grow(self, host: AppHost) -> None:
        """Let data grow until the disk would be full in a week, and then delete it."""
        used = host.used
        host.growth = self._chance.uniform(4, 5) * GB / DAY
        truth = self._begin(f"disk-space/{host.machine_id}", "fills by")
        truth.bound = (DISK - used) / host.growth - WEEK
        self._idle(truth.bound)
        host.used, host.growth = used, 0
        truth.ends = self.world.seconds
        self._idle(3 * DAY)  # the warning must not return

    def _endure(self, host: AppHost, copy: Copy) -> None:
        """Let a fault last, while something happens that makes its state unknown."""
        self._wait(4 * MINUTE)
        self._do_no_harm(host, copy)
        self._wait(8 * MINUTE)

    def _outlast(self, truth: Truth) -> None:
        truth.ends = truth.begins + incidents.CALM_SECONDS
        self._wait(incidents.CALM_SECONDS + 2 * MINUTE)

    def _down(self, host: AppHost, app: str, cause: str) -> Truth:
        return self._begin(f"app-down/{app}", f"{app} is down on {host.name}: {cause}")

    def _begin(self, subject: str, words: str) -> Truth:
        self._truths.append(Truth(subject, words, self.world.seconds))
        return self._truths[-1]

    def _end(self, *truths: Truth) -> None:
        def are_told() -> bool:
            return all(
                any(m.is_over and t.explains(m) for m in self._messages[-9:]) for t in truths
            )

        for truth in truths:
            truth.ends = self.world.seconds
        self._wait(BOUND, until=are_told)

    # --- Time, and the truth ---

    def _wait(
        self, seconds: float, until: Callable[[], bool] = lambda: False, step: float = MINUTE
    ) -> None:
        world = self.world
        end = world.seconds + seconds
        while world.seconds < end and not until():
            world.step(step)
            while self._webhook.documents:
                sent = self._webhook.documents.pop(0)
                is_over = sent["state"] == "resolved"
                self._messages.append(
                    Message(world.seconds, sent["problem"], sent["text"], is_over)
                )
            is_wrong = world.is_serving and self._is_known_to_be_wrong()
            if is_wrong and status.fleet_status(world.context).sentence == "Nothing is wrong.":
                self._falsely_calm.append(world.seconds)

    def _is_known_to_be_wrong(self) -> bool:
        return any(
            truth.explains(message)
            for truth in self._truths[-9:]
            if truth.is_of_server and self.world.seconds < truth.ends
            for message in self._messages[-9:]
        )

    def _idle(self, seconds: float) -> None:
        if seconds < 2 * HOUR:
            return
        self.world.restart(Load(interval=INTERVAL))
        self._wait(7 * MINUTE)  # each machine learns of that at its next check
        self._wait(seconds - 2 * _LONG_STEP, step=_LONG_STEP)
        self.world.restart(Load())
        self._wait(_LONG_STEP, step=_LONG_STEP)

    def mistakes(self) -> list[str]:
        """Return the missed and the false alarms. No truth may get a second message."""
        unexplained = list(self._messages)
        missed = []
        for truth in self._truths:
            for is_over in (False, True):
                own = [m for m in unexplained if m.is_over is is_over and truth.explains(m)]
                if own:
                    unexplained.remove(own[0])
                else:
                    missed.append(f"no message about the {'end' if is_over else 'start'}: {truth}")
        return [
            *missed,
            *(f"false alarm: {message}" for message in unexplained),
            *(f"nothing is wrong at {seconds}" for seconds in self._falsely_calm),
        ]

    def summary(self) -> str:
        """Return the faults, and the longest delay of each kind of message in minutes."""
        longest = Counter[str]()
        for truth in self._truths:
            for message in filter(truth.explains, self._messages if truth.bound == BOUND else ()):
                kind = truth.subject.partition("/")[0] + (" ended" if message.is_over else "")
                delay = message.at - (truth.ends if message.is_over else truth.begins)
                longest[kind] = max(longest[kind], round(delay / MINUTE))
        faults = {fault.name: number for fault, number in self.suffered.items()}
        counts = f"{self._releases} rollouts, {len(self._messages)} messages"
        return f"{counts}\nfaults: {faults}\nlongest delays: {dict(sorted(longest.items()))}"
