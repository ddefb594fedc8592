"""What is locked, built and installed for each architecture."""

from dataclasses import replace

import pytest

from proa.autopilot import updates
from proa.factory import build, locks, recipe
from proa.factory.debian import lock, multiarch, sdk
from proa.factory.debian.lock import Lock, Locked
from proa.factory.image import extensions
from proa.factory.platforms import make, table
from proa.install.installation import choose_variant
from proa.wire.architecture import AMD64, ARM64, HOST
from proa.wire.errors import UserError
from support import releases

pytestmark = pytest.mark.skipif(HOST != AMD64, reason="these builds are on amd64")

OWN = recipe.load(recipe.DEFAULT)
BOTH = replace(OWN, architectures=("arm64", "amd64"))


def part(architecture, *names, version="1"):
    return Lock(
        tuple(
            Locked(name, version, architecture, name, version, "0" * 64, 1, "trixie-security")
            for name in names
        )
    )


def joined(amd64, arm64):
    return replace(amd64, foreign={"arm64": arm64})


def test_owners_without_arm64_download_nothing_for_it():
    assert "arm" not in repr(locks.request(OWN)) and "aarch" not in repr(sdk.PACKAGES)
    assert b"foreign" not in lock.dump(part("amd64", "openssl"))


def test_adding_arm64_changes_nothing_for_amd64():
    assert BOTH.targets() == [AMD64, ARM64]
    assert build.own_inputs(BOTH) == build.own_inputs(OWN)
    assert replace(locks.request(BOTH), tools=sdk.PACKAGES, foreign=()) == locks.request(OWN)


def test_arm64_gets_nothing_that_is_for_x86():
    (request,) = locks.request(BOTH, flavours=["generic"]).foreign
    assert request.flavours == {"generic": "linux-image-arm64"}
    text = repr((request, BOTH.translated(ARM64)))
    assert not [word for word in ("amd64", "x86", "ssse3", "-microcode") if word in text]


def test_an_unknown_architecture_is_named_with_its_line(tmp_path):
    (tmp_path / "r").write_text('[os]\nextends = "proa"\narchitectures = ["aarch64"]\n')
    with pytest.raises(UserError, match=r"line 3: os\.architectures: can only list amd64, arm64"):
        recipe.load(tmp_path / "r")


def test_a_lock_keeps_each_architecture():
    whole = joined(part("amd64", "openssl"), part("arm64", "openssl"))
    assert lock.load(lock.dump(whole)) == whole
    assert [package.architecture for package in whole.everything] == ["amd64", "arm64"]


def test_a_lock_from_another_kind_of_build_machine_is_rejected():
    with pytest.raises(UserError, match="has the build tools for arm64"):
        locks.check(part("arm64", "openssl"), OWN, ())


def test_holds_and_updates_apply_where_their_source_exists():
    old = joined(part("amd64", "openssl", "seabios"), part("arm64", "openssl"))
    holds = {"openssl": "1", "linux-signed-arm64": "1"}
    request = replace(locks.request(BOTH), old=old, holds=holds, only=("seabios",))
    amd64, arm64 = multiarch.split(request)
    assert (amd64.holds, amd64.only) == ({"openssl": "1"}, ("seabios",))
    assert (arm64.holds, arm64.only, arm64.old) == (holds, (), old.foreign["arm64"])
    _, added = multiarch.split(replace(request, old=old.parts["amd64"]))
    assert added.old is added.only is None


@pytest.mark.parametrize("versions", ["21", "12"])
def test_the_autopilot_notices_a_fix_that_only_one_architecture_has(versions):
    def with_openssl(amd64, arm64):
        return joined(
            part("amd64", "openssl", version=amd64), part("arm64", "openssl", version=arm64)
        )

    (update,) = updates.between(with_openssl("1", "1").everything, with_openssl(*versions))
    assert (update.old, update.new) == ("1", "2")


@pytest.mark.parametrize("names", [["nfs", "nfs-arm64"], ["x" * 27]])
def test_extensions_need_a_name_for_each_architecture(names):
    extensions.check_names(names, [AMD64])
    with pytest.raises(UserError, match="cannot publish an extension"):
        extensions.check_names(names, [AMD64, ARM64])


def test_a_server_gets_the_variant_for_its_processor():
    available = ["amd64-cloud", "amd64-generic", "arm64-cloud", "arm64-generic"]
    assert choose_variant(available, ARM64, is_physical=False) == "arm64-cloud"
    assert choose_variant(available, ARM64, is_physical=True) == "arm64-generic"
    assert choose_variant(available, AMD64, is_physical=True) == "amd64-generic"
    with pytest.raises(UserError, match="processor is arm64") as caught:
        choose_variant(available[:2], ARM64, is_physical=False)
    assert "architectures" in caught.value.hint


def test_images_are_made_from_the_chosen_architecture(tmp_path):
    amd64, arm64 = (releases.make_release(tmp_path / name) for name in "ab")
    iso = table.PLATFORMS["iso"]
    with pytest.raises(UserError, match="was not built for arm64"):
        make.choose(amd64, iso, architecture="arm64")
    releases.edit(arm64, architecture="arm64", kernel="6.12.0-1-cloud-arm64")
    release = releases.combine(amd64, arm64)
    assert make.choose(release, iso) == release
    assert make.choose(release, iso, architecture="arm64") == release / "variants/arm64-cloud"
    assert "x86" not in repr(table.platforms_for(ARM64))
