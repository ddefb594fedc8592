"""Create or reuse RAID arrays. At later boots, mdadm's rules for udev assemble them."""

from __future__ import annotations

from collections.abc import Sequence

from proa.machine.cloudconfig.apply import blocks
from proa.machine.cloudconfig.apply.devices import MIB, Device, Devices
from proa.machine.cloudconfig.changes import Array
from proa.machine.cloudconfig.machine import root_ids
from proa.machine.system import files
from proa.machine.system.files import FileProblem

_CONF = "/etc/mdadm/mdadm.conf.d/{}.conf"
_DEGRADED_SECONDS = 45
"""mdadm-last-resort@.timer starts an array without its missing devices after 30 seconds."""


def wait(devices: Devices, array: Array) -> None:
    """Wait for an array of an earlier boot."""
    if not devices.exists(array.path):
        devices.wait(array.path, _DEGRADED_SECONDS)


def set_up(devices: Devices, array: Array, first_time: bool) -> str:
    """Create the array, unless its devices have it already. Return what was done."""
    devices.aliases |= dict.fromkeys(array.aliases, array.path)
    if not first_time and devices.exists(array.path):
        return f"kept the array {array.name} as it is; change it with mdadm"
    member_devices = []
    missing = []
    for path in array.devices:
        try:
            member_devices.append(devices.get(path))
        except FileProblem as problem:  # an existing array may do without it
            missing.append(problem)
    for device in member_devices:
        devices.claim(device)
    if members := [device for device in member_devices if _is_member(devices, array, device)]:
        _reuse(devices, array, members)
        return f"reused the array {array.name}"
    if missing:
        raise missing[0]
    _check(devices, array, member_devices, first_time)
    if devices.checking:
        least = min(device.size for device in member_devices)
        at_most = least if array.level == "raid1" else least * len(member_devices)
        devices.expect(Device(array.path, at_most - MIB, {}))
    else:
        _create(devices, array, member_devices)
    return f"created the array {array.name}"


def _is_member(devices: Devices, array: Array, device: Device) -> bool:
    name = device.tags.get("LABEL", "").rpartition(":")[2]  # after the name of a host
    if (device.tags.get("TYPE"), name) != ("linux_raid_member", array.name):
        return False
    if device.block is None:
        return True
    _, output = devices.machine.ask(("mdadm", "--examine", "--export", str(device.block.path)), b"")
    return f"MD_LEVEL={array.level}" in output.split()


def _holders(devices: Devices, members: Sequence[Device]) -> set[str]:
    """Return the kernel's names of the arrays that have these devices."""
    existing = (device.block for device in members if device.block)
    return {array.name for block in existing for array in blocks.arrays_on(devices.machine, block)}


def _reject_other(devices: Devices, array: Array, members: Sequence[Device]) -> None:
    if devices.exists(array.path):
        running = blocks.find(devices.machine, array.path)
        going = devices.repartitioned & blocks.below(devices.machine, running.name)
        if running.name not in _holders(devices, members) and not going:
            raise FileProblem(f"other devices already have the array {array.path}")


def _check(devices: Devices, array: Array, members: Sequence[Device], first_time: bool) -> None:
    _reject_other(devices, array, members)
    for device in members:
        allowed = first_time and (array.overwrite or device.path in devices.expendable)
        if not device.is_empty and (not allowed or devices.is_own(device)):
            key = "overwrite (wipe_table in Ignition)"
            raise devices.occupied(device, key, first_time)
    for device in members:
        devices.free(device)


def _reuse(devices: Devices, array: Array, members: Sequence[Device]) -> None:
    if len({member.tags.get("UUID") for member in members}) > 1:
        raise FileProblem("its devices belong to different arrays with this name")
    _reject_other(devices, array, members)
    if not all(member.block for member in members):  # its content shows with the new partitions
        devices.expect(Device(array.path, sum(member.size for member in members), {}))
        return
    # Even a check starts it, to see what is on it.
    if not devices.exists(array.path):  # it is incomplete, or has the name of another host
        for name in _holders(devices, members):
            holder = blocks.find(devices.machine, f"/dev/{name}")
            blocks.reject_if_used(devices.machine, holder)
            devices.run("mdadm", "--stop", str(holder.path))
        paths = (devices.node(member.path) for member in members)
        devices.run("mdadm", "--assemble", array.path, "--run", *paths)
        devices.wait(array.path)
    if not devices.checking:
        _register(devices, array, members[0].path)


def _create(devices: Devices, array: Array, members: Sequence[Device]) -> None:
    for device in members:
        devices.erase(device)
    options = [f"--level={array.level}", f"--raid-devices={len(members) - array.spares}"]
    options += [f"--spare-devices={array.spares}"] if array.spares else []
    bitmap_options = ("--bitmap=", "--bitmap ", "-b", "--consistency-policy", "-k")
    has_chosen = any(f"{option} ".startswith(bitmap_options) for option in array.options)
    if array.level != "raid0" and not has_chosen:
        options.append("--bitmap=internal")  # after a power cut, only recent writes are compared
    paths = (devices.node(device.path) for device in members)
    # With "any", the array keeps its name when the hostname changes.
    create = ("mdadm", "--create", array.path, "--run", "--homehost=any")
    devices.run(*create, *options, *array.options, *paths)
    devices.wait(array.path)
    devices.erase(devices.get(array.path))  # old data can show through
    _register(devices, array, members[0].path)


def _register(devices: Devices, array: Array, member: str) -> None:
    """Let udev assemble the array under its name, whichever host has created it."""
    line = f"ARRAY {array.path} UUID={devices.get(member).tags.get('UUID', '')}\n"
    files.write(devices.machine.root, _CONF.format(array.name), line.encode(), 0o644, *root_ids())
    devices.adopt(member)
