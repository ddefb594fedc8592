"""Which disks are copies."""

import pytest

from proa.machine.identity import decide
from proa.machine.identity.evidence import Evidence, Record

OLD = Evidence("i-1", "web-1", "board-1", ("a", "b"))
CLONE = Evidence("i-2", "web-2", "board-2", ("c",))
REPAIRED = Evidence("i-1", "web-1", "board-2", ("c",))
RESTORED = Evidence("i-2", "web-1", "board-2", ("c",))

CASES = {
    "renamed": (Evidence("i-1", "shop", "board-1", ("a", "b")), "same"),
    "no metadata and no driver yet": (Evidence("", "web-1", "board-1"), "same"),
    "one card replaced": (Evidence("i-1", "web-1", "board-1", ("b", "c")), "same"),
    "edited and renamed in Proxmox": (Evidence("i-2", "shop", "board-1", ("a",)), "same"),
    "edited, without a UUID": (Evidence("i-2", "web-1", "", ("a",)), "same"),
    "new mainboard": (REPAIRED, "unclear"),
    "UUID copied, too": (Evidence("", "web-1", "board-1", ("c",)), "unclear"),
    "unknown hardware": (Evidence("i-2", "web-1"), "unclear"),
    "clone": (CLONE, "copy"),
    "clone with a fixed hostname": (RESTORED, "copy"),
    "clone with QEMU's default address": (Evidence("i-2", "web-2", "", ("a",)), "copy"),
}


@pytest.mark.parametrize(("new", "finding"), CASES.values(), ids=CASES)
def test_signs_alone_never_make_a_member_a_copy(new, finding):
    assert decide.at_boot(OLD, new, member=False) == finding
    assert decide.at_boot(OLD, new, member=True) == finding.replace("copy", "unclear")


@pytest.mark.parametrize(
    ("new", "address", "answers", "action"),
    [
        (REPAIRED, "same", False, "continue"),
        (CLONE, "same", False, "continue"),
        (REPAIRED, "other", False, "hold"),
        (RESTORED, "other", False, "hold"),
        (CLONE, "unknown", False, "hold"),
        (CLONE, "other", False, "renew"),
        (REPAIRED, "other", True, "renew"),
        (REPAIRED, "same", True, "renew"),
    ],
)
def test_the_network_decides_for_a_member(new, address, answers, action):
    facts = {"member": True, "original_answers": answers, "address": address}
    assert decide.on_network(Record(OLD), new, **facts) == action
    worked = Record(OLD, continued=True)
    assert decide.on_network(worked, new, **facts) == action.replace("renew", "hold")


@pytest.mark.parametrize(("answers", "action"), [(False, "continue"), (True, "renew")])
def test_other_machines_are_never_held(answers, action):
    facts = {"member": False, "original_answers": answers, "address": "other"}
    assert decide.on_network(Record(OLD), REPAIRED, **facts) == action
