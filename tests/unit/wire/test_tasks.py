"""The records that a workstation and a machine exchange."""

import dataclasses
import hashlib
import json

import pytest

from proa.wire import tasks
from proa.wire.errors import UserError
from proa.wire.tasks import AppState, Directory, ServerState, State

# The fields of each version. Add a line; a machine with a lower version then gets the new code.
FIELDS = {1: "8d176e903541", 2: "3a7ff2dc210a", 3: "df6cbaa76470", 4: "76e4a874beb4"}


def test_the_version_grows_with_each_change_of_the_records():
    records = filter(dataclasses.is_dataclass, vars(tasks).values())
    names = [
        f"{kind.__name__}.{field.name}" for kind in records for field in dataclasses.fields(kind)
    ]
    names += [kind.__name__ for kind in tasks.Task.__subclasses__()]
    digest = hashlib.sha256(repr(sorted(names)).encode()).hexdigest()[:12]
    advice = f'raise tasks.VERSION, and add it to FIELDS in this file with "{digest}"'
    assert FIELDS.get(tasks.VERSION) == digest, advice


def test_a_state_survives_the_wire_and_the_fields_of_a_later_release():
    server = ServerState(marks={Directory.RECIPE: "a"})
    state = State(apps={"shop": AppState(revision=2)}, server=server)
    document = json.loads(json.dumps(dataclasses.asdict(state))) | {"later": 1}
    document["server"]["marks"]["/var/lib/later"] = "b"
    assert tasks.decode(State, document) == state


@pytest.mark.parametrize(
    "line",
    [
        b"",
        b"[]",
        b'{"task": "Unknown", "size": 0, "values": {}}',
        b'{"task": "ResizeCluster", "size": 0, "values": {}}',
        b'{"task": "ResizeCluster", "size": 0, "values": {"size": "3"}}',
        b'{"task": "ReplaceDirectory", "size": 0, "values": {"directory": "/", "replaces": ""}}',
    ],
)
def test_a_task_that_cannot_be_read_is_rejected(line):
    with pytest.raises(UserError, match="cannot read the task"):
        tasks.load(line)
