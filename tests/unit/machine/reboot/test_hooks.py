"""What pre-reboot.d has done, post-reboot.d undoes, whether the reboot happens or not."""

import asyncio

import pytest

from proa.machine.reboot import manager, quiet, service
from proa.machine.system.machine import Completed
from proa.machine.update.settings import Config
from proa.machine.update.state import Candidate, Check, Store
from proa.wire import manifest
from support.machine import Machine, make_release


class WithHooks(Machine):
    """``calls`` has the name of each program that has run, and its PROA_REBOOT."""

    def __init__(self, root):
        self.calls = []
        self.failing = set()
        super().__init__(root, "uefi", make_release("1.0.0"))
        (root / "var/lib/proa").mkdir(parents=True, exist_ok=True)
        for path in ("usr/lib/proa/pre-reboot.d/drain", "etc/proa/post-reboot.d/undo"):
            (root / path).parent.mkdir(parents=True)
            (root / path).write_text("#!/bin/sh\n")
            (root / path).chmod(0o755)

    def run(self, command, timeout):
        if "-reboot.d/" not in command[-1]:
            return super().run(command, timeout)
        name = command[-1].rpartition("/")[2]
        variable = next(word for word in command if "PROA_REBOOT=" in word)
        self.calls.append(f"{name} {variable.rpartition('=')[2]}")
        return Completed(int(name in self.failing), "not now")

    def stage(self):
        image = make_release("1.1.0").content[manifest.UKI]
        (self.root / "boot/proa/staged-b.efi").write_bytes(image)
        candidate = Candidate("1.1.0", "b", "1.0.0", self.now, armed=True)
        Store(self.system()).update(candidate=candidate, check=Check(self.now, 0, "staged"))

    def step(self, running=None):
        wait = asyncio.run((running or service.Service(self.system())).step())
        return wait.reason if wait else ""


@pytest.fixture
def machine(tmp_path, monkeypatch):
    def stop(*_):
        raise SystemExit

    machine = WithHooks(tmp_path)
    # The service does not outlive a reboot that has begun.
    monkeypatch.setattr(machine, "_sleep", stop)
    return machine


def test_post_reboot_runs_after_the_reboot_until_it_succeeds(machine):
    manager.request(machine.system(), Config(), "anna")
    with pytest.raises(SystemExit):
        machine.step()
    machine.shut_down()
    machine.boot()
    machine.failing = {"undo"}
    assert machine.step() == "/etc/proa/post-reboot.d/undo: not now"
    machine.failing = set()
    assert machine.step() == machine.step() == ""
    assert machine.calls == ["drain full", "undo full", "undo full"]


def test_post_reboot_also_runs_if_the_reboot_does_not_happen(machine):
    machine.failing = {"drain"}
    manager.request(machine.system(), Config(), "anna")
    assert machine.step() == "/usr/lib/proa/pre-reboot.d/drain: not now"
    assert machine.calls == ["drain full", "undo none"]


@pytest.mark.parametrize("can_prepare", [True, False])
def test_a_quiet_update_becomes_a_reboot_only_after_a_drain(machine, monkeypatch, can_prepare):
    monkeypatch.setattr(quiet, "blocker", lambda _: "")
    monkeypatch.setattr(manager, "prepare_quiet_update", lambda _: can_prepare)
    machine.stage()
    running = service.Service(machine.system())
    if not can_prepare:
        machine.step(running)
        assert not machine.restarting
    with pytest.raises(SystemExit):
        machine.step(running)
    assert machine.quietly == can_prepare
    assert machine.calls == (["drain quiet"] if can_prepare else ["drain quiet", "drain full"])


def test_a_new_kernel_is_prepared_as_a_reboot_at_once(machine):
    machine.stage()
    with pytest.raises(SystemExit):
        machine.step()
    assert machine.calls == ["drain full"]
