"""Give the updater damaged metadata and manifests.

    PYTHONPATH=src:tests python -m fuzz.metadata --cases 10000

The updater reads a repository with two releases. In each case, one file is modified, truncated,
extended, replaced by a file that is hard to parse, or mixed with or replaced by a file of an older
or another repository. Some machines have read the repository before. Each machine must find the
signed release, or reject the repository with an error message.

The command prints the number of cases for each result. ``--first`` continues from a case's number.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

from fuzz.mutations import damage
from proa.factory.signing import keys, repository
from proa.machine.boot import slot
from proa.machine.system import downloads, http
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.machine.update import stage, trust
from proa.machine.update.offer import Offer
from proa.wire import manifest, version
from support import payload_machine
from support.machine import Machine, make_release

BASE = "http://mirror/repository/"
ROLES = ("root.json", "timestamp.json", "snapshot.json", "targets.json", manifest.MANIFEST)

# Inputs that are hard for JSON parsers: deep nesting, long numbers, no data, wrong data, long data.
_BOMBS = (b"[" * 100_000, b'{"a":' * 50_000, b"9" * 100_000, b"", b"\xff\xfe", bytes(9 << 20))

# The metadata and manifests of a repository, by path.
Files = Mapping[str, bytes]


@dataclass(frozen=True)
class Sample:
    """A machine, its repository, an older state of that repository, and another repository."""

    system: System
    seen: Path
    files: Files
    older: Files
    stranger: Files
    offer: Offer

    def find_release(self, files: Files) -> stage.Release:
        """Let the machine find a release in a repository with these files."""

        def serve(url: str) -> bytes:
            try:
                return files[url.removeprefix(BASE)]
            except KeyError:
                raise http.FetchError("not there", status=404, temporary=False) from None

        def get(url: str, limit: int, _: object) -> Iterator[bytes]:
            yield serve(url)[: limit + 1]

        def download(url: str, _: int, size: int, *__: object, **___: object) -> Iterator[bytes]:
            if len(data := serve(url)) != size:
                raise downloads.WrongSize(f"{url} has {len(data)} bytes", temporary=False)
            yield data

        with (
            mock.patch.object(downloads, "get", get),
            mock.patch.object(downloads, "download", download),
        ):
            return trust.find_release(
                self.system,
                self.offer,
                slot.find(self.system).active.root_hash,
                downloads.TIMEOUTS,
                lambda line: None,
            )


def make(directory: Path) -> Sample:
    """Create the machine and the repositories in ``directory``."""
    pair = payload_machine.make_pair(directory / "pair")
    payloads = []
    for name, payload in (("delta", pair.delta), ("full", pair.full)):
        payloads.append(directory / name)
        payloads[-1].write_bytes(payload.data)
    now = datetime.now(UTC)

    def publish(owner: str, *releases: tuple[Path, Sequence[Path]]) -> Files:
        for release, files in releases:
            site = directory / owner
            repository.publish(release, site / "repository", site / "keys", now, payloads=files)
        return _files(directory / owner / "repository")

    anchor = keys.init(directory / "own/keys", now)
    keys.init(directory / "stranger/keys", now)
    before = make_release("1.0.5").write(directory / "before")
    older = publish("own", (pair.directories[0], ()), (before, ()))
    files = publish("own", (pair.directories[1], payloads))
    stranger = publish("stranger", (pair.directories[0], ()), (pair.directories[1], payloads))
    system = Machine(directory / "machine", "uefi", pair.old).system()
    share = system.path("/usr/share/proa")
    share.mkdir(parents=True)
    (share / "root.json").write_bytes(anchor.read_bytes())
    offer = Offer(version.parse(pair.new.version), (BASE,))
    sample = Sample(system, directory / "seen", files, older, stranger, offer)
    sample.find_release(files)
    shutil.copytree(system.state_dir, sample.seen)
    return sample


def _files(folder: Path) -> Files:
    paths = [*folder.glob("metadata/*.json"), *folder.glob(f"targets/*/*.{manifest.MANIFEST}")]
    return {str(path.relative_to(folder)): path.read_bytes() for path in paths}


def _number(path: str) -> tuple[str, int]:
    """Return a sort key: the directory of a file, and the version in its name."""
    folder, _, name = path.rpartition("/")
    first = name.partition(".")[0]
    return folder, int(first) if first.isdigit() and len(first) < 9 else 0


def case(sample: Sample, good: stage.Release, number: int) -> str:
    """Damage one file; return the result."""
    rng = random.Random(number)
    shutil.rmtree(sample.system.state_dir)
    if seen := rng.random() < 0.2:
        shutil.copytree(sample.seen, sample.system.state_dir)
    role = rng.choice(ROLES)
    # The newest file of this role is damaged. For the root, a damaged new version is added.
    name = max((path for path in sample.files if path.endswith(role)), key=_number)
    place = "metadata/2.root.json" if role == "root.json" else name
    alternatives = [
        data
        for files in (sample.older, sample.stranger, sample.files)
        for path, data in files.items()
        if path.endswith(role) and data != sample.files[name]
    ]
    other = rng.choice(alternatives)
    data = damage(sample.files[name], rng, other)
    if rng.random() < 0.1:
        data = rng.choice((other, *_BOMBS))
    # A machine does not download these two again while the timestamp is the same.
    cached = seen and role in ("snapshot.json", "targets.json")
    harmless = cached or data == sample.files.get(place)
    try:
        release = sample.find_release({**sample.files, place: data})
    except MachineError as error:
        assert not harmless, f"the machine rejected an intact repository: {error.message}"
        assert error.message, "the error has no message"
        return f"{role}: refused, code {error.code}"
    if not harmless:  # no hash covers the timestamp, so only its signed part must be the same
        assert role == "timestamp.json", f"the machine accepted a damaged {role}"
        assert json.loads(data)["signed"] == json.loads(sample.files[name])["signed"]
    assert release == good, "the machine accepted a release that was not signed"
    return f"{role}: accepted the signed release"


def run(sample: Sample, cases: Sequence[int]) -> Counter[str]:
    """Run cases and count their results. Exceptions have the number of the case as a note."""
    shutil.rmtree(sample.system.state_dir)
    good, results = sample.find_release(sample.files), Counter[str]()
    for number in cases:
        try:
            results[case(sample, good, number)] += 1
        except BaseException as error:
            error.add_note(f"case {number}")
            raise
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--cases", type=int, default=1000)
    parser.add_argument("--first", type=int, default=0)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        sample, start = make(Path(directory)), time.process_time()
        results = run(sample, range(args.first, args.first + args.cases))
    for result, count in sorted(results.items()):
        print(f"{count:7}  {result}")
    print(f"{results.total():7}  cases in {time.process_time() - start:.0f} s of CPU")


if __name__ == "__main__":
    main()
