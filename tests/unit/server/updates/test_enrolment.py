"""Who may report for a machine."""

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from proa.factory.signing import keys, repository
from proa.server.accounts import tokens
from proa.server.accounts.tokens import Scope
from proa.server.cluster import admin
from proa.server.monitoring import why
from proa.server.repository.catalogue import CatalogueReader
from proa.server.store import clusters
from proa.server.updates import machines
from proa.server.updates.enrolment import Replayed
from proa.wire import omaha, report
from proa.wire.omaha import Event
from proa.wire.report import Signed
from support import releases
from support.fleet import START, app

FAILURE = (Event(3, 0, 44, error_version="1.1.0"),)
KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))


@pytest.fixture
def server(update_server):
    update_server.point("alpha", "1.1.0")
    return update_server


def enrol(server, token, name="m1", **changes):
    proof = report.token_proof(token, name, f"key of {name}")
    return server.ask(app(name, **changes), server.signature(name, token=proof)).trust


def new_token(server, scope=Scope.ENROL, **limits):
    return tokens.create_token(server.context, f"for-{scope}", scope, **limits).token


def test_a_token_enrols_as_many_machines_as_it_allows(server):
    token = new_token(server, uses=2)
    trust = [enrol(server, token, name) for name in ("a", "a", "b", "c")]
    assert trust == ["signed", "signed", "signed", "pending"]


def test_other_tokens_and_proofs_enrol_nobody(server):
    token = new_token(server, valid_seconds=60)
    overheard = report.token_proof(token, "m2", "key of m2")
    assert server.ask(app(), server.signature("m1", token=overheard)).trust == "pending"
    assert server.ask(app("m2"), Signed("other key", 1, overheard)).trust == "pending"
    assert enrol(server, token[:-1]) == enrol(server, new_token(server, Scope.ADMIN)) == "pending"
    server.seconds += 60
    assert enrol(server, token) == "pending"


def test_a_machine_enrols_only_after_its_trial(server):
    """It may roll back to a release that cannot sign, and that one's verdict must count."""
    server.ask(app())
    machines.approve_all(server.context)
    assert enrol(server, new_token(server), waits_for=omaha.ON_TRIAL) == "unsigned"
    server.ask(app(events=FAILURE))
    assert server.stored("m1").status == "rolled-back"


@pytest.mark.parametrize(("expelled", "trust"), [(False, "signed"), (True, "pending")])
def test_a_machine_of_a_cluster_enrols_with_its_key(server, expelled, trust):
    key = ec.generate_private_key(ec.SECP256R1())
    form = serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    public = key.public_key().public_bytes(*form).decode()
    admin.create_cluster(server.context, "c", url="http://u")
    with server.store.write() as db:
        row = ("c", "web", "m1", "10.0.0.1", public, True, 1, "", "", expelled)
        clusters.save_machine(db, clusters.ClusterMachine(*row))
    proof = key.sign(report.claim("m1", "key of m1"), ec.ECDSA(hashes.SHA256())).hex()
    assert server.ask(app(), Signed("other key", 1, cluster=proof)).trust == "pending"
    assert server.ask(app(), server.signature("m1", cluster=proof)).trust == trust


def test_an_approval_covers_only_the_key_that_was_known(server):
    server.ask(app())
    assert machines.approve_all(server.context).approved == 1
    assert server.ask(app(), server.signature("m1")).trust == "unsigned"
    assert machines.approve_all(server.context).approved == 1
    assert server.ask(app(), server.signature("m1")).trust == "signed"


def test_nobody_can_report_for_an_enrolled_machine(server):
    token = new_token(server)
    enrol(server, token)
    before = server.listed()
    thief = Signed("thief", 99, report.token_proof(token, "m1", "thief"))
    for signed in (None, thief):
        answer = server.ask(app(machine_alias="stolen", events=FAILURE), signed)
        assert answer.update_check.version == "1.1.0", "the machine may have lost its key"
    assert server.listed() == before
    assert "proa machines revoke m1" in why.explain(server.context, "m1").notes[0]
    machines.revoke_machines(server.context, ["m1"])
    assert server.ask(app(), thief).trust == "signed"


def test_replayed_and_overtaken_requests_are_rejected(server):
    enrol(server, new_token(server))
    late, latest = server.signature("m1"), server.signature("m1")
    server.ask(app(), latest)
    for signed in (late, latest):
        with pytest.raises(Replayed) as caught:
            server.ask(app(events=FAILURE), signed)
        assert caught.value.last == latest.number
    assert server.stored("m1").status == "offered"


@given(st.binary(), st.integers(0, 10**18 - 2))
def test_a_signature_covers_the_body_and_the_number(body, number):
    header = report.sign(KEY, number, body)
    assert report.verify(header, body) == Signed(report.public_key(KEY), number)
    renumbered = header.replace(f"number={number};", f"number={number + 1};")
    for forged in ((header, body + b" "), (renumbered, body), (header[1:], body)):
        with pytest.raises(report.ForgedError):
            report.verify(*forged)


@pytest.fixture
def old_release(server, tmp_path):
    """Let 1.0.0 be a release of a Proa that had no enrolment, and 1.0.1 one of 0.2.0."""
    keys.init(tmp_path / "keys", START)
    old = {"trusted root": "0" * 64}
    for name, inputs in (("1.0.0", old), ("1.0.1", old | {"update server": "disabled"})):
        release = releases.edit(releases.make_release(tmp_path / name, name), inputs=inputs)
        repository.publish(release, tmp_path / "repository", tmp_path / "keys", START)
    server.reader = CatalogueReader(tmp_path / "repository")


@pytest.mark.usefixtures("old_release")
def test_a_machine_loses_trust_only_if_it_goes_back_to_a_release_that_cannot_sign(server):
    token = new_token(server)
    cases = {
        "old": ("1.0.0", "1.0.0", "unsigned"),
        "not-announced": ("", "1.0.0", "signed"),
        "not-yet": ("1.0.0", "1.1.0", "signed"),
        "able-to-sign": ("1.0.1", "1.0.1", "signed"),
        "not-published": ("0.9.0", "0.9.0", "signed"),
    }
    for name, (staged, claimed, trust) in cases.items():
        enrol(server, token, name, version="1.1.0", next_version=staged)
        server.ask(app(name, claimed))
        assert server.stored(name).trust == trust, name


@pytest.mark.usefixtures("old_release")
def test_only_its_own_key_enrols_a_machine_that_has_gone_back(server):
    token = new_token(server)
    enrol(server, token, version="1.1.0", next_version="1.0.0")
    server.ask(app())
    thief = Signed("thief", 99, report.token_proof(token, "m1", "thief"))
    assert server.ask(app(), thief).trust == "unsigned"
    assert machines.approve_all(server.context).approved == 0
    with pytest.raises(Replayed):
        server.ask(app(version="1.1.0"), Signed("key of m1", 1))
    assert server.ask(app(version="1.1.0"), server.signature("m1")).trust == "signed"


def test_a_revoked_machine_is_approved_only_by_its_name(server):
    enrol(server, new_token(server))
    machines.revoke_machines(server.context, ["m1"])
    server.ask(app(), server.signature("m1"))
    assert machines.approve_all(server.context).approved == 0
    assert machines.approve_all(server.context, "alpha").approved == 0
    assert machines.approve_machines(server.context, ["m1"])[0].trust == "signed"


def test_a_staged_update_lets_nobody_else_report(server):
    enrol(server, new_token(server), next_version="1.1.0")
    server.ask(app(version="1.1.0"))
    assert (server.stored("m1").trust, server.stored("m1").version) == ("signed", "1.0.0")
