"""The names of variants and of their published files."""

import pytest

from proa.wire import variant

CLOUD, GENERIC = "amd64-cloud", "amd64-generic"


@pytest.mark.parametrize(
    ("kernel", "expected"),
    [
        ("6.12.122+deb13-cloud-amd64", CLOUD),
        ("6.12.122+deb13-amd64", GENERIC),
        ("6.1.0-30-arm64", "arm64-generic"),
        ("6.8.0-45-generic", ""),
        ("", ""),
    ],
)
def test_a_kernel_names_its_variant(kernel: str, expected: str) -> None:
    assert variant.of_kernel(kernel) == expected


@pytest.mark.parametrize(
    ("own", "available", "expected"),
    [
        (CLOUD, [GENERIC, CLOUD], CLOUD),
        (GENERIC, [CLOUD, GENERIC], GENERIC),
        (CLOUD, [GENERIC], GENERIC),
        (GENERIC, [CLOUD], ""),
        ("arm64-cloud", [CLOUD, GENERIC], ""),
    ],
)
def test_only_the_generic_kernel_replaces_another(
    own: str, available: list[str], expected: str
) -> None:
    assert variant.choose(own, available) == expected


@pytest.mark.parametrize("name", ["", GENERIC])
@pytest.mark.parametrize("file", ["usr.erofs", "full.payload", "from-abcdefabcdefabcd.payload"])
def test_a_published_name_splits_into_variant_and_file(name: str, file: str) -> None:
    assert variant.split(variant.file_name(name, file)) == (name, file)
