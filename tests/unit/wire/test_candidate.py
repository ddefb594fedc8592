"""Check the description of a release that waits for a signature."""

from dataclasses import replace

import pytest

from proa.wire import candidate
from proa.wire.candidate import Candidate, CandidateFile, PayloadDetails
from proa.wire.manifest import MANIFEST, PAYLOAD_FILES

FILE = CandidateFile("", "boot.tar", 9, "0" * 64, "0" * 40)
FILES = tuple(replace(FILE, name=name) for name in (MANIFEST, *PAYLOAD_FILES))
VALID = Candidate("1.1.0", "stable", FILES)
FULL = PayloadDetails(1, "0" * 64, "zstd", "", "", 0)


@pytest.mark.parametrize(
    "changes",
    [
        {"version": "../1.1.0"},
        {"channel": "a\nb"},
        {"notes": "x" * (candidate.MAX_NOTES + 1)},
        {"files": FILES[1:]},
        {"files": FILES * 2},
        *(
            {"files": (*FILES, replace(FILE, **change))}
            for change in (
                {"sha256": "../index.json"},
                {"extension": ".."},
                {"extension": "incomplete"},
                {"size": -1},
                {"size": candidate.MAX_BYTES},
                {"name": "full.payload"},
                {"payload": FULL},
                {"name": "full.payload", "payload": replace(FULL, origin="x")},
            )
        ),
    ],
)
def test_an_invalid_candidate_is_rejected(changes):
    candidate.check(VALID)
    with pytest.raises(ValueError, match=r"\w"):
        candidate.check(replace(VALID, **changes))


def test_the_fingerprint_covers_what_is_signed():
    assert replace(VALID, files=FILES[::-1], notes="x").fingerprint == VALID.fingerprint
    assert replace(VALID, files=(*FILES, FILE)).fingerprint != VALID.fingerprint
    assert replace(VALID, channel="beta").fingerprint != VALID.fingerprint
