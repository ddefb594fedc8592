"""Stage, boot, commit and roll back: in every case, an undamaged version boots.

The machine consists of files. Models of both boot loaders start it, and check that everything they
boot is complete (``support/machine.py``).
"""

from __future__ import annotations

import errno
import random
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import ANY

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from proa.machine.boot import Loaders
from proa.machine.commands import status
from proa.machine.system import downloads
from proa.machine.system.errors import Code, MachineError
from proa.machine.update import judging, trial
from proa.machine.update.rollback import rollback
from proa.machine.update.state import Store
from support import effort
from support.machine import Firmware, Machine, Nature, PowerCut, make_release
from support.read_errors import unreadable
from support.staging import download, put

FIRMWARES: tuple[Firmware, ...] = ("uefi", "bios")
NATURES: tuple[Nature, ...] = ("good", "good", "unhealthy", "dies")


@pytest.fixture(autouse=True)
def _no_network(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "download", download)


@pytest.fixture
def tmp_path(in_memory):
    """These tests make and remove some 100,000 small files."""
    return in_memory


def _memory() -> str | None:
    return "/dev/shm" if Path("/dev/shm").is_dir() else None


def put_and_shut_down(machine, release):
    put(machine, release)
    machine.shut_down()


@pytest.mark.parametrize("firmware", FIRMWARES)
@pytest.mark.parametrize("version", ["1.0.0", "3.0.0"])
@pytest.mark.parametrize("cancelled_reboot", [False, True])
def test_a_reboot_starts_a_staged_version_but_a_power_cut_does_not(
    tmp_path, firmware, version, cancelled_reboot
):
    machine = Machine(tmp_path, firmware, make_release("2.0.0"))
    put(machine, make_release(version))
    if cancelled_reboot:
        machine.shut_down()
        trial.Trial(machine.system()).disarm()
    for _ in range(2):
        machine.power_cut()
        machine.boot_until_stable()
        assert machine.running.version == "2.0.0"
        assert status.gather(machine.system()).staged.version == version
    machine.boot_until_stable()
    assert machine.running.version == version


@pytest.mark.parametrize("crash", [False, True])
def test_what_breaks_long_after_a_quiet_update_does_not_undo_it(tmp_path, crash):
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    put(machine, make_release("1.1.0"))
    machine.switch()
    machine.check_health()
    machine.failed_units = "backup.service loaded failed failed Backup\n"
    if crash:
        machine.power_cut()
    machine.boot_until_stable()
    assert machine.running.version == "1.1.0"


def test_without_a_record_every_failed_unit_counts(tmp_path):
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    machine.failed_units = "backup.service loaded failed failed Backup\n"
    put_and_shut_down(machine, make_release("1.1.0"))
    Store(machine.system()).update(before="")
    machine.boot_until_stable()
    assert "1.1.0" in Store(machine.system()).load().failed


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_a_healthy_version_is_committed_and_the_old_one_kept(
    tmp_path: Path, firmware: Firmware
) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0"))
    machine.boot_until_stable()
    assert (machine.running.version, machine.slot) == ("1.1.0", "b")
    entries = Loaders(machine.system()).entries()
    assert {s: e.left for s, e in entries.items()} == {"a": None, "b": None}
    state = Store(machine.system()).load()
    assert state.candidate is None
    assert [(e.type, e.result, e.previous_version) for e in state.events] == [(3, 2, "1.0.0")]
    machine.boot_until_stable()
    assert machine.running.version == "1.1.0"


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_an_unhealthy_version_has_three_tries_and_the_reason_is_reported(
    tmp_path: Path, firmware: Firmware
) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0", "unhealthy"))
    before = machine.boots
    machine.boot_until_stable()
    assert machine.boots - before == 4
    assert machine.running.version == "1.0.0"
    state = Store(machine.system()).load()
    assert "web.service failed (in all 3 boots)" in state.failed["1.1.0"].reason
    event = state.events[-1]
    assert (event.type, event.result, event.errorcode) == (3, 0, 44)
    assert event.error_version == "1.1.0"
    assert event.reason == state.failed["1.1.0"].reason


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_a_version_that_cannot_boot_has_its_own_reason(tmp_path: Path, firmware: Firmware) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0", "dies"))
    machine.boot_until_stable()
    assert machine.running.version == "1.0.0"
    reason = Store(machine.system()).load().failed["1.1.0"].reason
    assert reason == "the health check did not finish in any of 3 boots"


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_a_version_that_failed_with_uefi_is_not_booted_with_bios_and_vice_versa(
    tmp_path: Path, firmware: Firmware
) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0", "dies"))
    machine.boot_until_stable()
    machine.firmware = "bios" if firmware == "uefi" else "uefi"
    before = machine.boots
    assert machine.boot().version == "1.0.0"
    assert machine.boots == before + 1


@pytest.mark.parametrize("firmware", FIRMWARES)
@pytest.mark.parametrize("nature", ["good", "unhealthy", "dies"])
def test_an_older_version_is_on_trial_like_any_other(
    tmp_path: Path, firmware: Firmware, nature: Nature
) -> None:
    machine = Machine(tmp_path, firmware, make_release("2.0.0"))
    put(machine, make_release("1.0.0", nature))
    machine.boot_until_stable()
    machine.boot_until_stable()
    assert machine.running.version == ("1.0.0" if nature == "good" else "2.0.0")


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_rollback_works_in_both_directions(tmp_path: Path, firmware: Firmware) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    system = machine.system()
    with pytest.raises(MachineError) as nothing:
        rollback(system)
    assert nothing.value.code == Code.NOTHING_TO_GO_BACK_TO
    put(machine, make_release("1.1.0"))
    machine.boot_until_stable()
    assert rollback(system) == "1.0.0"
    assert "1.1.0" in Store(system).load().held
    machine.boot_until_stable()
    assert machine.running.version == "1.0.0"
    machine.boot_until_stable()
    assert machine.running.version == "1.0.0"
    assert rollback(system) == "1.1.0"
    assert list(Store(system).load().held) == ["1.0.0"]
    machine.boot_until_stable()
    assert machine.running.version == "1.1.0"


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_rollback_to_a_failed_version_needs_force(tmp_path: Path, firmware: Firmware) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0", "unhealthy"))
    machine.boot_until_stable()
    with pytest.raises(MachineError) as refused:
        rollback(machine.system())
    assert refused.value.code == Code.FAILED_BEFORE
    assert rollback(machine.system(), force=True) == "1.1.0"
    assert machine.boot().version == "1.1.0"
    machine.check_health()
    machine.boot_until_stable()
    assert machine.running.version == "1.0.0"


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_a_reboot_before_the_health_check_costs_no_try_three_times(
    tmp_path: Path, firmware: Firmware
) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0"))
    versions = []
    for _ in range(7):
        versions.append(machine.boot().version)
        judging.at_shutdown(machine.system(), lambda line: None)
    assert versions == ["1.1.0"] * 6 + ["1.0.0"]


def test_a_committed_machine_shuts_down_without_its_boot_partition(tmp_path: Path) -> None:
    machine = _prepared(tmp_path, "uefi")
    shutil.rmtree(machine.system().esp)
    verdict = judging.at_shutdown(machine.system(), lambda line: None)
    assert verdict.phase is trial.Phase.COMMITTED


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_a_reboot_after_a_failed_health_check_costs_a_try(
    tmp_path: Path, firmware: Firmware
) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0", "unhealthy"))
    versions = []
    for _ in range(4):
        versions.append(machine.boot().version)
        machine.check_health()
        judging.at_shutdown(machine.system(), lambda line: None)
    assert versions == ["1.1.0"] * 3 + ["1.0.0"]


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_a_health_check_that_takes_too_long_has_failed(tmp_path: Path, firmware: Firmware) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0"))
    for _ in range(3):
        assert machine.boot().version == "1.1.0"
        assert judging.at_deadline(machine.system(), lambda line: None).reboot
    machine.boot_until_stable()
    assert machine.running.version == "1.0.0"
    reason = Store(machine.system()).load().failed["1.1.0"].reason
    assert "the health check did not finish within" in reason
    assert not judging.at_deadline(machine.system(), lambda line: None).reboot


@pytest.mark.parametrize("firmware", FIRMWARES)
@pytest.mark.parametrize("nature", ["good", "unhealthy"])
def test_a_full_disk_prevents_neither_commit_nor_rollback(
    tmp_path: Path, firmware: Firmware, nature: Nature
) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0", nature))
    machine.boot()
    state, remember = Store(machine.system()).path, machine.files.rename

    def full(source: Path, target: Path) -> None:
        if target == state:
            raise OSError(errno.ENOSPC, "No space left on device")
        remember(source, target)

    machine.files.rename = full  # type: ignore[method-assign]
    verdict = machine.check_health()
    assert verdict.phase.value == ("committed" if nature == "good" else "on trial")
    assert verdict.reboot == (nature == "unhealthy")
    machine.boot_until_stable()
    assert machine.running.version == ("1.1.0" if nature == "good" else "1.0.0")


@pytest.mark.parametrize(
    ("firmware", "path"),
    [
        ("uefi", "/var/lib/proa/update/state.json"),
        ("bios", "/var/lib/proa/update/state.json"),
        ("uefi", "/boot/EFI/Linux"),
        ("bios", "/boot/grub/grubenv"),
    ],
)
@pytest.mark.parametrize("check", [judging.at_boot, judging.at_deadline])
def test_a_version_that_cannot_read_its_records_is_rolled_back(tmp_path, firmware, path, check):
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0"))
    store = Store(machine.system())
    for _ in range(3):
        assert machine.boot().version == "1.1.0"
        with unreadable(machine.system().path(path)):
            result = check(machine.system(), lambda line: None)
        assert result.reboot
        assert "Input/output error" in result.reasons[0]
        machine.power_cut()
    machine.boot_until_stable()
    assert machine.running.version == "1.0.0"
    assert list(store.load().failed) == ["1.1.0"]


def test_a_trial_ends_although_the_settings_cannot_be_read(tmp_path):
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    put(machine, make_release("1.1.0", "unhealthy"))
    machine.boot()
    with unreadable(machine.system().path("/etc/proa/update.conf")):
        assert machine.check_health().reboot


def test_a_read_error_does_not_reboot_a_committed_version(tmp_path):
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    put(machine, make_release("1.1.0"))
    machine.boot_until_stable()
    with unreadable(Store(machine.system()).path), pytest.raises(OSError, match="Input/output"):
        machine.check_health()
    machine.boot_until_stable()
    assert machine.running.version == "1.1.0"


# --- Quiet updates ------------------------------------------------------------------------------


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_the_first_real_boot_after_a_quiet_update_is_a_trial_too(
    tmp_path: Path, firmware: Firmware
) -> None:
    machine = Machine(tmp_path / "machine", firmware, make_release("1.0.0"))
    new = make_release("1.1.0")
    put(machine, new)
    machine.switch()
    assert trial.Trial(machine.system()).phase is trial.Phase.ON_TRIAL
    assert machine.check_health().phase is trial.Phase.COMMITTED
    shown = status.as_text(status.gather(machine.system())).splitlines()
    assert shown[0] == "Running   1.1.0 in slot b, committed"
    assert "Kernel    started by 1.0.0" in shown
    state = Store(machine.system()).load()
    assert [(e.type, e.result, e.previous_version) for e in state.events] == [(3, 2, "1.0.0")]
    restore = machine.save(tmp_path / "kept")
    machine.boot_until_stable()
    assert machine.running.version == "1.1.0"
    assert Store(machine.system()).load() == replace(state, candidate=None, health=ANY)
    assert Loaders(machine.system()).entries()["b"].left is None

    restore()
    machine.releases[new.root_hash] = replace(new, nature="dies")
    machine.boot_until_stable()
    assert machine.running.version == "1.0.0"
    assert "1.1.0" in Store(machine.system()).load().failed


@pytest.mark.parametrize("firmware", FIRMWARES)
@pytest.mark.parametrize("kernel", ["", "the same"])
def test_a_version_that_fails_after_a_quiet_update_is_not_tried_again(
    tmp_path: Path, firmware: Firmware, kernel: str
) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0", kernel=kernel))
    put(machine, make_release("1.1.0", "unhealthy", kernel=kernel))
    machine.switch()
    assert machine.check_health().reboot
    assert machine.quietly == bool(kernel)
    before = machine.boots
    machine.boot()
    assert (machine.running.version, machine.boots) == ("1.0.0", before + 1)
    machine.check_health()
    reason = Store(machine.system()).load().failed["1.1.0"].reason
    assert reason == "unit web.service failed (after a quiet update)"
    machine.boot_until_stable()
    assert machine.running.version == "1.0.0"


# --- Power cuts ---------------------------------------------------------------------------------


def _prepared(root: Path, firmware: Firmware) -> Machine:
    """A machine at 2.0.0 in slot b with 1.0.0, committed, in slot a."""
    machine = Machine(root, firmware, make_release("1.0.0"))
    put(machine, make_release("2.0.0"))
    machine.boot_until_stable()
    machine.files.settle()
    return machine


@pytest.mark.parametrize("fate", ["lost", "kept"])
@pytest.mark.parametrize("firmware", FIRMWARES)
def test_a_failed_version_is_recorded_despite_a_power_cut(
    tmp_path: Path, firmware: Firmware, fate: str
) -> None:
    """A version is recorded before it can boot, so that it is not installed again."""
    machine = _prepared(tmp_path / "machine", firmware)
    restore = machine.save(tmp_path / "kept")
    put_and_shut_down(machine, make_release("3.0.0", "dies"))
    tried = 0
    for cut_at in effort.sample(range(1, machine.files.steps + 1)):
        restore()
        boots, machine.files.cut_at = machine.boots, cut_at
        with pytest.raises(PowerCut):
            put_and_shut_down(machine, make_release("3.0.0", "dies"))
        machine.power_cut(_fate(fate, cut_at))
        machine.boot_until_stable()
        assert machine.running.version == "2.0.0"
        if machine.boots > boots + 1:
            tried += 1
            assert "3.0.0" in Store(machine.system()).load().failed, cut_at
    assert tried or fate == "lost"


def _fate(name: str, seed: int) -> Callable[[], bool]:
    """Decide for each unflushed change whether it reached the disk."""
    dice = random.Random(seed)
    fates = {"lost": lambda: False, "kept": lambda: True, "some": lambda: dice.random() < 0.5}
    return fates[name]


ACTS: dict[str, tuple[Callable[[Machine], object], str]] = {
    "update": (lambda m: put_and_shut_down(m, make_release("3.0.0")), "3.0.0"),
    "downgrade": (lambda m: put_and_shut_down(m, make_release("1.5.0")), "1.5.0"),
    "rollback": (lambda m: rollback(m.system()), "1.0.0"),
}


@pytest.mark.parametrize("firmware", FIRMWARES)
@pytest.mark.parametrize("act", ACTS)
def test_after_a_power_cut_at_any_step_the_old_or_the_new_version_boots(
    tmp_path: Path, firmware: Firmware, act: str
) -> None:
    do, new = ACTS[act]
    machine = _prepared(tmp_path / "machine", firmware)
    restore = machine.save(tmp_path / "kept")
    do(machine)
    steps = machine.files.steps
    assert steps > 5
    outcomes = set()
    cuts = effort.sample(range(1, steps + 1))
    for following, cut_at in enumerate(reversed(cuts)):
        for fate in ("lost", "some" if following % 2 else "kept"):
            restore()
            machine.files.cut_at = cut_at
            with pytest.raises(PowerCut):
                do(machine)
            machine.power_cut(_fate(fate, cut_at))
            machine.boot_until_stable()
            assert machine.running.version in ("2.0.0", new)
            assert not Store(machine.system()).load().failed
            outcomes.add(machine.running.version)
            # The update can be repeated.
            if machine.running.version == "2.0.0" and act != "rollback":
                do(machine)
                machine.boot_until_stable()
                assert machine.running.version == new
    assert outcomes == {"2.0.0", new}


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_the_next_update_is_possible_after_a_power_cut_while_a_staged_version_is_replaced(
    tmp_path: Path, firmware: Firmware
) -> None:
    """The running slot was demoted for the staged version, which is older."""
    machine = _prepared(tmp_path / "machine", firmware)
    put_and_shut_down(machine, make_release("1.5.0"))
    machine.files.settle()
    restore = machine.save(tmp_path / "kept")
    for cut_at in range(1, 12):
        restore()
        machine.files.cut_at = cut_at
        with pytest.raises(PowerCut):
            put(machine, make_release("3.0.0"))
        machine.power_cut(lambda: True)
        machine.boot_until_stable()
        assert not trial.Trial(machine.system()).phase.uncommitted, cut_at


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_a_power_cut_during_a_rollback_does_not_commit_the_trial(
    tmp_path: Path, firmware: Firmware
) -> None:
    """Found by `TestLife`: the record of the trial was gone before the loader was armed."""
    outcomes = set()
    for cut_at in range(1, 40):
        for fate in ("lost", "kept", "some"):
            machine = Machine(tmp_path / f"{cut_at}{fate}", firmware, make_release("1.0.0"))
            put(machine, make_release("1.1.0", "unhealthy"))
            assert machine.boot().version == "1.1.0"
            machine.files.settle()
            machine.files.cut_at = cut_at
            try:
                rollback(machine.system())
            except PowerCut:
                machine.power_cut(_fate(fate, cut_at))
                outcomes.add(machine.boot().version)
                machine.check_health()
                machine.boot_until_stable()
                assert machine.running.version == "1.0.0"
                state = Store(machine.system()).load()
                assert "1.1.0" in {**state.failed, **state.held}
                continue
            assert cut_at > 3
            assert outcomes == {"1.0.0", "1.1.0"}
            return
    raise AssertionError("never ended")


@pytest.mark.parametrize("firmware", FIRMWARES)
@pytest.mark.parametrize("checked", [False, True])
def test_a_rollback_ends_the_trial(tmp_path: Path, firmware: Firmware, checked: bool) -> None:
    machine = Machine(tmp_path, firmware, make_release("1.0.0"))
    put(machine, make_release("1.1.0"))
    assert machine.boot().version == "1.1.0"
    assert rollback(machine.system()) == "1.0.0"
    if checked:
        assert not machine.check_health().reboot
        assert not judging.at_deadline(machine.system(), lambda line: None).reboot
    judging.at_shutdown(machine.system(), lambda line: None)
    machine.boot_until_stable()
    assert machine.running.version == "1.0.0"
    state = Store(machine.system()).load()
    assert "rolled back by the owner" in state.held["1.1.0"].reason
    assert not state.failed
    # The owner can return to it. It is on trial again.
    assert rollback(machine.system()) == "1.1.0"
    machine.boot_until_stable()
    assert machine.running.version == "1.1.0"
    assert Store(machine.system()).load().candidate is None


def test_status_asks_for_a_reboot_after_a_rollback_from_a_trial(tmp_path: Path) -> None:
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    put(machine, make_release("1.1.0"))
    machine.boot()
    rollback(machine.system())
    running, *_ = status.as_text(status.gather(machine.system())).splitlines()
    assert running.startswith("Running   1.1.0 in slot b, ")
    assert running.endswith("run `reboot`")


@pytest.mark.parametrize("firmware", FIRMWARES)
def test_a_power_cut_during_the_commit_is_harmless(tmp_path: Path, firmware: Firmware) -> None:
    for cut_at in range(1, 40):
        root = tmp_path / str(cut_at)
        machine = Machine(root, firmware, make_release("1.0.0"))
        put(machine, make_release("1.1.0"))
        machine.boot()
        machine.files.cut_at = cut_at
        try:
            machine.check_health()
        except PowerCut:
            machine.power_cut()
            machine.boot_until_stable()
            assert machine.running.version == "1.1.0"
        else:
            assert cut_at > 5
            return
    raise AssertionError("never ended")


class Life(RuleBasedStateMachine):
    """Any actions in any order. The models of the boot loaders check everything that boots."""

    def __init__(self) -> None:
        super().__init__()
        self.root = Path(tempfile.mkdtemp(prefix="proa-life-", dir=_memory()))
        self.patch = pytest.MonkeyPatch()
        self.patch.setattr(downloads, "download", download)
        self.count = 0
        self.good: set[str] = set()

    def teardown(self) -> None:
        self.machine.files.settle()
        self.patch.undo()
        shutil.rmtree(self.root)

    @initialize(firmware=st.sampled_from(FIRMWARES))
    def install(self, firmware: Firmware) -> None:
        self.machine = Machine(self.root / "machine", firmware, make_release("5.0.0"))
        self.good = {"5.0.0"}

    def _do(self, act: Callable[[], object], cut_at: int, seed: int) -> None:
        files, dice = self.machine.files, random.Random(seed)
        files.steps, files.cut_at = 0, cut_at
        try:
            act()
        except PowerCut:
            self.machine.power_cut(lambda: dice.random() < 0.5)
            self.machine.boot()
        except MachineError as error:
            assert error.code in (Code.NOTHING_TO_GO_BACK_TO, Code.FAILED_BEFORE, Code.BUSY)
        files.cut_at = 0

    @rule(
        nature=st.sampled_from(NATURES),
        major=st.integers(1, 9),
        cut_at=st.integers(0, 90),
        seed=st.integers(0, 99),
    )
    def update(self, nature: Nature, major: int, cut_at: int, seed: int) -> None:
        system = self.machine.system()
        if trial.Trial(system).phase.uncommitted:
            return  # `plan` refuses
        self.count += 1
        release = make_release(f"{major}.0.{self.count}", nature)
        if nature == "good":
            self.good.add(release.version)
        self._do(lambda: put(self.machine, release), cut_at, seed)

    @rule(cut_at=st.integers(0, 20), seed=st.integers(0, 99), force=st.booleans())
    def go_back(self, cut_at: int, seed: int, force: bool) -> None:
        self._do(lambda: rollback(self.machine.system(), force=force), cut_at, seed)

    @rule()
    def restart(self) -> None:
        judging.at_shutdown(self.machine.system(), lambda line: None)
        self.machine.boot()

    @rule()
    def update_quietly(self) -> None:
        if trial.Trial(self.machine.system()).phase is trial.Phase.STAGED:
            self.machine.switch()

    @rule()
    def lose_power(self) -> None:
        self.machine.power_cut()
        self.machine.boot()

    @rule(cut_at=st.integers(0, 25), seed=st.integers(0, 99))
    def judge(self, cut_at: int, seed: int) -> None:
        self._do(lambda: self.machine.check_health(), cut_at, seed)
        if self.machine.restarting:
            self.machine.boot()

    @rule()
    @precondition(lambda self: hasattr(self, "machine"))
    def finish(self) -> None:
        self.machine.boot_until_stable()
        assert self.machine.running.version in self.good

    @invariant()
    def the_running_slot_is_complete(self) -> None:
        if hasattr(self, "machine"):
            usr, verity = self.machine.slot_bytes(self.machine.slot)
            content = self.machine.running.content
            assert usr.startswith(content["usr.erofs"])
            assert verity.startswith(content["usr.verity"])


TestLife = Life.TestCase
TestLife.settings = settings(
    max_examples=effort.cases(25),
    stateful_step_count=20,
    # Failing examples are short anyway, and shrinking them takes minutes.
    phases=[Phase.explicit, Phase.reuse, Phase.generate],
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
