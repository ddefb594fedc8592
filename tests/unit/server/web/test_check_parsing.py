"""Each check of a batch gets its own result, however many threads verify the signatures."""

import random

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from proa.server.web import check_parsing
from proa.server.web.check_parsing import ReceivedCheck
from proa.wire import omaha, report
from support.fleet import app

KEY = Ed25519PrivateKey.generate()


def received(kind: str, number: int) -> ReceivedCheck:
    body = omaha.dump_request(omaha.Request((app(f"m{number}"),)))
    if kind == "invalid":
        body = body[:-20]
    header = None if kind == "unsigned" else report.sign(KEY, number, body)
    if kind == "forged":
        body += b" "
    return ReceivedCheck(body, header, "http://u", "192.0.2.1")


@pytest.mark.parametrize("size", [1, 15, 33, 101])
def test_a_forged_or_invalid_check_does_not_affect_the_others(size, monkeypatch):
    monkeypatch.setattr(check_parsing, "_THREADS", 4)
    kinds = random.choices(["signed", "unsigned", "forged", "invalid"], k=size)
    results = check_parsing.parse([received(kind, number) for number, kind in enumerate(kinds)])
    for number, (kind, result) in enumerate(zip(kinds, results, strict=True)):
        if kind == "forged":
            assert isinstance(result, report.ForgedError)
        elif kind == "invalid":
            assert isinstance(result, omaha.OmahaError)
        else:
            assert result.request.apps[0].machine_id == f"m{number}"
            expected = report.Signed(report.public_key(KEY), number) if kind == "signed" else None
            assert result.signed == expected
