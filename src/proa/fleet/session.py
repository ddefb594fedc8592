"""Connect to a fleet's machines, and ask them for their state."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

from proa.fleet.directory import Fleet
from proa.ssh import machines
from proa.ssh.errors import TooOld, Unreachable
from proa.ssh.machines import Machine
from proa.wire.errors import UserError
from proa.wire.tasks import State


class Session:
    """The connections of one command, and the states that the machines have last reported."""

    def __init__(self, fleet: Fleet, stack: contextlib.ExitStack) -> None:
        self.fleet = fleet
        self.machines: dict[str, Machine] = {}
        self.states: dict[str, State] = {}
        self.unreachable: dict[str, str] = {}
        """Why a machine has no state."""
        self.isolated: dict[str, str] = {}
        """Why a machine does not reach others in the private network, after its name."""
        self._stack = stack

    def connect(self, name: str, *, anew: bool = False) -> Machine:
        """Connect to a machine, and get its state. ``anew`` tests that a login still works."""
        machine = self._log_in(name, anew=anew)
        self.states[name] = self._state(machine)
        self.machines[name] = machine
        return machine

    def ask(self, names: Iterable[str]) -> None:
        """Get the states of machines, or note that they are unreachable."""
        connected = []
        for name in names:  # one after another, because ssh may ask questions
            with self._unless_unreachable(name):
                connected.append(self.machines.get(name) or self._log_in(name))
        with ThreadPoolExecutor(8) as pool:
            answers = [(machine, pool.submit(self._state, machine)) for machine in connected]
        for machine, answer in answers:
            with self._unless_unreachable(machine.name):
                self.states[machine.name] = answer.result()
                self.machines[machine.name] = machine

    @contextlib.contextmanager
    def _unless_unreachable(self, name: str) -> Iterator[None]:
        try:
            yield
        except Unreachable as error:
            self.states.pop(name, None)
            self.unreachable[name] = error.message

    def _log_in(self, name: str, *, anew: bool = False) -> Machine:
        connected = machines.connected([self.fleet.address(name)], anew=anew)
        (machine,) = self._stack.enter_context(connected)
        return machine

    def _state(self, machine: Machine) -> State:
        """Return a machine's state, and check that the fleet's file is right about it."""
        state = State()
        with contextlib.suppress(TooOld):  # each release of a fleet has tasks or can run them
            state = machine.state()
        if state.fleet_id != self.fleet.id:
            hint = f"install it again, or run `proa machines remove {machine.name}`"
            raise UserError(f"{machine.host} does not belong to this fleet", hint=hint)
        if state.generation > self.fleet.installed_server.generation:
            hint = "get the current proa-fleet.json, and run `proa login`"
            raise UserError("somebody has replaced the fleet's first machine", hint=hint)
        return state


@contextlib.contextmanager
def opened(fleet: Fleet) -> Iterator[Session]:
    """Yield a session without connections, and close those that it gets."""
    with contextlib.ExitStack() as stack:
        yield Session(fleet, stack)


@contextlib.contextmanager
def first_machine(fleet: Fleet) -> Iterator[Machine]:
    """Yield a connection to the first machine."""
    with opened(fleet) as session:
        yield session.connect(fleet.first)
