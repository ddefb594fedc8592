"""Kernel arguments are tried, then committed or rolled back, whenever the power fails."""

import asyncio
import random
import subprocess

import pytest

from proa.machine.boot import Loaders, addon, grub
from proa.machine.commands import status
from proa.machine.reboot import gates, service
from proa.machine.system import cmdline, downloads
from proa.machine.update import KERNEL_ARGUMENTS, arguments, judging, settings
from proa.machine.update.arguments import Arguments
from proa.machine.update.rollback import rollback
from proa.machine.update.state import Store
from proa.wire import pe
from support.machine import Machine, PowerCut, make_release
from support.read_errors import unreadable
from support.staging import download, put

SECURE_BOOT = "sys/firmware/efi/efivars/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c"


@pytest.fixture(params=["uefi", "bios"])
def machine(request, in_memory, monkeypatch):
    monkeypatch.setattr(downloads, "download", download)
    return Machine(in_memory / "machine", request.param, make_release("1.0.0"))


def want(machine, *words):
    write(machine, f"{KERNEL_ARGUMENTS}/boot", "\n".join(words))


def write(machine, name, text):
    path = machine.system().path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def commit(machine, *words):
    want(machine, *words)
    machine.boot_until_stable()
    assert running(machine) == [*words]


def running(machine):
    return [word for word in machine.arguments if not word.startswith("proa.trial=")]


def pending(machine):
    return gates.find(machine.system(), settings.read(machine.system()))


def shown(machine):
    return status.as_text(status.gather(machine.system()))


def step(machine):
    """Let the reboot manager take a step, and return what it waits for."""
    wait = asyncio.run(service.Service(machine.system()).step())
    return wait and wait.reason


@pytest.mark.parametrize(
    "word",
    [
        *("usrhash=00", "a=usrhash=00", "proa.slot=b", "proa.esp=1", "proa.trial=1", "--", "-b"),
        *("panic=0", "systemd.unit=emergency.target", "single", "ds=nocloud", "rdinit=/bin/sh"),
        *('a="b"', "a='b'", "a=$b", "a\\", "a b", "a\nb", "a\n", "a=ä", ""),
    ],
)
def test_an_argument_that_is_reserved_or_needs_quotes_is_rejected(word):
    with pytest.raises(ValueError, match=r"Proa|would|one word"):
        cmdline.checked(word)


@pytest.mark.parametrize(
    ("lines", "committed", "blocker", "wanted", "warning"),
    [
        ("b a b panic_on_oops=1", (), "", ("b", "a", "panic_on_oops=1"), ""),
        ("a b -a -absent", (), "", ("b",), ""),
        ("", ("a",), "", (), ""),
        ("gpt", (), "", (), ""),
        ("a panic=0", (), "", ("a",), "'panic=0' would keep"),
        ("a -gpt", (), "", ("a",), "remove it from kernel.cmdline in the recipe"),
        ("a gpt", (), "no", (), "cannot add the kernel arguments a: no"),
        ("gpt", (), "no", (), ""),
        ("a" * 1025, ("b",), "", ("b",), "more than 1024 characters"),
    ],
)
def test_what_the_machine_adds_to_its_boot_image(lines, committed, blocker, wanted, warning):
    chosen, warnings = arguments.choose(lines.split(), committed, ["gpt"], blocker)
    assert chosen == wanted
    assert [warning in text for text in warnings] == [True] * bool(warning)


def test_a_line_keeps_a_word_that_another_line_has(machine):
    want(machine, "hugepagesz=1G hugepages=4", "hugepagesz=2M hugepages=4")
    wanted = Arguments(machine.system()).view().wanted
    assert wanted == ("hugepagesz=1G", "hugepages=4", "hugepagesz=2M", "hugepages=4")


def test_an_addon_is_a_pe_file_with_the_arguments(tmp_path):
    (tmp_path / "a.efi").write_bytes(addon.make(["a=1", "b" * 1100]))
    assert pe.read_text(tmp_path / "a.efi", ".cmdline") == f"a=1 {'b' * 1100}"


@pytest.mark.parametrize(("attempts", "saves"), [("3", 1), ("1", 1), ("0", 1), ("", 1), ("3", 0)])
def test_grub_uses_new_arguments_only_after_it_has_counted_a_try(tmp_path, attempts, saves):
    """Apart from ``set``, GRUB's language is that of a shell."""
    machine = Machine(tmp_path, "bios", make_release("1.0.0"))
    loader = grub.Grub(machine.system())
    loader.set_arguments("a", ["old"])
    loader.try_arguments("a", ["new;*"])
    for file in tmp_path.glob("boot/proa/a/*.cfg"):
        file.write_text(file.read_text().replace("set ", "").replace("($root)", "boot"))
    script = f"attempts={attempts}; save_env() {{ [ {saves} = 1 ] && echo $attempts; }}; "
    script += 'source boot/proa/a/cmdline.cfg; echo "${proa_cmdline#* }"'
    output = subprocess.check_output(["bash", "-c", script], cwd=tmp_path, text=True).split()
    is_tried = saves and attempts in ("3", "1")
    assert output == ([str(int(attempts) - 1), "new;*"] if is_tried else ["old"])


def test_a_machine_without_arguments_gets_no_files_for_them(machine):
    before = machine.esp()
    machine.boot_until_stable()
    assert machine.esp() == before
    assert "Arguments" not in shown(machine)


def test_the_reboot_manager_tries_arguments_with_a_real_reboot(machine):
    write(machine, "/etc/proa/update.conf", "REBOOT_STRATEGY=quiet\n")
    want(machine, "nosmt")
    assert "Arguments none; the change to nosmt is staged" in shown(machine)
    step(machine)
    assert (machine.restarting, machine.quietly) == (True, False)
    machine.on = False
    machine.boot()
    assert "the change to nosmt is on trial" in shown(machine)
    machine.check_health()
    assert "Arguments nosmt\n" in shown(machine)
    assert pending(machine) is None
    machine.power_cut()
    machine.boot_until_stable()
    assert machine.arguments == ["nosmt"]


def test_only_an_intended_reboot_tries_them(machine):
    want(machine, "nosmt")
    machine.power_cut()
    machine.boot_until_stable()
    assert machine.arguments == []
    assert machine.reboot_pending


@pytest.mark.parametrize(
    ("word", "reason"), [("dies", "in any of 3 boots"), ("unhealthy", "web.service failed")]
)
def test_a_mistake_rolls_back_and_is_tried_again_only_after_a_change(machine, word, reason):
    commit(machine, "nosmt")
    want(machine, word)
    machine.boot_until_stable()
    assert machine.arguments == ["nosmt"]
    assert f"nosmt; the change to {word} has failed: " in shown(machine)
    assert reason in shown(machine)
    boots = machine.boots
    machine.boot_until_stable()
    assert (machine.boots, pending(machine)) == (boots + 1, None)
    for words in (["nosmt"], [word]):
        want(machine, *words)
        Arguments(machine.system()).settle()
    assert pending(machine).arguments


def test_a_lost_network_card_rolls_back(machine):
    want(machine, "module_blacklist=igb")
    write(machine, "/run/systemd/netif/links/2", "ADMIN_STATE=configured\nOPER_STATE=routable\n")
    machine.boot_until_stable()
    assert "has failed: no network" in shown(machine)


def test_the_deadline_ends_a_trial_whose_health_check_does_not_start(machine):
    want(machine, "nosmt")
    machine.boot()
    assert judging.at_deadline(machine.system(), lambda line: None).reboot
    machine.boot_until_stable()
    assert machine.arguments == []


def test_arguments_with_which_the_state_cannot_be_read_are_rolled_back(machine):
    want(machine, "nosmt")
    for _ in range(3):
        machine.boot()
        with unreadable(Store(machine.system()).path):
            assert machine.check_health().reboot
    machine.boot_until_stable()
    assert machine.arguments == []


def test_a_boot_loader_that_ignores_the_trial_causes_no_loop(machine):
    want(machine, "nosmt")
    for _ in range(3):
        assert pending(machine)
        machine.shut_down()
        Loaders(machine.system()).commit_arguments("a", ())
        machine.boot_until_stable()
    assert pending(machine) is None
    assert "did not start in 3 reboots" in shown(machine)


def test_committed_arguments_stay_with_every_version_until_they_are_removed(machine):
    commit(machine, "nosmt")
    for version, change in (
        ("2.0.0", lambda: put(machine, make_release("2.0.0"))),
        ("1.0.0", lambda: rollback(machine.system())),
        ("1.0.0", lambda: put(machine, make_release("3.0.0", "dies"))),
    ):
        change()
        machine.boot_until_stable()
        assert (machine.running.version, machine.arguments) == (version, ["nosmt"])
        assert pending(machine) is None
    commit(machine)
    assert "Arguments" not in shown(machine)


@pytest.mark.parametrize("quietly", [False, True])
def test_a_staged_version_is_tried_first_and_not_blamed(machine, quietly):
    put(machine, make_release("2.0.0"))
    want(machine, "dies")
    if quietly:
        machine.switch()
        machine.check_health()
        assert pending(machine).arguments
    machine.boot_until_stable()
    assert (machine.running.version, pending(machine).arguments) == ("2.0.0", True)
    machine.boot_until_stable()
    assert (machine.running.version, pending(machine)) == ("2.0.0", None)
    assert not Store(machine.system()).load().failed


def test_an_update_waits_for_the_verdict_on_arguments(machine):
    want(machine, "nosmt")
    machine.boot()
    put(machine, make_release("2.0.0"))
    assert step(machine) == "new kernel arguments are on trial"
    machine.check_health()
    machine.boot_until_stable()
    assert (machine.running.version, machine.arguments) == ("2.0.0", ["nosmt"])


def test_the_owner_can_roll_back_a_version_while_arguments_are_on_trial(machine):
    put(machine, make_release("2.0.0"))
    machine.boot_until_stable()
    want(machine, "nosmt")
    machine.boot()
    rollback(machine.system())
    machine.check_health()
    machine.boot_until_stable()
    assert (machine.running.version, machine.arguments) == ("1.0.0", [])


def test_arguments_return_after_an_update_by_a_release_that_does_not_know_them(machine):
    commit(machine, "nosmt")
    put(machine, make_release("2.0.0"))
    machine.shut_down()
    script = machine.root / "boot/proa/b/cmdline.cfg"
    script.write_text(script.read_text().splitlines(keepends=True)[0])
    machine.boot_until_stable()
    assert bool(pending(machine)) == (machine.firmware == "bios")
    machine.boot_until_stable()
    assert running(machine) == ["nosmt"]


@pytest.mark.parametrize(
    ("path", "advice"), [(SECURE_BOOT, "in the recipe"), ("run/proa/memory", "runs in memory")]
)
def test_a_machine_that_cannot_have_arguments_says_where_they_belong(tmp_path, path, advice):
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    want(machine, "nosmt")
    write(machine, path, "\0\0\0\0\1")
    lines = []
    judging.at_boot(machine.system(), lines.append)
    assert advice in shown(machine)
    assert advice in lines[-1]
    assert pending(machine) is None


@pytest.mark.slow
@pytest.mark.parametrize("word", ["new", "dies", "unhealthy"])
@pytest.mark.parametrize("moment", ["before the reboot", "after the reboot"])
def test_after_a_power_cut_at_any_step_the_trial_still_ends(machine, in_memory, word, moment):
    commit(machine, "old")
    want(machine, word)
    act = machine.shut_down
    if moment == "after the reboot":
        machine.boot()
        act = machine.check_health
    restore = machine.save(in_memory / "kept")
    act()
    steps, expected = machine.files.steps, ("new" if word == "new" else "old",)
    assert steps > 5
    for cut_at in range(1, steps + 1):
        restore()
        machine.files.cut_at, dice = cut_at, random.Random(cut_at)
        with pytest.raises(PowerCut):
            act()
        machine.power_cut(lambda dice=dice: dice.random() < 0.5)
        machine.boot_until_stable()
        assert running(machine) in (["old"], [*expected])
        if pending(machine):
            machine.boot_until_stable()
        assert (running(machine), pending(machine)) == ([*expected], None), cut_at
        loaders = Loaders(machine.system())
        assert (loaders.arguments("a"), loaders.arguments("b")) == (expected, expected)
        assert loaders.argument_tries() is None


def test_the_reboot_waits_for_the_commands_of_the_first_boot(machine, monkeypatch):
    want(machine, "nosmt")
    monkeypatch.setattr(service, "_system_state", lambda system: "starting")
    assert step(machine).startswith("the boot has not finished")
    assert not machine.restarting


def test_the_reboot_waits_for_its_window(machine):
    want(machine, "nosmt")
    write(machine, "/etc/proa/update.conf", "REBOOT_WINDOWS='2099-01-01 +1m'\n")
    assert step(machine).startswith("its reboot window opens")
    assert Loaders(machine.system()).argument_tries() is None
