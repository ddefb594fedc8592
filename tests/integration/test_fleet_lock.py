"""The reboot service of an enrolled machine gets and returns its lock, and strangers do not."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from proa.server import context, run
from proa.server.accounts import tokens
from proa.server.accounts.tokens import Scope
from proa.server.updates import channels
from support import released, server

# This runs with the code and the simulated disks of the machine's commit.
MACHINE = """
import asyncio, json, sys
from pathlib import Path
import httpx
checkout, root, url, token = sys.argv[1:]
sys.path.append(f"{checkout}/tests")
from proa.machine.reboot import gates, manager, service
from proa.machine.system.machine import running
from proa.machine.update import ENROL_TOKEN, settings
from proa.machine.update.server import Server
from proa.machine.update.state import Candidate, Check, Store
from proa.wire import manifest
from support.machine import Machine, make_release

machine = Machine(Path(root), "uefi", make_release("1.0.0"))
system = machine.system()
conf = f"SERVER={url}/v1/update/\\nGROUP=alpha\\nREBOOT_STRATEGY=fleet-lock\\nFLEET_LOCK={url}\\n"
for path, text in (("/etc/proa/update.conf", conf), (ENROL_TOKEN, token)):
    system.path(path).parent.mkdir(parents=True, exist_ok=True)
    system.path(path).write_text(text)
Server(system, settings.read(system), running(system)).check(Store(system))
seen = {"trust": Store(system).load().trust}

def stranger(action):
    client = {"id": system.text("/etc/machine-id"), "group": "alpha"}
    request = {"json": {"client_params": client}, "headers": {"fleet-lock-protocol": "true"}}
    return httpx.post(f"{url}/v1/{action}", **request).status_code

def steps_until(is_done):
    for count in range(1, 6):
        asyncio.run(service.Service(machine.system()).step())
        if is_done():
            return count

def has_returned_the_lock():
    return not system.path(manager.PERMISSION).exists()

class Rebooting(BaseException):
    pass

def reboot(*_, **__):
    raise Rebooting

def steps_until_it_reboots():
    for count in range(1, 6):
        try:
            asyncio.run(service.Service(machine.system()).step())
        except Rebooting:
            return count

# In 0.2.0, the function that starts a reboot is named `now`.
setattr(manager, "begin" if hasattr(manager, "begin") else "now", reboot)
seen["a stranger takes it"] = stranger("pre-reboot")
manager.request(system, settings.read(system), "alice")
seen["steps to a requested reboot"] = steps_until_it_reboots()
seen["a stranger frees it"] = stranger("steady-state")
machine.shut_down()
machine.boot()
seen["steps to return it"] = steps_until(has_returned_the_lock)

image = make_release("1.1.0").content[manifest.UKI]
Path(root, "boot/proa/staged-b.efi").write_bytes(image)
candidate = Candidate("1.1.0", "b", "1.0.0", machine.now, armed=True)
Store(system).update(candidate=candidate, check=Check(machine.now, 0, "staged"))
seen["steps to an update"] = steps_until_it_reboots()
seen["a stranger frees it before the update"] = stranger("steady-state")
gates.write(system, gates.REQUEST, {"cancelled": True})
seen["steps to cancel it"] = steps_until(has_returned_the_lock)
print(json.dumps(seen))
"""


@pytest.mark.slow
@pytest.mark.parametrize(("commit", "steps"), [("4f5d4ec", 2), ("", 1)], ids=["0.2.0", "today"])
def test_only_the_machine_takes_and_frees_its_lock(tmp_path: Path, small_repository, commit, steps):
    checkout = released.sources(commit) if commit else released.CHECKOUT
    settings = run.ServerSettings(small_repository, tmp_path / "server.db", port=0)
    (tmp_path / "root").mkdir()
    with server.running(settings) as url:
        with context.opened(settings.database, settings.repository) as fleet:
            channels.set_channel(fleet, "alpha", "1.1.0")
            token = tokens.create_token(fleet, "new", Scope.ENROL).token
        output = released.python(checkout, "-c", MACHINE, checkout, tmp_path / "root", url, token)
    assert json.loads(output.splitlines()[-1]) == {
        "trust": "signed",
        "a stranger takes it": 409,
        "steps to a requested reboot": steps,
        "a stranger frees it": 409,
        "steps to return it": 1,
        "steps to an update": 1,
        "a stranger frees it before the update": 409,
        "steps to cancel it": steps,
    }
