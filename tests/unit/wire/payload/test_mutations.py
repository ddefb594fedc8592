"""Machines reject damaged payloads without unexpected errors; see ``fuzz.mutations``.

``PROA_MUTATIONS`` is the number of cases. The default takes a few seconds.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from fuzz import mutations
from support import effort, payload_samples
from support.payload_samples import Payload

CASES = int(os.environ.get("PROA_MUTATIONS", effort.cases(3000)))


@pytest.fixture(scope="module")
def samples(tmp_path_factory: pytest.TempPathFactory) -> tuple[Payload, Payload]:
    directory = tmp_path_factory.mktemp("releases")
    return (
        payload_samples.make(directory, delta=True),
        payload_samples.make(directory, delta=False),
    )


def test_a_complete_payload_gives_the_release(
    samples: tuple[Payload, Payload], tmp_path: Path
) -> None:
    for sample in samples:
        payload = sample.head + b"".join(sample.blobs)
        assert mutations.receive(sample, payload, tmp_path, fake_size=False) == sample.outputs
        for entry, blob in zip(sample.parsed.usr.groups, sample.blobs, strict=False):
            repacked = mutations.open_blob(blob).packed()
            result = mutations.run_blob(repacked, entry.length, mutations.open_resources(sample))
            assert result == "some output"


def test_a_delta_is_smaller_than_a_full_payload(samples: tuple[Payload, Payload]) -> None:
    delta, full = (sum(map(len, sample.blobs)) for sample in samples)
    assert delta * 10 < full


def test_damaged_payloads_are_rejected(samples: tuple[Payload, Payload], tmp_path: Path) -> None:
    results = mutations.run(*samples, tmp_path, range(CASES))
    assert sum(results.values()) == CASES
    # Wrong output and crashes raise exceptions in mutations.run().
    assert results["download rejected: Unusable"] > CASES // 5
    assert results["download correct output"] < CASES // 20


def test_the_memory_limit_works() -> None:
    with mutations.limited_memory(), pytest.raises(MemoryError):
        bytearray(2 * mutations.ROOM)
