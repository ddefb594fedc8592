import pytest

from proa.lab.services.simulated_machine import Behaviour, Machine
from proa.server.updates import machines


@pytest.fixture
def join(update_server):
    """Return a function that adds simulated machines to channel alpha, which has 1.0.0."""
    server = update_server
    server.point("alpha", "1.0.0")

    def add(number, approve=True, **behaviour):
        how = Behaviour(**{"group": "alpha", "install_seconds": 300, **behaviour})
        first = len(server.simulated)
        new = [Machine(how, first + n, due=server.seconds) for n in range(number)]
        server.simulated += new
        server.run(1, step=1)
        if approve:
            machines.approve_all(server.context)
        return new

    return add
