"""An extension gets what Debian's installation scripts would have created."""

from proa.factory import recipe, system
from proa.factory.image import extensions, rootfs
from proa.wire.version import parse


def test_each_directory_of_os_extensions_belongs_to_a_package_of_the_recipe():
    known = recipe.load(recipe.DEFAULT).extensions.values()
    packages = {name for extension in known for name in extension.packages}
    assert {path.name for path in (system.directory() / "extensions").iterdir()} <= packages


def test_its_files_take_precedence_over_the_generated_links_and_directories(tmp_path):
    for name in ("var/lib/nfs/sm", "etc/request-key.d"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("etc/request-key.conf", "etc/request-key.d/id_resolver.conf"):
        (tmp_path / name).touch()
    rootfs.overlay(system.directory() / "extensions/nfs-common", tmp_path)
    extensions._complete(tmp_path, "nfs", recipe.Extension(("nfs-common",)), parse("1.0.0"), "proa")
    lines = (tmp_path / "usr/lib/tmpfiles.d/proa-nfs.conf").read_text().splitlines()
    paths = [line.split()[1] for line in lines]
    assert paths == ["/etc/request-key.conf", "/var/lib", "/var/lib/nfs"]
