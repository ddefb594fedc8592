"""An ESP becomes equal to another one, and boots after every step on the way."""

from __future__ import annotations

import os

from hypothesis import given
from hypothesis import strategies as st

from proa.machine.disks import esp
from proa.machine.system.disk import Files

GRUB = ("cmdline.cfg", "initrd", "vmlinuz")


@st.composite
def listings(draw):
    """Return an ESP whose files contain the version that they belong to."""
    files = {"EFI/BOOT/BOOTX64.EFI": "loader", "grub/grubenv": draw(st.sampled_from("xy"))}
    for slot in draw(st.sampled_from(["a", "b", "ab"])):
        version = f"{slot}{draw(st.integers(1, 2))}"
        files[f"EFI/Linux/proa-{slot}{draw(st.sampled_from(['', '+3', '+0-3']))}.efi"] = version
        files |= {f"proa/{slot}/{name}": f"{version} {name}" for name in GRUB}
    return files


def after_each_step(wanted, present):
    present = dict(present)
    for step in esp.steps(wanted, present):
        content = present.pop(step.old) if step.old else wanted[step.new]
        if step.new:
            present[step.new] = content
        yield present


@given(listings(), listings() | st.just({}))
def test_the_copy_ends_equal_and_is_never_mixed(wanted, start):
    present = start
    for present in after_each_step(wanted, start):
        kernels = [slot for slot in "ab" if f"proa/{slot}/vmlinuz" in present]
        for slot in kernels:
            assert len({present[f"proa/{slot}/{name}"].split()[0] for name in GRUB}) == 1
        if "EFI/BOOT/BOOTX64.EFI" in present:
            assert any(name.startswith("EFI/Linux/") for name in present)
        if start and all(f"proa/{slot}/vmlinuz" in wanted for slot in "ab"):
            assert kernels
    assert present == wanted
    assert esp.steps(wanted, present) == []


def test_a_counted_try_is_a_rename():
    steps = esp.steps({"EFI/Linux/proa-b+2-1.efi": 1}, {"EFI/Linux/proa-b+3.efi": 1})
    assert steps == [esp.Step("EFI/Linux/proa-b+3.efi", "EFI/Linux/proa-b+2-1.efi")]


def test_a_slot_can_be_left_out_and_large_files_are_copied_once(tmp_path):
    source, target = tmp_path / "source", tmp_path / "target"
    target.mkdir()
    a = {"EFI/Linux/proa-a.efi", "proa/a/vmlinuz", "EFI/systemd/systemd-bootx64.efi"}
    b = {"EFI/Linux/proa-b+3.efi", "proa/staged-b.efi", "proa/b/vmlinuz"}
    for name in (*a, *b, "proa/incoming.efi.part", "loader/random-seed"):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes(os.urandom(100_000))
        os.utime(source / name, (2, 2))

    def files():
        return {str(path.relative_to(target)) for path in target.rglob("*") if path.is_file()}

    assert esp.copy(Files(), source, target, without="b")
    assert files() == a
    assert esp.copy(Files(), source, target)
    assert files() == a | b
    assert all((target / name).read_bytes() == (source / name).read_bytes() for name in files())
    assert not esp.copy(Files(), source, target)


def test_a_slot_keeps_its_kernel_while_it_gets_kernel_arguments():
    present = {"proa/a/vmlinuz": 1, "proa/a/cmdline.cfg": 1}
    wanted = {**present, "proa/a/cmdline.cfg": 2, "proa/a/trial.cfg": 1}
    assert not any(step.old for step in esp.steps(wanted, present))
