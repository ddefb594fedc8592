"""Build pairs of releases between which update payloads are measured.

They are built by Proa's factory with the packages of Proa's recipe, in the versions that Debian's
mirrors offer now. Mirrors have few old versions. If stable has several versions of a package (in
its main suite, its updates and its security updates), the lowest represents last month:

    A  last month: the lowest versions, and the older of stable's kernels
    B  A with today's openssl, curl and zlib: a small security update
    S  A with today's openssh, libssh2 and nghttp2: another small update
    C  today: the highest versions, and the newer kernel
    D  C with etcd and runc from the next Debian: Go programs from another compiler
    Q  C with systemd, glibc and runc from the next Debian, for quiet updates
    F  the next Debian

The suffix "u" means uncompressed kernel modules (.ko instead of .ko.xz), which makes a release
larger and may make updates smaller.
"""

from __future__ import annotations

import hashlib
import lzma
import re
import subprocess
import urllib.request
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cmp_to_key
from pathlib import Path

from proa.factory import build, cache, privileges, recipe
from proa.factory.debian import archive, sdk, snapshot
from proa.factory.debian.lock import Lock
from proa.progress import Report
from proa.wire import manifest
from proa.wire.architecture import HOST
from proa.wire.errors import UserError
from proa.wire.version import parse

STABLE = "trixie"
NEXT = "forky"
PAIRS: Mapping[str, tuple[str, str]] = {
    "small": ("A", "B"),
    "small-ssh": ("A", "S"),
    "monthly-nogo": ("A", "C"),
    "monthly": ("A", "D"),
    "monthly-ko": ("Au", "Du"),
    "quiet": ("C", "Q"),
    "major": ("C", "F"),
}
# The source packages that the small updates change.
SMALL: Mapping[str, tuple[str, ...]] = {
    "A": (),
    "B": ("openssl", "curl", "zlib"),
    "S": ("openssh", "libssh2", "nghttp2"),
}
# Packages that D takes from the next Debian.
GO = ("etcd-client", "etcd-server", "runc")
# Source packages that Q takes from the next Debian.
RUNTIME = ("src:systemd", "src:glibc", "src:runc")
# Stable has two versions of these, which differ only in the Go compiler. D measures its effect.
SAME = ("docker.io", "docker-cli")

_VERSIONS = {
    "A": "1.0.0",
    "B": "1.0.1",
    "S": "1.0.2",
    "C": "1.1.0",
    "D": "1.1.1",
    "Q": "1.1.2",
    "F": "2.0.0",
}
# The age of each release in days: real releases have different time stamps.
_DAYS_AGO = {"A": 30, "B": 23, "S": 22, "C": 1, "D": 0, "Q": 0, "F": 0}

# Like proa.factory.debian.tree, but with apt preferences and for any version of Python.
_INSTALL = r"""
set -e
mkdir -p /cache/apt
exec mmdebstrap --variant=minbase --mode=root --format=tar --architectures=amd64 \
  --aptopt='APT::Install-Recommends "false"' --aptopt='Acquire::Languages "none"' \
  --aptopt='APT::Sandbox::User "root"' "$@" \
  --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
  --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/info/*' \
  --skip=download/empty --skip=essential/unlink \
  --setup-hook='mkdir -p "$1"/var/cache/apt/archives "$1"/etc/kernel "$1"/etc/initramfs-tools' \
  --setup-hook='mount --bind /cache/apt "$1"/var/cache/apt/archives' \
  --setup-hook='cp /work/preferences "$1"/etc/apt/preferences.d/bench' \
  --customize-hook='umount "$1"/var/cache/apt/archives' \
  --customize-hook='find "$1"/usr/lib/python3* -name __pycache__ -prune -exec rm -rf {} +' \
  --customize-hook='chroot "$1" sh -c "python3 -m compileall -q -j0 \
    --invalidation-mode unchecked-hash /usr/lib/python3.* /usr/lib/python3/dist-packages"' \
  --customize-hook='[ ! -e /work/unpack ] ||
    find "$1"/usr/lib/modules -name "*.ko.xz" -exec xz -d {} +' \
  --customize-hook='for kernel in "$1"/usr/lib/modules/*; do depmod -b "$1" "${kernel##*/}"; done' \
  --include="$(paste -sd, /work/packages)" \
  "$(cat /work/suite)" /work/root.tar /work/sources.list
"""


@dataclass(frozen=True)
class State:
    """The packages of a release: sources (base URL and suite), names, and pins."""

    suites: tuple[tuple[str, str], ...]
    packages: tuple[str, ...]
    preferences: str = ""

    @property
    def sources_list(self) -> str:
        return "".join(f"deb {url} {suite} main\n" for url, suite in self.suites)


@dataclass(frozen=True)
class Offer:
    """A version of a binary package in a package index."""

    name: str
    version: str
    source: str


class Maker:
    """Builds releases in ``place``: ``releases/ID``, ``trees/ID.tar``, and links for each pair."""

    def __init__(self, place: Path, report: Report) -> None:
        privileges.require_root()
        self.place = place
        self.report = report
        # A separate cache, so that other builds do not delete the SDK of a running benchmark.
        self.cache = place / "cache"
        self.mirrors = archive.find_mirrors()
        self.tools = sdk.current(self.cache, report)[1]
        self._indices: dict[tuple[str, str], tuple[str, int]] = {}

    def pair(self, name: str) -> tuple[Path, Path]:
        """Return the two release directories of a pair. Build them if they are missing."""
        old, new = (self._linked(name, kind) for kind in PAIRS[name])
        return old, new

    def _linked(self, pair: str, kind: str) -> Path:
        release = self.release(kind)
        link = self.place / pair / kind
        link.parent.mkdir(parents=True, exist_ok=True)
        if not link.is_symlink():
            link.symlink_to(Path("..", "releases", kind))
        return release

    def release(self, kind: str) -> Path:
        """Return the release directory of ``kind``, such as "A" or "Au"."""
        target = self.place / "releases" / kind
        if not target.exists():
            root = self.cache / "root.json"
            root.write_text("{}")
            self.build(kind, _VERSIONS[kind[0]], root, target)
        return target

    def build(self, kind: str, version: str, root: Path, target: Path) -> None:
        """Build ``version`` from the packages of ``kind``, with ``root`` as its trusted root."""
        state = self.state(kind[0])
        packages = self._install(kind, state)
        archived = self._snapshot(state)
        epoch = archived.date - _DAYS_AGO[kind[0]] * 86400
        options = build.BuildOptions(
            parse(version), root, target, self.cache, compression="zstd", epoch=epoch
        )

        def report(text: str) -> None:
            self.report(f"release {kind}: {text}")

        build.build_from(packages, archived, self.tools, options, report)

    def state(self, kind: str) -> State:
        """Choose the packages of release ``kind`` from what the mirrors offer now."""
        stable = self.mirrors.suites()
        next_suite = (self.mirrors.archive, NEXT)
        names = recipe.load(recipe.DEFAULT).packages
        go_pins = pin(SAME, f"release n={STABLE}", 1001)
        later = f"release n={NEXT}"
        match kind:
            case "C":
                return State(stable, names, go_pins)
            case "D":
                stanzas = [go_pins, pin(["*"], later, 100), pin(GO, later, 990)]
                return State((*stable, next_suite), names, "\n".join(stanzas))
            case "Q":
                stanzas = [pin(["*"], later, 100), pin(RUNTIME, later, 990)]
                return State((*stable, next_suite), names, "\n".join(stanzas))
            case "F":
                return State((next_suite,), names)
        # A, B and S: of the packages in today's release, hold back those with an older version.
        today = manifest.load((self.release("C") / manifest.MANIFEST).read_bytes()).packages
        offers = [offer for base, suite in stable for offer in self._offers(base, suite)]
        held_offers = held_back([package.name for package in today], offers)
        held_offers = [offer for offer in held_offers if offer.source not in SMALL[kind]]
        pins = "\n".join(
            pin([offer.name], f"version {offer.version}", 1001) for offer in held_offers
        )
        meta = recipe.load(recipe.DEFAULT).kernel_package
        kernel = older_kernel(meta, self._offers(self.mirrors.archive, STABLE))
        return State(stable, tuple(sorted({*names, kernel} - {meta})), go_pins + "\n" + pins)

    def _install(self, kind: str, state: State) -> Path:
        target = self.place / "trees" / f"{kind}.tar"
        if target.exists():
            return target
        self.report(f"release {kind}: installing {len(state.packages)} packages with dependencies")
        target.parent.mkdir(parents=True, exist_ok=True)
        with cache.scratch(self.cache) as work:
            (work / "packages").write_text("\n".join(state.packages))
            (work / "suite").write_text(state.suites[0][1])
            (work / "sources.list").write_text(state.sources_list)
            (work / "preferences").write_text(state.preferences)
            if kind.endswith("u"):
                (work / "unpack").touch()
            # Not the factory's downloads, where packages that are not in its snapshot are deleted.
            downloads = self.cache / "bench-downloads"
            downloads.mkdir(exist_ok=True)
            options = [f"--aptopt={line}" for line in archive.apt_options()]
            epoch = self._snapshot(state).date
            self.tools.run(
                ["sh", "-c", _INSTALL, "sh", *options],
                work=work,
                epoch=epoch,
                binds={"/cache": downloads},
            )
            (work / "root.tar").rename(target)
        return target

    def _snapshot(self, state: State) -> Lock:
        """Return the state of the mirrors, for the manifest, as a lock without packages."""
        suites = {suite: self._index(base, suite) for base, suite in state.suites}
        indices = {suite: digest for suite, (digest, _) in suites.items()}
        return Lock((), date=max(date for _, date in suites.values()), indices=indices)

    def _index(self, base: str, suite: str) -> tuple[str, int]:
        if (base, suite) not in self._indices:
            text = fetch(f"{base}/dists/{suite}/InRelease").decode("utf-8", "replace")
            self._indices[base, suite] = snapshot.parse_release(text, _INDEX)
        return self._indices[base, suite]

    def _offers(self, base: str, suite: str) -> list[Offer]:
        packed = fetch(f"{base}/dists/{suite}/{_INDEX}")
        if hashlib.sha256(packed).hexdigest() != self._index(base, suite)[0]:
            raise UserError(f"the package index of {suite} does not match its Release file")
        return list(parse_index(lzma.decompress(packed).decode()))


_INDEX = f"main/binary-{HOST.name}/Packages.xz"


def fetch(url: str) -> bytes:
    # The scheme comes from the host's own apt configuration.
    with urllib.request.urlopen(url, timeout=60) as reply:  # noqa: S310
        data: bytes = reply.read(64 << 20)
    return data


def parse_index(text: str) -> Iterable[Offer]:
    """Yield the packages of a Packages file."""
    for block in text.split("\n\n"):
        pairs = re.findall(r"^(Package|Version|Source): (\S+)", block, re.MULTILINE)
        fields: dict[str, str] = dict(pairs)
        if name := fields.get("Package"):
            yield Offer(name, fields["Version"], fields.get("Source", name))


def held_back(names: Iterable[str], offers: Iterable[Offer]) -> list[Offer]:
    """Return the lowest offer of each wanted package that is offered in several versions."""
    by_name: dict[str, dict[str, Offer]] = {}
    for offer in offers:
        by_name.setdefault(offer.name, {})[offer.version] = offer
    candidates = {name: by_name[name] for name in names if len(by_name.get(name, ())) > 1}
    return [
        min(candidates[name].values(), key=cmp_to_key(compare))
        for name in sorted(candidates)
        if name not in SAME
    ]


def older_kernel(meta: str, offers: Iterable[Offer]) -> str:
    """Return the oldest kernel package for the metapackage ``meta``.

    Debian's point releases keep the previous kernel.
    """
    flavour = re.escape(meta.removeprefix("linux-image"))
    kernel = re.compile(rf"linux-image-\d[^-]*{flavour}")
    kernels = [offer for offer in offers if kernel.fullmatch(offer.name)]
    if not kernels:
        raise UserError(f"the mirror has no kernel for {meta}")
    return min(kernels, key=cmp_to_key(compare)).name


def compare(first: Offer, second: Offer) -> int:
    """Return -1, 0 or 1: the order of two versions by Debian's rules."""
    for relation, result in (("lt", -1), ("gt", 1)):
        command = ["dpkg", "--compare-versions", first.version, relation, second.version]
        if subprocess.run(command, check=False).returncode == 0:
            return result
    return 0


def pin(names: Iterable[str], to: str, priority: int) -> str:
    """Return a stanza of apt's preferences."""
    return f"Package: {' '.join(names)}\nPin: {to}\nPin-Priority: {priority}\n"


def changes(old: Path, new: Path) -> list[tuple[str, str, str]]:
    """Return the changed packages: name, old version and new version, "-" if there is none.

    The names of kernel packages contain a version, so a new kernel is a new package.
    """
    before, after = (
        {p.name: p.version for p in manifest.load((d / manifest.MANIFEST).read_bytes()).packages}
        for d in (old, new)
    )
    return [
        (name, before.get(name, "-"), after.get(name, "-"))
        for name in sorted({*before, *after})
        if before.get(name) != after.get(name)
    ]
