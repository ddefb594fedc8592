"""Faults while a payload is applied, and how the updater handles them.

None of these faults is fatal: the updater uses another mirror or payload, or the next run continues
the download. In the end, the other slot contains exactly what was signed, and the running slot is
unchanged.
"""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from proa.machine.system import http
from proa.machine.system.disk import Files
from proa.machine.system.errors import Code, MachineError
from proa.machine.update import plan
from proa.wire import manifest
from proa.wire.payload import format as form
from support import payload_machine
from support.machine import FragileFiles, Machine, make_release
from support.payload_machine import (
    CHUNK,
    ENCODER,
    Network,
    Pair,
    RepositoryPayload,
    also_at,
    only,
    serve,
    stage_release,
)
from support.payload_releases import ADDED


@pytest.fixture
def machine(tmp_path: Path, pair: Pair) -> Iterator[Machine]:
    """A machine that runs the old release. The running slot must not change."""
    machine = payload_machine.make_machine(tmp_path / "machine", pair)
    running, image = machine.slot_bytes("a"), machine.esp()["EFI/Linux/proa-a.efi"]
    machine.files.written.clear()
    yield machine
    assert not {path.name for path in machine.files.written} & {"vda3", "vda4"}
    assert machine.slot_bytes("a")[1] == running[1]
    assert machine.esp().get("EFI/Linux/proa-a.efi", image) == image


def boots(machine: Machine, pair: Pair) -> bool:
    """Return whether the new release boots."""
    return machine.boot().version == pair.new.version


def corrupt(network: Network, name: str, at: int) -> None:
    """Change a byte of a file on the first mirror."""
    url = f"http://one/{name}"
    data = bytearray(network.files[url])
    data[at] ^= 1
    network.files[url] = bytes(data)


# --- Interruptions ------------------------------------------------------------------------------


def runs(
    machine: Machine,
    network: Network,
    act: Callable[[], object],
    stop: BaseException,
    chunks: int,
    between: Callable[[], None] = lambda: None,
) -> int:
    """Repeat an action that is stopped after so many chunks; return how many runs it took."""
    for run in range(1, 400):
        remaining = chunks

        def chunk(_url: str, _offset: int) -> None:
            nonlocal remaining
            if remaining == 0:
                raise stop
            remaining -= 1

        network.chunk = chunk
        try:
            act()
        except (MachineError, KeyboardInterrupt):
            between()
        else:
            return run
    raise AssertionError("it never completes")


STOPS: dict[str, BaseException] = {
    "interrupted": KeyboardInterrupt(),
    "the network fails": http.FetchError("no route"),
}


@pytest.mark.parametrize("reason", STOPS)
@pytest.mark.parametrize("index", [0, 1])
@pytest.mark.parametrize("chunks", [1, 2, 7])
def test_interrupted_runs_download_nothing_twice(
    machine: Machine, network: Network, pair: Pair, index: int, reason: str, chunks: int
) -> None:
    release = only(serve(network, pair), index)
    payload: RepositoryPayload = (pair.delta, pair.full)[index]
    count = runs(machine, network, lambda: stage_release(machine, release), STOPS[reason], chunks)
    assert count > len(payload.data) // CHUNK // chunks
    assert network.fetched == len(payload.data)
    assert boots(machine, pair)


@pytest.mark.parametrize("index", [0, 1])
def test_a_power_cut_loses_at_most_one_blob(
    machine: Machine, network: Network, pair: Pair, index: int
) -> None:
    release = only(serve(network, pair), index)
    payload: RepositoryPayload = (pair.delta, pair.full)[index]

    def cut() -> None:
        machine.files.lose(lambda: False)
        machine.boot()

    count = runs(
        machine, network, lambda: stage_release(machine, release), KeyboardInterrupt(), 3, cut
    )
    assert network.fetched <= len(payload.data) + count * CHUNK
    assert boots(machine, pair)


@pytest.mark.parametrize("index", [0, 1])
def test_an_interrupted_verification_downloads_nothing_again(
    machine: Machine, network: Network, pair: Pair, index: int
) -> None:
    release = only(serve(network, pair), index)
    verity = machine.verity

    def interrupted(_: Sequence[str]) -> None:
        raise KeyboardInterrupt

    machine.verity = interrupted  # type: ignore[assignment]
    with pytest.raises(KeyboardInterrupt):
        stage_release(machine, release)
    machine.verity = verity
    before = network.fetched
    assert stage_release(machine, release).fetched == 0
    assert network.fetched == before
    assert boots(machine, pair)


def test_partial_files_are_removed_at_the_end(
    machine: Machine, network: Network, pair: Pair
) -> None:
    release = serve(network, pair)
    runs(machine, network, lambda: stage_release(machine, release), KeyboardInterrupt(), 3)
    remaining = {path.name for path in machine.system().state_dir.iterdir()}
    assert remaining == {"state.json"}


def test_a_rejected_payload_is_not_downloaded_again(
    machine: Machine, network: Network, pair: Pair
) -> None:
    release = serve(network, pair)
    start, end = pair.delta.blob(1)
    corrupt(network, "delta", start)
    messages: list[str] = []
    runs(
        machine, network, lambda: stage_release(machine, release, messages), KeyboardInterrupt(), 4
    )
    refused = [line for line in messages if "cannot be used" in line]
    assert len(refused) == 1
    # The delta up to the wrong blob, that blob twice, and the full image.
    assert network.fetched <= end + (end - start) + len(pair.full.data)
    assert boots(machine, pair)


@pytest.mark.parametrize("offset", [0, 40_000, 70_000, 130_000])
def test_the_part_from_an_earlier_run_is_checked(
    machine: Machine, network: Network, pair: Pair, offset: int
) -> None:
    """That part is from a raw image, which is wrong from some byte on."""
    release = serve(network, pair)
    corrupt(network, manifest.USR, offset)
    with pytest.raises(KeyboardInterrupt):
        once(network, 27, lambda: stage_release(machine, only(release)))
    assert stage_release(machine, release).way == "delta from 1.0.0"
    assert boots(machine, pair)


def test_an_update_that_is_superseded_during_the_download(
    machine: Machine, network: Network, pair: Pair
) -> None:
    """Half of 1.1.0 is written when 1.2.0 is offered; then 1.1.0 is offered again."""
    release = serve(network, pair)
    other = make_release("1.2.0")
    machine.releases[other.root_hash] = other
    urls = {}
    for name, data in other.content.items():
        network.files[f"http://other/{name}"] = data
        urls[name] = [f"http://other/{name}"]
    newer = replace(release, manifest=other.manifest, urls=urls, payloads=())
    for stop in (3, 5, 8):
        with pytest.raises(KeyboardInterrupt):
            once(network, stop, lambda: stage_release(machine, release))
        with pytest.raises(KeyboardInterrupt):
            once(network, stop, lambda: stage_release(machine, newer))
    stage_release(machine, release)
    stage_release(machine, newer)
    assert machine.boot().version == "1.2.0"


def once(network: Network, chunks: int, act: Callable[[], object]) -> None:
    """Run an action that is interrupted after so many chunks."""
    count = 0

    def chunk(_url: str, _offset: int) -> None:
        nonlocal count
        count += 1
        if count > chunks:
            raise KeyboardInterrupt

    network.chunk = chunk
    try:
        act()
    finally:
        network.chunk = lambda url, offset: None


# --- Choosing another download ------------------------------------------------------------------


def test_the_delta_is_tried_first_and_is_the_smallest(
    machine: Machine, network: Network, pair: Pair
) -> None:
    release = serve(network, pair)
    messages: list[str] = []
    transfer = stage_release(machine, release, messages)
    assert (transfer.way, transfer.fetched) == ("delta from 1.0.0", len(pair.delta.data))
    assert network.fetched == len(pair.delta.data)
    added = sum(map(len, ADDED.values()))  # both payloads must contain these
    assert len(pair.delta.data) - added < (len(pair.full.data) - added) / 2
    assert boots(machine, pair)


@pytest.mark.parametrize(
    ("changes", "first", "reason"),
    [
        ({}, "delta from 1.0.0", None),
        (
            {"running": "0" * 64},
            "full image",
            "delta from 1.0.0: this machine runs another version",
        ),
        ({"encoder": "zstd 0.1"}, "raw image", f"needs {ENCODER}, but this machine has zstd 0.1"),
        ({"encoder": ""}, "raw image", f"it needs {ENCODER}, but this machine has none"),
        ({"setting": "full"}, "full image", "delta from 1.0.0: PAYLOAD=full is set"),
        ({"setting": "image"}, "raw image", "full image: PAYLOAD=image is set"),
        ({"room": 1000}, "full image", "MiB of free space"),
    ],
)
def test_a_payload_that_this_machine_cannot_use_is_skipped_with_a_reason(
    machine: Machine,
    network: Network,
    pair: Pair,
    changes: dict[str, str],
    first: str,
    reason: str | None,
) -> None:
    arguments = {
        "running": pair.old.root_hash,
        "encoder": ENCODER,
        "room": 1 << 30,
        "setting": "auto",
        **changes,
    }
    release = serve(network, pair)
    choice = plan.choose(
        release.payloads[::-1],
        image_size=1 << 20,
        **arguments,  # type: ignore[arg-type]
    )
    assert any(reason in text for text in choice.skipped) if reason else not choice.skipped
    assert stage_release(machine, replace(release, payloads=choice.payloads)).way == first
    assert boots(machine, pair)


@pytest.mark.parametrize("setting", ["auto", "full"])
def test_a_payload_that_is_not_smaller_than_the_raw_image_is_skipped(
    pair: Pair, setting: str
) -> None:
    full, delta = replace(pair.full.signed(), size=900), replace(pair.delta.signed(), size=100)
    choice = plan.choose(
        [full, delta],
        image_size=900,
        running=pair.old.root_hash,
        encoder=ENCODER,
        room=1 << 30,
        setting=setting,
    )
    assert "full image: it is not smaller than the raw image" in choice.skipped
    assert choice.payloads == ((delta,) if setting == "auto" else ())


@pytest.mark.parametrize("number", [0, 1, 2, -1])
def test_a_corrupt_delta_is_replaced_by_the_full_image(
    machine: Machine, network: Network, pair: Pair, number: int
) -> None:
    release = serve(network, pair)
    count = len(pair.delta.head.usr.groups) + len(pair.delta.head.uki.groups)
    start, end = pair.delta.blob(range(count)[number])
    corrupt(network, "delta", (start + end) // 2)
    messages: list[str] = []
    transfer = stage_release(machine, release, messages)
    assert transfer.way == "full image"
    assert transfer.fetched == network.fetched
    (line,) = (line for line in messages if "cannot be used" in line)
    assert "delta from 1.0.0 cannot be used: http://one/delta" in line
    assert "not what was signed" in line
    assert boots(machine, pair)


@pytest.mark.parametrize("also", ["full", "full and the head"])
def test_the_raw_image_is_used_if_both_payloads_are_corrupt(
    machine: Machine, network: Network, pair: Pair, also: str
) -> None:
    release = serve(network, pair)
    corrupt(network, "delta", 0 if "head" in also else pair.delta.blob(1)[0])
    # The full image continues after what the delta has written.
    last_group = len(pair.full.head.usr.groups) - 1
    corrupt(network, "full", 0 if "head" in also else pair.full.blob(last_group)[0])
    transfer = stage_release(machine, release)
    assert transfer.way == "raw image"
    assert boots(machine, pair)


@pytest.mark.parametrize("name", ["delta", "full"])
@pytest.mark.parametrize("status", [403, 404, 410, 416])
def test_a_missing_or_truncated_payload(
    machine: Machine, network: Network, pair: Pair, name: str, status: int
) -> None:
    """The status for a range after the end of a truncated file is 416."""
    release = serve(network, pair)

    def chunk(url: str, offset: int) -> None:
        if url.endswith(name) and offset > 0:
            raise http.FetchError("gone", status=status, temporary=status == 416)

    network.chunk = chunk
    transfer = stage_release(machine, release if name == "delta" else only(release, 1))
    assert transfer.way == ("full image" if name == "delta" else "raw image")
    assert boots(machine, pair)


def test_a_payload_with_the_wrong_size(machine: Machine, network: Network, pair: Pair) -> None:
    release = serve(network, pair)
    network.files["http://one/delta"] += b"more"
    network.files["http://one/full"] = network.files["http://one/full"][:-1]
    assert stage_release(machine, release).way == "raw image"
    assert boots(machine, pair)


def test_the_payload_of_another_release(
    machine: Machine, network: Network, pair: Pair, tmp_path: Path
) -> None:
    """It is signed as a payload of 1.1.0, but produces 1.0.0."""
    release = serve(network, pair)
    other = payload_machine.make(tmp_path, None, pair.directories[0])
    network.files["http://one/other"] = other.data
    invalid = replace(release, payloads=[other.signed("http://one/other"), *release.payloads[1:]])
    messages: list[str] = []
    assert stage_release(machine, invalid, messages).way == "full image"
    assert any("it produces another usr.erofs than 1.1.0 has" in line for line in messages)
    assert boots(machine, pair)


@pytest.mark.parametrize(
    "changes",
    [
        {"head_length": 0},
        {"head_length": 10},
        {"head_length": 1 << 60},
        {"head_sha256": "nonsense"},
        {"size": 1},
        {"urls": ()},
    ],
)
def test_invalid_signed_metadata_only_rules_out_that_payload(
    machine: Machine, network: Network, pair: Pair, changes: dict[str, object]
) -> None:
    release = serve(network, pair)
    invalid = replace(release.payloads[0], **changes)  # type: ignore[arg-type]
    release = replace(release, payloads=[invalid, release.payloads[1]])
    assert stage_release(machine, release).way == "full image"
    assert boots(machine, pair)


def altered(directory: Path, release: Path, name: str, at: int) -> Path:
    """Copy a release with one byte of a file changed, and its manifest with that file's hash."""
    copy = shutil.copytree(release, directory)
    data = bytearray((copy / name).read_bytes())
    data[at] ^= 1
    (copy / name).write_bytes(data)
    content = manifest.load((copy / manifest.MANIFEST).read_bytes())
    file = manifest.File(len(data), hashlib.sha256(data).hexdigest())
    content = replace(content, files={**content.files, name: file})
    (copy / manifest.MANIFEST).write_bytes(manifest.dump(content))
    return copy


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("usr", "it produces a usr.erofs with the wrong sha256"),
        ("salt", "it produces a usr image with the wrong root hash"),
        ("uuid", "it produces a usr.verity with the wrong sha256"),
        ("boot image", "it produces a proa.efi with the wrong sha256"),
        ("length", "its size does not match its groups"),
    ],
)
def test_each_check_of_the_output_works_alone(
    machine: Machine, network: Network, pair: Pair, tmp_path: Path, fault: str, reason: str
) -> None:
    """The head of a signed payload is right, but its content is wrong."""
    release = serve(network, pair)
    payload, valid = pair.full, pair.full.head
    if fault == "usr":
        # A byte of the volume's UUID, in the superblock of erofs.
        invalid = altered(tmp_path / "wrong", pair.directories[1], manifest.USR, 1024 + 50)
        payload = payload_machine.make(tmp_path, None, invalid)
    elif fault == "boot image":
        invalid = altered(tmp_path / "wrong", pair.directories[1], manifest.UKI, -1)
        payload = payload_machine.make(tmp_path, None, invalid)
    usr = replace(payload.head.usr, sha256=valid.usr.sha256)
    uki = replace(payload.head.uki, sha256=valid.uki.sha256)
    other = {"salt": {"salt": b"pepper"}, "uuid": {"uuid": bytes(16)}}.get(fault, {})
    head = form.dump_head(
        replace(payload.head, usr=usr, uki=uki, verity=replace(valid.verity, **other))  # type: ignore[arg-type]
    )
    body = payload.data[payload.head_length :] + (b"more" if fault == "length" else b"")
    payload = replace(payload, data=head + body, head_length=len(head))
    network.files["http://one/full"] = payload.data
    release = replace(release, payloads=[payload.signed("http://one/full")])
    messages: list[str] = []
    assert stage_release(machine, release, messages).way == "raw image"
    (line,) = (line for line in messages if "cannot be used" in line)
    assert reason in line
    assert boots(machine, pair)


# --- The running slot ---------------------------------------------------------------------------


def reads(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, machine: Machine, network: Network
) -> set[int]:
    """Return which 4 KiB blocks of the old /usr the delta reads."""
    blocks: set[int] = set()
    pread = os.pread
    running = (machine.dev / "vda3").stat().st_ino

    def watched(fd: int, size: int, offset: int) -> bytes:
        if os.fstat(fd).st_ino == running:
            blocks.update(range(offset // 4096, (offset + size - 1) // 4096 + 1))
        return pread(fd, size, offset)

    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", watched)
        stage_release(machine, only(serve(network, pair), 0))
    return blocks


def test_an_altered_byte_in_the_running_slot_is_noticed(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    restore = machine.save(tmp_path / "kept")
    blocks = reads(pair, monkeypatch, machine, network)
    assert len(blocks) > 10
    refused = 0
    for block in sorted(blocks):
        restore()
        with (machine.dev / "vda3").open("r+b") as partition:
            partition.seek(block * 4096 + 100)
            (byte,) = partition.read(1)
            partition.seek(block * 4096 + 100)
            partition.write(bytes([byte ^ 1]))
        messages: list[str] = []
        transfer = stage_release(machine, serve(network, pair), messages)
        # Some of the blocks are padding.
        refused += transfer.way == "full image"
        assert (machine.dev / "vda5").read_bytes().startswith(pair.new.content[manifest.USR])
        if transfer.way == "full image":
            (line,) = (line for line in messages if "cannot be used" in line)
            assert "the running system may be damaged" in line or "unpacked" in line
    assert refused > len(blocks) / 2
    restore()


@pytest.mark.parametrize("node", ["vda3", "EFI/Linux/proa-a.efi"])
def test_a_read_error_in_the_running_slot(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch, node: str
) -> None:
    path = machine.dev / node if node == "vda3" else machine.root / "boot" / node
    bad, pread = path.stat().st_ino, os.pread

    def failing(fd: int, size: int, offset: int) -> bytes:
        if os.fstat(fd).st_ino == bad and offset + size > 10_000:
            raise OSError(errno.EIO, "Input/output error")
        return pread(fd, size, offset)

    monkeypatch.setattr(os, "pread", failing)
    messages: list[str] = []
    assert stage_release(machine, serve(network, pair), messages).way == "full image"
    (line,) = (line for line in messages if "cannot be used" in line)
    assert "cannot be read: Input/output error" in line
    monkeypatch.undo()
    assert (machine.dev / "vda5").read_bytes().startswith(pair.new.content[manifest.USR])


@pytest.mark.parametrize("fault", ["missing", "another", "empty", "cut off"])
def test_a_wrong_boot_image_in_the_running_slot(
    machine: Machine, network: Network, pair: Pair, fault: str
) -> None:
    path = machine.root / "boot/EFI/Linux/proa-a.efi"
    image = path.read_bytes()
    if fault == "missing":
        path.unlink()
    else:
        other = {"another": make_release("7.0.0").content[manifest.UKI], "empty": b""}
        path.write_bytes(other.get(fault, image[: len(image) // 2]))
    messages: list[str] = []
    release = serve(network, pair)
    transfer = stage_release(machine, release, messages)
    path.write_bytes(image)
    assert transfer.way == "full image"
    assert any("delta from 1.0.0 cannot be used" in line for line in messages)
    # The part that the delta has written is not downloaded again.
    assert network.fetched < len(pair.delta.data) + len(pair.full.data) / 4
    assert boots(machine, pair)


# --- The other slot and the disk ----------------------------------------------------------------


class Failing(FragileFiles):
    """Fails to write to some files."""

    def __init__(self, code: int, names: tuple[str, ...], after: int = 0) -> None:
        super().__init__()
        self.code, self.names, self.left = code, names, after

    def pwrite(self, fd: int, data: bytes, offset: int) -> None:
        if Path(f"/proc/self/fd/{fd}").readlink().name in self.names:
            self.left -= 1
            if self.left < 0:
                raise OSError(self.code, os.strerror(self.code))
        super().pwrite(fd, data, offset)


@pytest.mark.parametrize("after", [0, 2])
@pytest.mark.parametrize("name", ["vda5", "vda6", "incoming.efi.part"])
@pytest.mark.parametrize(
    ("error", "code"), [(errno.EIO, Code.SLOT_FAILED), (errno.ENOSPC, Code.NO_ROOM)]
)
def test_a_write_error(
    machine: Machine,
    network: Network,
    pair: Pair,
    error: int,
    code: Code,
    name: str,
    after: int,
) -> None:
    release = serve(network, pair)
    files: Files = Failing(error, (name,), after if name == "vda5" else 0)
    with pytest.raises(MachineError) as failure:
        stage_release(machine, release, system=replace(machine.system(), files=files))
    assert failure.value.code == code
    assert "the running system is not affected" in str(failure.value.hint)
    assert not list((machine.root / "boot/EFI/Linux").glob("proa-b*"))
    stage_release(machine, release)
    assert boots(machine, pair)


def test_a_slot_that_is_too_small(machine: Machine, network: Network, pair: Pair) -> None:
    (machine.root / "sys/devices/pci/block/vda/vda5/size").write_text("200\n")
    with pytest.raises(MachineError) as failure:
        stage_release(machine, serve(network, pair))
    assert failure.value.code == Code.NO_ROOM
    assert "vda5 has only 102400" in failure.value.message
    assert network.fetched == 0


def test_nothing_is_downloaded_if_the_state_cannot_be_written(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = serve(network, pair)
    full = Failing(errno.ENOSPC, (".state.json.new",))
    with pytest.raises(MachineError) as failure:
        stage_release(machine, release, system=replace(machine.system(), files=full))
    assert failure.value.code == Code.NO_ROOM
    assert network.fetched == 0


def fill_disk(monkeypatch: pytest.MonkeyPatch, room: int) -> None:
    """Let the disk be full after ``room`` bytes of a blob."""
    real = os.pwrite

    def pwrite(fd: int, data: bytes, offset: int) -> int:
        if "/partial-" in str(Path(f"/proc/self/fd/{fd}").readlink()):
            data = data[: max(room - offset, 0)]
            if not data:
                raise OSError(errno.ENOSPC, "No space left on device")
        return real(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", pwrite)


@pytest.mark.parametrize("room", [0, 1, 1000, 5000])
def test_a_blob_is_kept_in_memory_if_the_disk_is_full(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch, room: int
) -> None:
    fill_disk(monkeypatch, room)
    assert stage_release(machine, serve(network, pair)).way == "delta from 1.0.0"
    assert network.fetched == len(pair.delta.data)
    assert boots(machine, pair)


def test_a_blob_that_cannot_be_read_back_is_not_used(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = os.pread

    def pread(fd: int, size: int, offset: int) -> bytes:
        if "/partial-" in str(Path(f"/proc/self/fd/{fd}").readlink()):
            raise OSError(errno.EIO, "Input/output error")
        return real(fd, size, offset)

    monkeypatch.setattr(os, "pread", pread)
    messages: list[str] = []
    assert stage_release(machine, serve(network, pair), messages).way == "raw image"
    assert any("is not what was signed" in line for line in messages)
    assert boots(machine, pair)


def test_the_full_image_needs_no_free_space(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the small state file can be written, so the delta cannot be used."""

    def full(*_: object, **__: object) -> object:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(tempfile, "TemporaryFile", full)
    fill_disk(monkeypatch, 0)
    messages: list[str] = []
    transfer = stage_release(machine, serve(network, pair), messages)
    assert transfer.way == "full image"
    assert any("No space left on device" in line for line in messages)
    assert boots(machine, pair)


# --- Mirrors ------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["delta", "full"])
def test_only_the_wrong_blob_is_downloaded_from_the_next_mirror(
    machine: Machine, network: Network, pair: Pair, name: str
) -> None:
    release = also_at(serve(network, pair), network, "http://two/")
    release = only(release, ("delta", "full").index(name))
    payload: RepositoryPayload = pair.delta if name == "delta" else pair.full
    start, end = payload.blob(1)
    corrupt(network, name, start)
    stage_release(machine, release)
    assert network.fetched == len(payload.data) + end - start
    assert boots(machine, pair)


def test_a_mirror_that_fails_during_the_download(
    machine: Machine, network: Network, pair: Pair
) -> None:
    release = also_at(serve(network, pair), network, "http://two/")

    def chunk(url: str, offset: int) -> None:
        if url.startswith("http://one/") and offset > 12_000:
            raise http.FetchError("no route")

    network.chunk = chunk
    assert stage_release(machine, release).way == "delta from 1.0.0"
    assert network.fetched == len(pair.delta.data)
    assert boots(machine, pair)


def test_a_machine_updates_despite_a_wrong_and_a_dead_mirror(
    machine: Machine, network: Network, pair: Pair
) -> None:
    """One mirror has a wrong delta, the other cannot be reached: the full image is used."""
    release = also_at(serve(network, pair), network, "http://two/")
    corrupt(network, "delta", pair.delta.blob(1)[0])

    def chunk(url: str, _: int) -> None:
        if url.startswith("http://two/"):
            raise http.FetchError("no route")

    network.chunk = chunk
    assert stage_release(machine, release).way == "full image"
    assert boots(machine, pair)


@pytest.mark.parametrize("name", manifest.PAYLOAD_FILES)
def test_a_wrong_image_is_downloaded_from_the_next_mirror(
    machine: Machine, network: Network, pair: Pair, name: str
) -> None:
    release = also_at(only(serve(network, pair)), network, "http://two/")
    corrupt(network, name, 5000)
    messages: list[str] = []
    assert stage_release(machine, release, messages).way == "raw image"
    assert any(f"http://one/{name}" in line for line in messages)
    assert boots(machine, pair)
