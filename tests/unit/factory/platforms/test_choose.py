"""Each platform's images are made from the variant that suits it."""

import pytest

from proa.factory.platforms import make
from proa.factory.platforms.table import PLATFORMS
from proa.wire.errors import UserError
from support import releases


def test_hardware_gets_the_generic_variant_unless_the_owner_chooses(tmp_path):
    release = releases.combine(*(releases.make_release(tmp_path / name) for name in "ab"))
    generic = release / "variants/amd64-generic"
    assert make.choose(release, PLATFORMS["ec2"]) == release
    assert make.choose(release, PLATFORMS["iso"]) == generic
    assert make.choose(release, PLATFORMS["ec2"], "generic") == generic
    assert make.choose(release, PLATFORMS["iso"], "cloud") == release


def test_a_missing_flavour_is_an_error_only_if_it_was_asked_for(tmp_path):
    release = releases.edit(releases.make_release(tmp_path), kernel="6.12.0-1-cloud-amd64")
    assert make.choose(release, PLATFORMS["pxe"]) == release
    with pytest.raises(UserError, match="has no generic kernel"):
        make.choose(release, PLATFORMS["pxe"], "generic")
