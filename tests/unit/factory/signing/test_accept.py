"""What a server accepts from a workstation."""

import copy
import hashlib
from datetime import UTC, datetime, timedelta

import pytest
from tuf.api.metadata import TargetFile

from proa.factory.signing import keys, repository, storage
from proa.factory.signing.accept import Publisher
from proa.factory.signing.targets import verify_release
from proa.release.transfer import transport
from proa.server.repository import uploads
from proa.wire.errors import UserError
from proa.wire.publication import MAX_CHUNK, Draft
from support.releases import make_release

NOW = datetime.now(UTC)


class Office:
    """A repository with 1.0.0, and unsigned metadata that adds 1.1.0."""

    def __init__(self, home):
        self.keys, self.repository = home / "keys", home / "repository"
        keys.init(self.keys, NOW)
        repository.publish(make_release(home / "old"), self.repository, self.keys, NOW)
        self.release = make_release(home / "new", "1.1.0")
        self.targets = copy.deepcopy(storage.current_state(self.repository).targets)
        self.targets.version += 1
        self.targets.targets |= {one.path: one for one in verify_release(self.release)[1].values()}

    def upload(self, *contents):
        for data in contents or [file.read_bytes() for file in self.release.iterdir()]:
            uploads.append(self.repository, hashlib.sha256(data).hexdigest(), len(data), 0, data)

    def draft(self, base=1, role="targets", directory=None):
        roots = keys.roots(directory or self.keys)
        signers = keys.signers(directory or self.keys, role, [roots[-1].signed])
        text = keys.dump(keys.sign(self.targets, signers)).decode()
        return Draft(base, text, tuple(keys.dump(root).decode() for root in roots))

    def accept(self, draft=None, extension=""):
        publisher = Publisher(self.repository, self.keys / "online")
        return publisher.accept(extension, draft or self.draft(), NOW)

    def rejects(self, message, draft=None, extension=""):
        before = storage.current_state(self.repository)
        with pytest.raises(UserError, match=message):
            self.accept(draft, extension)
        assert storage.current_state(self.repository) == before


@pytest.fixture
def office(tmp_path):
    return Office(tmp_path)


def test_nothing_is_published_until_all_files_have_arrived_intact(office):
    assert len(office.accept().missing) == 4
    office.upload()
    damaged = (
        office.repository / ".uploads" / office.targets.targets["1.1.0/proa.efi"].hashes["sha256"]
    )
    damaged.write_bytes(bytes(4096))
    assert [upload.path for upload in office.accept().missing] == ["1.1.0/proa.efi"]
    assert not damaged.exists()
    office.upload()
    assert office.accept().changes == ("published 1.1.0",)
    assert office.accept().outcome == "unchanged"


def test_a_draft_must_follow_the_current_metadata(office):
    office.upload()
    assert office.accept(office.draft(base=0)).outcome == "outdated"
    office.targets.version = 1
    assert office.accept().outcome == "outdated"
    office.targets.version = 10**9
    office.rejects("version exceeds")


def test_only_the_targets_key_of_this_repository_can_sign(office, tmp_path):
    office.rejects("no valid signature", office.draft(role="snapshot"))
    keys.init(tmp_path / "other", NOW)
    other = office.draft(directory=tmp_path / "other")
    office.rejects("other keys", other)
    office.rejects("other keys", other, "lxc")
    keys.rotate(tmp_path / "other", None, NOW)
    second = office.draft(directory=tmp_path / "other").roots[1]
    office.rejects("root 2 is not valid", Draft(1, other.targets, (*office.draft().roots, second)))
    office.rejects("root 1 is not valid", Draft(1, "{}", ("[]",)))
    office.targets.expires = NOW - timedelta(seconds=1)
    office.rejects("expired")


def test_a_replaced_key_cannot_add_an_extension(office):
    old = office.draft(base=0)
    keys.rotate(office.keys, "targets", NOW)
    repository.resign(office.repository, office.keys, NOW)
    office.rejects("other keys", old, "lxc")


@pytest.mark.parametrize(
    ("path", "sha256", "message"),
    [
        ("../file", "0" * 64, "not a version"),
        ("1.1.0/../file", "0" * 64, "VERSION/FILE"),
        ("1.1.0/file", "../file", "no sha256"),
        ("1.2.0/usr.erofs", "0" * 64, "1.2.0 has no manifest.json"),
        ("1.1.0/full.payload", "0" * 64, "invalid targets"),
        ("1.0.0/usr.erofs", "0" * 64, "different content"),
    ],
)
def test_invalid_targets_are_rejected(office, path, sha256, message):
    office.targets.targets[path] = TargetFile(1, {"sha256": sha256}, path)
    office.rejects(message)


def test_a_manifest_must_be_readable(office):
    path = "1.1.0/manifest.json"
    office.targets.targets[path] = TargetFile.from_data(path, b"{}", ["sha256"])
    office.upload()
    office.upload(b"{}")
    office.rejects("invalid manifest")


def test_a_chunk_that_is_repeated_or_early_is_ignored(tmp_path):
    sent = [(0, b"ab"), (0, b"ab"), (3, b"d"), (2, b"cd")]
    assert [uploads.append(tmp_path, "0" * 64, 4, *chunk) for chunk in sent] == [2, 2, 2, 4]
    assert (tmp_path / ".uploads" / ("0" * 64)).read_bytes() == b"abcd"


def test_uploads_are_deleted_after_a_day(tmp_path):
    uploads.append(tmp_path, "0" * 64, 4, 0, b"ab")
    uploads.clean(tmp_path, NOW + timedelta(hours=23))
    assert list(tmp_path.glob(".uploads/*"))
    uploads.clean(tmp_path, datetime.now(UTC) + timedelta(hours=25))
    assert not list(tmp_path.glob(".uploads/*"))


@pytest.mark.parametrize("bytes_per_second", [2_000, 50_000, 10**8])
def test_chunks_fit_the_time_that_the_server_gives_a_request(bytes_per_second):
    size = 32 << 10
    for _ in range(10):
        size = transport.next_chunk(size, size / bytes_per_second)
    assert size == min(4 * bytes_per_second, MAX_CHUNK)
