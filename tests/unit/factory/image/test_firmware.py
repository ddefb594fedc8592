"""Microcode and firmware are copied from their packages, with their licences."""

import re
import subprocess

import pytest

from proa.factory import locks, recipe
from proa.factory.image import cpio, firmware
from proa.wire import pe
from support.machine import make_pe

COPYRIGHT = (
    "Files: *\nLicense: other\n\nFiles: wifi/*\nLicense: radio\n\n"
    "Files: x/y\n nic/fw-*.bin\nCopyright: A\nLicense: wired\n"
)


def package(directory, name, files, links=()):
    tree = directory / name
    control = f"Package: {name}\nVersion: 1\nArchitecture: all\nMaintainer: A\nDescription: a\n"
    files = {f"usr/lib/firmware/{path}": text for path, text in files.items()}
    files |= {"DEBIAN/control": control, f"usr/share/doc/{name}/copyright": COPYRIGHT}
    for path, text in files.items():
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        (tree / path).write_text(text)
    for path, target in links:
        (tree / "usr/lib/firmware" / path).symlink_to(target)
    deb = directory / f"{name}.deb"
    subprocess.run(["dpkg-deb", "-Znone", "--build", tree, deb], check=True, capture_output=True)
    return deb


def test_only_the_files_of_the_chosen_drivers_are_copied(tmp_path):
    tree, modules = tmp_path / "tree", tmp_path / "modules"
    (tree / "usr/lib/proa").mkdir(parents=True)
    modules.mkdir()
    (modules / "modules.dep").write_text("nic.ko:\nwifi.ko:\n")
    (modules / "nic.ko").write_bytes(b"\0firmware=nic/absent.bin\0firmware=nic/fw.bin\0")
    (modules / "wifi.ko").write_bytes(b"\0firmware=wifi/a.bin\0")
    debs = [
        package(tmp_path, "firmware-nic", {"nic/fw-2.bin": "two"}, [("nic/fw.bin", "fw-2.bin")]),
        package(tmp_path, "firmware-wifi", {"wifi/a.bin": "radio"}),
        package(tmp_path, "intel-microcode", {"intel-ucode/2": "B", "intel-ucode/1": "A"}),
    ]
    added = firmware.add(tree, debs, modules, ["nic", "removed"])
    assert [one.package.name for one in added.packages] == ["firmware-nic", "intel-microcode"]
    assert added.packages[0].licences == ("wired",)
    assert firmware.unknown(modules, ["nic", "removed"]) == ["removed"]
    assert [path.name for path in tree.glob("usr/lib/firmware/*/*")] == ["fw.bin"]
    assert (tree / "usr/lib/firmware/nic/fw.bin").read_text() == "two"
    assert (tree / "usr/share/licenses/firmware-nic/copyright").read_text() == COPYRIGHT
    archive = (tree / firmware.MICROCODE).read_bytes()
    assert re.search(b"kernel/x86/microcode/GenuineIntel.bin\0+AB", archive)


@pytest.mark.parametrize("amd", range(17))
def test_microcode_starts_at_a_multiple_of_16_bytes(amd):
    files = {"AuthenticAMD.bin": b"a" * amd, "GenuineIntel.bin": b"microcode of Intel"}
    archive = cpio.archive({f"kernel/x86/microcode/{name}": data for name, data in files.items()})
    start = archive.index(b"microcode of Intel")
    assert start % 16 == 0
    # The kernel finds the content from the size of the name, and allows 17 more bytes in that.
    name = archive.index(b"kernel/x86/microcode/GenuineIntel.bin\0")
    size = int(archive[name - 16 : name - 8], 16)
    assert -(-(name + size) // 4) * 4 == start
    assert size - len("kernel/x86/microcode/GenuineIntel.bin") < 18


def test_new_microcode_is_a_new_kernel(tmp_path):
    kernels = set()
    for more in ({}, {".ucode": b"old"}, {".ucode": b"new"}):
        (tmp_path / "uki").write_bytes(make_pe({".linux": b"l", ".initrd": b"i", **more}))
        kernels.add(pe.kernel(tmp_path / "uki"))
    assert len(kernels) == 3


def load(tmp_path, text):
    (tmp_path / "recipe.toml").write_text(f'[os]\nextends = "proa"\n{text}')
    return recipe.load(tmp_path / "recipe.toml")


def test_only_the_generic_flavour_needs_firmware_and_a_recipe_can_leave_it_out(tmp_path):
    def locked(text):
        return {*locks.request(load(tmp_path, text)).firmware}

    both = '[kernel]\nflavours = ["cloud", "generic"]\n'
    assert not locked("")
    assert {"intel-microcode", "firmware-bnx2"} < locked(both)
    assert locked(f"{both}[firmware]\nnetwork = false") == {*recipe.MICROCODE}
    assert locked(f"{both}[firmware]\nmicrocode = false") == locked(both) - {*recipe.MICROCODE}
    assert "firmware-bnx2" not in locked(f'{both}[packages]\nexclude = ["firmware-bnx2"]')


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[kernel]\nflavours = ["rt"]', "line 4: kernel.flavours: can only list cloud, generic"),
        ('[firmware]\nmicrocode = "no"', "line 4: firmware.microcode: must be true or false"),
    ],
)
def test_a_mistake_in_the_recipe_is_explained(tmp_path, text, message):
    with pytest.raises(recipe.RecipeError, match=message):
        load(tmp_path, text)
