"""A machine downloads the extensions that each version of the system needs."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from proa.factory import publish
from proa.factory.signing import keys, repository
from proa.machine.commands import proactl
from proa.machine.system import downloads
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.machine.update import extensions
from proa.machine.update.offer import Offer
from proa.server import run
from proa.wire import manifest, version
from support.releases import make_release
from support.server import running

NOW = datetime.now(UTC)


class Site:
    """An update server, and a machine that runs 1.0.0 and has enabled an extension."""

    def __init__(self, path: Path) -> None:
        self.path, self.repository = path, path / "repository"
        root = keys.init(path / "keys", NOW).read_bytes()
        self.system = System(root=path / "root", hardware="x86_64", apart=lambda work: work())
        for name, content in (
            ("usr/share/proa/root.json", root),
            ("usr/lib/os-release", b"IMAGE_VERSION=1.0.0\n"),
            ("etc/proa/extensions/boot", b"compose\n"),
        ):
            file = self.system.root / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)

    def publish(self, name: str, *extensions: str) -> None:
        release = make_release(self.path / name, name)
        for extension in extensions:
            make_release(publish.part(release, extension), name, content=extension.encode())
        for part in (*publish.extensions(release), ""):
            target = publish.part(self.repository, part)
            repository.publish(publish.part(release, part), target, self.path / "keys", NOW)

    def fetch(self, url: str, name: str, *packages: str) -> None:
        offer = Offer(version.parse(name), (f"{url}/repository/",))
        extensions.fetch(self.system, offer, downloads.TIMEOUTS, print, packages)

    def images(self) -> set[str]:
        return {path.name for path in self.system.path(extensions.IMAGES).glob("*.raw")}


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


def test_each_version_gets_its_own_extension(site: Site) -> None:
    site.publish("1.0.0", "compose", "podman")
    site.publish("1.1.0", "compose")
    site.publish("1.2.0", "compose")
    with running(run.ServerSettings(site.repository, site.path / "server.db", port=0)) as url:
        settings = f"SERVER={url}/v1/update/\n"
        (site.system.root / "etc/proa/update.conf").write_text(settings)
        extensions.fetch_for_running(site.system, downloads.TIMEOUTS, print)
        assert site.images() == {"compose-1.0.0.raw"}
        image = site.system.path(f"{extensions.IMAGES}/compose-1.0.0.raw")
        source = site.path / "1.0.0/extensions/compose"
        assert image.read_bytes() == (source / manifest.USR).read_bytes()
        content = manifest.load((source / manifest.MANIFEST).read_bytes())
        assert image.with_suffix(".roothash").read_text().strip() == content.root_hash

        site.fetch(url, "1.1.0")
        assert site.images() == {"compose-1.0.0.raw", "compose-1.1.0.raw"}
        site.fetch(url, "1.2.0")
        extensions.clean(site.system, ("1.0.0", "1.2.0"))
        assert site.images() == {"compose-1.0.0.raw", "compose-1.2.0.raw"}


def test_a_version_without_an_extension_that_is_used_is_not_installed(site: Site) -> None:
    site.publish("1.0.0", "compose")
    site.publish("1.1.0")
    with running(run.ServerSettings(site.repository, site.path / "server.db", port=0)) as url:
        site.fetch(url, "1.1.0")  # the running version lacks it, too
        site.fetch(url, "1.0.0")
        with pytest.raises(
            MachineError, match=r"extension compose of 1\.1\.0 is not available"
        ) as e:
            site.fetch(url, "1.1.0")
    assert 'add "compose" to os.extensions' in e.value.message
    assert "--extensions compose" in e.value.hint


def test_a_missing_version_of_kubernetes_names_its_own_key_of_the_recipe(site: Site) -> None:
    site.system.path("/etc/proa/extensions/boot").write_text("kubernetes-1-34\n")
    site.publish("1.0.0")
    with (
        running(run.ServerSettings(site.repository, site.path / "server.db", port=0)) as url,
        pytest.raises(MachineError, match=r'add "1\.34" to os\.kubernetes'),
    ):
        site.fetch(url, "1.0.0")


def test_a_built_in_extension_is_needed_only_for_a_version_without_its_packages(site: Site) -> None:
    site.system.path("/usr/share/proa/extensions.json").write_text(
        '{"compose": ["docker-compose"]}'
    )
    site.system.path("/usr/share/proa/extensions.built-in").write_text("compose\n")
    site.publish("1.0.0", "compose")
    site.publish("1.1.0")
    site.publish("1.2.0", "compose")
    with running(run.ServerSettings(site.repository, site.path / "server.db", port=0)) as url:
        site.fetch(url, "1.0.0")
        site.fetch(url, "1.1.0", "docker-compose")
        assert site.images() == set()
        with pytest.raises(MachineError, match=r"extension compose of 1\.1\.0 is not available"):
            site.fetch(url, "1.1.0")
        site.fetch(url, "1.2.0")
    assert site.images() == {"compose-1.2.0.raw"}


def test_a_wrong_signature_is_not_blamed_on_the_recipe(site: Site) -> None:
    site.publish("1.0.0", "compose")
    site.system.path("/usr/share/proa/root.json").write_bytes(
        keys.init(site.path / "other-keys", NOW).read_bytes()
    )
    with (
        running(run.ServerSettings(site.repository, site.path / "server.db", port=0)) as url,
        pytest.raises(MachineError, match="not signed by the keys that this machine trusts"),
    ):
        site.fetch(url, "1.0.0")


def test_signatures_of_extensions_are_renewed_and_withdrawn_with_the_system(site: Site) -> None:
    site.publish("1.0.0", "compose")
    site.publish("1.1.0", "compose")
    site.publish("1.2.0")
    extension = publish.part(site.repository, "compose")
    before = repository.signatures(extension)
    later = NOW + timedelta(hours=20)
    repository.refresh(site.repository, site.path / "keys/online", later)
    assert repository.signatures(extension).timestamp > before.timestamp
    for name in ("1.1.0", "1.2.0"):
        repository.resign(site.repository, site.path / "keys", later, withdraw=name)
    listed = {one.version: one.withdrawn for one in repository.list_versions(extension)}
    assert listed == {"1.0.0": False, "1.1.0": True}


def test_only_what_the_server_has_for_this_version_is_listed_as_available(site, capsys):
    def states(server):
        site.system.path("/etc/proa/update.conf").write_text(f"SERVER={server}\n")
        capsys.readouterr()
        assert proactl.main(["extension", "list"], site.system) == 0
        return dict(line.split(maxsplit=1) for line in capsys.readouterr().out.splitlines())

    known = '{"lxc": [], "podman": [], "zfs": []}'
    site.system.path("/usr/share/proa/extensions.json").write_text(known)
    site.publish("1.0.0", "lxc")
    site.publish("1.1.0", "podman")
    with running(run.ServerSettings(site.repository, site.path / "server.db", port=0)) as url:
        assert states(f"{url}/v1/update/") == {
            "compose": "not downloaded yet",
            "lxc": "available",
            "podman": "not published",
            "zfs": "not published",
        }
    assert states(url)["lxc"] == states("disabled")["lxc"] == "server unreachable"
