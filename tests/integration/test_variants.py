"""One version has a variant for each kernel, on its way from the factory to the machines."""

import dataclasses
import shutil
from datetime import UTC, datetime, timedelta

import pytest

from proa.factory.signing import repository, sweep
from proa.factory.signing.storage import current_state
from proa.machine.system.errors import Code
from proa.server.backup import files as backup
from proa.wire import manifest, variant
from support import hosts, machine, payload_releases, released, releases
from support.hosts import Host
from support.updater import world_at

GENERIC = "amd64-generic"
KERNELS = {"cloud": "6.12.0-1-cloud-amd64", "generic": "6.12.0-1-amd64"}


def build(directory, name):
    """Write a release with both variants, and without real images."""
    both = (
        releases.make_release(directory / f"{f}-{name}", name, content=f.encode()) for f in KERNELS
    )
    return releases.combine(*both)


def build_real(directory, name):
    both = (
        payload_releases.make_release(directory / f"{f}-{name}", name, f.encode()) for f in KERNELS
    )
    return releases.combine(*both)


def contents(directory):
    files = (file for file in directory.rglob("*") if file.is_file())
    return {file.relative_to(directory): file.read_bytes() for file in files}


@pytest.fixture
def owner(tmp_path):
    host = Host(tmp_path / "owner")
    host.ok("keys init")
    return host


@pytest.fixture
def world(tmp_path, monkeypatch):
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with world_at(tmp_path) as opened:
        yield opened


def ship(world, default):
    """Offer 1.1.0 with both variants, and return their root hashes by flavour."""
    hashes, directories = {}, []
    for flavour in KERNELS:
        one = dataclasses.replace(machine.make_release(f"1.1.0-{flavour}"), version="1.1.0")
        one.content[manifest.UKI] = machine.make_uki("1.1.0", one.root_hash)
        world.machine.releases[one.root_hash], hashes[flavour] = one, one.root_hash
        directories.append(one.write(world.path / flavour))
    release = releases.combine(*directories, default=default)
    repository.publish(release, world.repository, world.path / "keys", world.now)
    world.offer("1.1.0")
    return hashes


def install_kernel(world, flavour):
    world.system.path(variant.FILE).write_text(f"amd64-{flavour}\n")


@pytest.mark.parametrize(("own", "default"), [("generic", "cloud"), ("cloud", "generic")])
def test_a_machine_installs_its_own_variant(world, own, default):
    install_kernel(world, own)
    hashes = ship(world, default)
    assert world.proactl("update") == 0
    assert world.machine.boot().root_hash == hashes[own]


def test_a_variant_that_the_default_manifest_does_not_list_is_rejected(world, capsys):
    install_kernel(world, "generic")
    ship(world, "cloud")

    def swap(targets):
        own, default = (f"1.1.0/{name}manifest.json" for name in (f"{GENERIC}.", ""))
        wrong = targets.targets[own]
        wrong.hashes, wrong.length = (
            targets.targets[default].hashes,
            targets.targets[default].length,
        )
        name = f"{wrong.hashes['sha256']}.{{}}manifest.json"
        folder = world.repository / "targets/1.1.0"
        shutil.copyfile(folder / name.format(""), folder / name.format(f"{GENERIC}."))

    repository.resign(world.repository, world.path / "keys", world.now, change=swap)
    assert world.proactl("update") == Code.METADATA_UNTRUSTED
    assert f"is not the manifest of {GENERIC}" in capsys.readouterr().err


def test_each_variant_gets_deltas_from_the_same_kernel(tmp_path):
    alice, server = hosts.with_keys(tmp_path)
    with server.serving() as url:
        alice.log_in(server, url)
        # An earlier release has only the generic kernel, as its default.
        old = payload_releases.make_release(tmp_path / "old", "1.0.0", b"generic")
        alice.ok(f"publish {old} --no-payloads")
        new = build_real(tmp_path, "1.1.0")
        source = manifest.load((old / manifest.MANIFEST).read_bytes()).root_hash[:16]
        made = alice.json(f"publish {new}")["payloads"]
        assert made.keys() == {
            "full.payload",
            f"{GENERIC}.full.payload",
            f"{GENERIC}.from-{source}.payload",
        }
        assert alice.json(f"publish {new} --dry-run")["to_make"] == []
        assert f"  {GENERIC}" in alice.ok("repo list").out
        (changed,) = alice.json("changes 1.0.0 1.1.0")["variants"]
        assert (changed["name"], changed["download"]["kind"]) == (GENERIC, "delta")
        alice.ok(f"repo fetch 1.1.0 --out {tmp_path}/fetched")
    assert contents(tmp_path / "fetched") == contents(new)


@pytest.mark.slow
def test_the_owner_reviews_and_signs_all_variants(tmp_path):
    alice, server = hosts.with_keys(tmp_path)
    builder = Host(tmp_path / "builder")
    alice.ok(f"keys builder --out {builder.home}/keys")
    with server.serving() as url:
        alice.log_in(server, url)
        builder.log_in(server, url, "publish")
        alice.ok(f"publish {build_real(tmp_path, '1.0.0')} --no-payloads")
        server.ok("channel set stable 1.0.0")
        builder.ok(f"publish {build_real(tmp_path, '1.1.0')} --to-sign --no-full")
        shown = " ".join(alice.ok("sign --yes --no-rollout").out.split())
        assert f"{GENERIC}: " in shown and shown.count("(delta from 1.0.0)") == 2
        listed = alice.json("repo list")["versions"][-1]
        assert (listed["other_variants"], listed["incomplete"]) == ([GENERIC], False)

        cloud = releases.edit(builder.release("1.2.0"), kernel=KERNELS["cloud"])
        builder.ok(f"publish {cloud} --to-sign --no-payloads")
        assert f"{GENERIC} cannot update" in alice.ok("sign --dry-run").out
        assert f"1.1.0 has the variant {GENERIC}" in alice.ok(f"publish {cloud} --no-payloads").err
        assert f"Variant {GENERIC}: not in 1.2.0" in alice.ok("changes 1.1.0 1.2.0").out


def test_a_release_with_a_missing_or_foreign_variant_is_not_published(owner, tmp_path):
    release = build(tmp_path, "1.0.0")
    releases.make_release(release / "variants" / GENERIC, "1.0.0", content=b"other")
    assert "does not belong" in owner.run(f"publish {release}").err
    shutil.rmtree(release / "variants")
    assert owner.run(f"publish {release}").status == 4
    assert not owner.repository.exists()


def test_a_withdrawn_release_leaves_only_the_manifests_of_its_variants(owner, tmp_path):
    for name in ("1.0.0", "1.1.0"):
        owner.ok(f"publish {build(tmp_path, name)} --no-payloads")
    owner.ok("repo withdraw 1.0.0")
    sweep.sweep(owner.repository, (), datetime.now(UTC) + timedelta(days=2))
    left = {file.name[65:] for file in owner.repository.glob("targets/1.0.0/*")}
    assert left == {"manifest.json", f"{GENERIC}.manifest.json"}
    saved = [name for name, _ in backup.of_repository(owner.repository, releases=False)]
    assert sum(name.endswith(f".{GENERIC}.manifest.json") for name in saved) == 2


_OLD_MACHINE = """
import shutil, sys
from pathlib import Path
from proa.machine.commands import proactl
from proa.machine.system.machine import Completed
try:
    from proa.server import catalogue
except ImportError:  # it has moved in 0.3.0
    from proa.server.repository import catalogue
from proa.cli import main
sys.path.append(sys.argv[1])
from support.machine import Machine, make_release

world = Path(sys.argv[2])
machine = Machine(world / "old", "uefi", make_release("1.0.0"))
for name in ("usr/share/proa", "etc/proa"):
    shutil.copytree(world / "machine" / name, machine.root / name)
machine.verity = lambda command: Completed(0, "")
assert proactl.main(["update"], machine.system()) == 0
assert sorted(catalogue.load(world / "repository").releases) == ["1.0.0", "1.1.0"]
options = ["--repo", str(world / "repository"), "--keys", str(world / "keys")]
for version in ("1.0.0", "1.1.0"):
    assert main.main(["repo", "withdraw", version, *options]) == 0
"""


@pytest.mark.slow
@pytest.mark.parametrize("commit", released.COMMITS[1:])
def test_released_programs_install_the_default_variant_and_withdraw_all(world, commit):
    install_kernel(world, "cloud")
    # If a machine reports no variant, the server takes it from the release that the machine runs.
    running = releases.edit(releases.make_release(world.path / "1.0.0"), kernel=KERNELS["cloud"])
    repository.publish(running, world.repository, world.path / "keys", world.now)
    ship(world, "cloud")
    old = released.sources(commit)
    released.python(old, "-c", _OLD_MACHINE, old / "tests", world.path)
    usr = (world.path / "cloud" / manifest.USR).read_bytes()
    assert any(one.read_bytes().startswith(usr) for one in world.path.glob("old/dev/vda?"))
    assert current_state(world.repository).targets.targets == {}
