"""Snapshots: the state of Debian's archive at one time, so that builds are reproducible.

A snapshot is a directory with a ``sources.list`` and the package indices in ``lists``, which the
host's apt has downloaded and verified. Builds install packages from these indices and not from the
mirror's current ones. Two builds from one snapshot therefore use the same packages, and apt checks
each package against its hash in the index.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC
from email.utils import parsedate_to_datetime
from pathlib import Path

from proa.factory import atomic, cache
from proa.factory.debian import archive
from proa.factory.progress import Report
from proa.wire.errors import UserError

# Seconds until Proa checks the mirrors for new packages.
FRESH_FOR = 24 * 3600

_INDEX = f"main/binary-{archive.ARCHITECTURE}/Packages"

# apt does not download empty indices. A new suite of updates has one.
_EMPTY = hashlib.sha256().hexdigest()

# apt's errors about packages that the mirror no longer has, or has in another version.
_OUTDATED = re.compile(
    r"Failed to fetch .*( 40[34] | 410 |File not found|Hash Sum mismatch|unexpected size)"
)

_UNKNOWN = re.compile(r"^E: (?:Unable to locate package |Package ')([^\s']+)", re.MULTILINE)

# apt's messages about a mirror that is down. After any other one, the mirror cannot be trusted.
_UNREACHABLE = re.compile(
    r"Could not (connect|resolve|wait|handshake)|Unable to connect|failure resolving"
    r"|Something wicked|Cannot initiate|Connection (failed|timed out|reset)|Error reading from"
    r"|Invalid response from proxy|  (408|429|5\d\d) |does not have a Release file"
    r"|Some index files failed"
)

# The packages that mmdebstrap always installs.
_MINBASE = ("?essential", "?priority(required)", "apt")

_COUNT = re.compile(r"\d+ of \d+")

_FETCH_HINT = "check the network, and that `apt-get update` works on this machine"


class OutdatedSnapshot(UserError):
    """The mirror no longer has the packages of a snapshot."""


class Unreachable(UserError):
    """The mirror does not answer."""


@dataclass(frozen=True)
class Snapshot:
    """The state of the archive in ``directory``.

    ``indices`` maps each suite to the sha256 of its package index. ``date`` is when the newest
    suite was released, in seconds since 1970, and the time stamp of all files in a build.
    ``warning`` says why it may lack security fixes.
    """

    indices: Mapping[str, str]
    date: int
    directory: Path
    warning: str = field(default="", compare=False)

    @property
    def key(self) -> str:
        """A short hash of the snapshot's content. It does not depend on the mirror."""
        text = "".join(f"{suite} {self.indices[suite]}\n" for suite in sorted(self.indices))
        return _short(f"{text}{self.date}\n")


def current(
    mirrors: archive.Mirrors, caches: Path, *, refresh: bool = False, keyring: str = archive.KEYRING
) -> Snapshot:
    """Return the current snapshot. Check the mirrors every :data:`FRESH_FOR` seconds.

    If the mirrors are unreachable, return the cached snapshot with a warning. Lists that cannot be
    verified raise :class:`UserError`.
    """
    pointer = caches / "snapshot"
    with cache.locked(caches / "snapshots.lock"):
        cached = None
        if pointer.exists():
            cached = _cached(caches / "snapshots" / pointer.read_text().strip(), mirrors)
        if cached and not refresh and -60 < time.time() - pointer.stat().st_mtime < FRESH_FOR:
            return cached
        try:
            fetched = _fetch(mirrors, caches, keyring)
        except Unreachable:
            if not cached or refresh:
                raise
            problem = "the Debian mirror is unreachable; using the package lists of"
            return replace(cached, warning=f"{problem} {day(cached.date)}")
        if cached and fetched.date < cached.date:
            problem = f"the mirror's package lists went back from {day(cached.date)} to"
            return replace(fetched, warning=f"{problem} {day(fetched.date)}")
        atomic.write(pointer, fetched.directory.name.encode())
        cache.prune(caches)
        prune_downloads(caches)
        return fetched


def day(seconds: float) -> str:
    """Return the date of a time in seconds since 1970."""
    return time.strftime("%Y-%m-%d", time.gmtime(seconds))


def _cached(directory: Path, mirrors: archive.Mirrors) -> Snapshot | None:
    """Return the snapshot in ``directory``, if it is complete and from these mirrors."""
    try:
        if (directory / "sources.list").read_text() != mirrors.sources_list():
            return None
        snapshot = load(directory)
    except (OSError, ValueError):
        return None
    cache.used(directory)
    return snapshot


def load(directory: Path) -> Snapshot:
    """Read a snapshot, and check the indices against the Release files.

    apt has verified the signatures of the Release files. Raises :class:`OSError` or
    :class:`ValueError` if a file is missing or modified.
    """
    indices: dict[str, str] = {}
    newest, warning = 0, ""
    for suite in archive.SUITES:
        release = _list(directory, f"_dists_{suite}_InRelease").read_text("utf-8", "replace")
        expected, date = parse_release(release, _INDEX)
        # The host's apt can be set to accept expired lists.
        until = re.search(r"^Valid-Until: (.+)$", release, re.MULTILINE)
        if until and (end := parsedate_to_datetime(until[1]).timestamp()) < time.time():
            warning = f"the package lists of {suite} expired on {day(end)}"
        if expected != _EMPTY:
            index = _list(directory, f"_dists_{suite}_{_INDEX.replace('/', '_')}")
            with index.open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() != expected:
                    raise ValueError(f"{index} does not match its Release file")
        indices[suite] = expected
        newest = max(newest, date)
    return Snapshot(indices, newest, directory, warning)


def _list(directory: Path, ending: str) -> Path:
    matches = [path for path in (directory / "lists").iterdir() if path.name.endswith(ending)]
    if len(matches) != 1:
        raise ValueError(f"{directory}/lists has {len(matches)} files *{ending}, not one")
    return matches[0]


def parse_release(text: str, index: str) -> tuple[str, int]:
    """Return the sha256 of ``index`` and the date in seconds from an InRelease file."""
    date = re.search(r"^Date: (.+)$", text, re.MULTILINE)
    digest = re.search(
        rf"^SHA256:\n(?: .+\n)*? ([0-9a-f]{{64}}) +[0-9]+ {re.escape(index)}$", text, re.MULTILINE
    )
    if date is None or digest is None:
        raise ValueError(f"no Date or no {index} in the Release file")
    return digest.group(1), int(parsedate_to_datetime(date.group(1)).astimezone(UTC).timestamp())


def _fetch(mirrors: archive.Mirrors, caches: Path, keyring: str) -> Snapshot:
    """Download and verify the indices with apt, and put the snapshot into the cache."""
    with cache.scratch(caches) as work:
        directory = work / "snapshot"
        (directory / "lists").mkdir(parents=True)
        (directory / "sources.list").write_text(mirrors.sources_list())
        _update(work, directory / "sources.list", keyring)
        for file in (work / "lists").iterdir():
            if file.is_file() and file.name != "lock":
                # For a mirror on this host, apt only makes links.
                shutil.copyfile(file, directory / "lists" / file.name)
        try:
            fetched = load(directory)
        except ValueError as error:
            raise UserError(
                f"the Debian mirror is inconsistent: {error}", hint=_FETCH_HINT
            ) from None
        # The names of the index files depend on the mirrors' URLs.
        target = caches / "snapshots" / _short(fetched.key + mirrors.sources_list())
        target.parent.mkdir(exist_ok=True)
        if _cached(target, mirrors) is None:
            cache.remove(target)
            directory.rename(target)
    return replace(fetched, directory=cache.used(target))


def _update(work: Path, sources: Path, keyring: str) -> None:
    """Run ``apt-get update`` with its state in ``work``."""
    trusted = work / "trusted"
    (work / "lists/partial").mkdir(parents=True)
    trusted.mkdir()
    shutil.copyfile(keyring, trusted / "archive.gpg")
    if own := archive.own_keyring():
        # apt recognizes the format of a keyring by its name.
        (trusted / ("own.asc" if own.lstrip().startswith(b"-----") else "own.gpg")).write_bytes(own)
    try:
        result = subprocess.run(
            ["apt-get", "update", "--error-on=any", "-qq"],
            env=_apt_environment(work, sources, {"Dir::Etc::trustedparts": trusted}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
    except FileNotFoundError:
        raise UserError(
            "apt-get is not installed", hint="build on Debian or Ubuntu, or install apt"
        ) from None
    if result.returncode != 0:
        tail = "\n".join(f"  {line}" for line in result.stderr.splitlines()[-8:])
        problems = re.findall(r"^[EW]: .*", result.stderr, re.MULTILINE)
        if problems and all(map(_UNREACHABLE.search, problems)):
            raise Unreachable(f"cannot read the Debian mirror:\n{tail}", hint=_FETCH_HINT)
        raise UserError(
            f"cannot verify the package lists of the Debian mirror:\n{tail}",
            hint="update debian-archive-keyring, check the clock, or use another PROA_MIRROR",
        )


def download(
    state: Snapshot,
    names: Iterable[str],
    packages: Path,
    report: Report,
    stage: str,
    base: Iterable[str] = _MINBASE,
    installed: Path | None = None,
) -> None:
    """Download packages, ``base`` and all dependencies to the directory ``packages``.

    mmdebstrap could do this, but would not report its progress. Packages that the tree
    ``installed`` has are skipped. Raises :class:`UserError` if a package is not available.
    """
    report(stage)
    (packages / "partial").mkdir(parents=True, exist_ok=True)
    command = ["apt-get", "install", "--download-only", "--yes", "-qq", "-o", "APT::Status-Fd=1"]
    with tempfile.TemporaryDirectory() as work:
        # apt adds directories to its lists, so do not let it use the snapshot itself.
        lists = Path(work) / "lists"
        lists.mkdir()
        for file in (state.directory / "lists").iterdir():
            (lists / file.name).symlink_to(file.absolute())
        settings = {"Dir::Cache::archives": packages}
        if installed:
            settings["Dir::State::status"] = installed / "var/lib/dpkg/status"
        process = subprocess.Popen(
            [*command, *base, *names],
            env=_apt_environment(Path(work), state.directory / "sources.list", settings),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        errors = ""
        with process:
            try:
                for line in process.stdout or ():
                    if line.startswith("dlstatus:") and (count := _COUNT.search(line)):
                        report(f"{stage}: {count[0]}")
                    elif line.startswith("E: "):
                        errors += line
            except BaseException:
                process.kill()
                raise
    if _OUTDATED.search(errors) or _UNKNOWN.search(errors):
        raise failure("cannot download the packages", errors)


def _apt_environment(work: Path, sources: Path, more: Mapping[str, str | Path]) -> dict[str, str]:
    """Return an environment in which apt uses the directory ``work`` and not those of the host."""
    settings = {
        "Dir::Etc::main": "/dev/null",
        "Dir::Etc::parts": "/dev/null",
        "Dir::Etc::sourcelist": sources,
        "Dir::Etc::sourceparts": "/dev/null",
        "Dir::Etc::preferences": "/dev/null",
        "Dir::Etc::preferencesparts": "/dev/null",
        "Dir::Etc::trusted": "/dev/null",
        "Dir::State": work,
        "Dir::State::status": "/dev/null",
        "Dir::Cache": work / "apt-cache",
        # These large files are not needed.
        "Dir::Cache::pkgcache": "",
        "Dir::Cache::srcpkgcache": "",
        "APT::Architecture": archive.ARCHITECTURE,
        "APT::Architectures": archive.ARCHITECTURE,
        "APT::Sandbox::User": "root",
        "Acquire::Languages": "none",
        "Acquire::Retries": "2",
        "APT::Install-Recommends": "false",
        **more,
    }
    lines = [f'{name} "{value}";' for name, value in settings.items()]
    file = work / "apt.conf"
    file.write_text("\n".join([*lines, *archive.apt_options()]) + "\n")
    return {**os.environ, "APT_CONFIG": str(file), "LC_ALL": "C.UTF-8"}


def mmdebstrap(directory: str | Path, packages: str | Path) -> list[str]:
    """Return the command that installs packages from the snapshot in ``directory``.

    Downloads are kept in ``packages``. This needs a private mount namespace.
    """
    return [
        *("mmdebstrap", "--variant=minbase", "--mode=root"),
        f"--architectures={archive.ARCHITECTURE}",
        '--aptopt=APT::Install-Recommends "false"',
        '--aptopt=Acquire::Languages "none"',
        *(f"--aptopt={line}" for line in archive.apt_options()),
        *(f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("man", "locale", "doc")),
        *pinned(directory),
        *kept_downloads(packages),
    ]


def pinned(directory: str | Path) -> list[str]:
    """Return the options that make mmdebstrap install from the snapshot in ``directory``.

    The indices are copied, because mmdebstrap deletes them at the end.
    """
    lists = f"{shlex.quote(str(directory))}/lists"
    return ["--skip=update", f'--setup-hook=cp {lists}/* "$1"/var/lib/apt/lists/']


def kept_downloads(packages: str | Path) -> list[str]:
    """Return the options that make mmdebstrap keep downloaded packages in ``packages``.

    The directory is mounted over apt's own, and unmounted before mmdebstrap deletes that. This
    needs a private mount namespace.
    """
    inside = '"$1"/var/cache/apt/archives'
    mount = f"mkdir -p {inside} && mount --bind {shlex.quote(str(packages))} {inside}"
    return [
        '--aptopt=APT::Sandbox::User "root"',
        "--skip=download/empty",
        "--skip=essential/unlink",
        f"--setup-hook={mount}",
        f"--customize-hook=umount {inside}",
    ]


def failure(what: str, output: str) -> UserError:
    """Return the error for a failed installation with apt's ``output``."""
    if unknown := _UNKNOWN.findall(output):
        return UserError(
            f"Debian 13 has no package {', '.join(unknown)} in its component main",
            hint="check the names of the packages in the recipe",
        )
    lines = output.splitlines()
    if missing := [line for line in lines if _OUTDATED.search(line)]:
        tail = "\n".join(f"  {line}" for line in missing[:5])
        return OutdatedSnapshot(
            f"{what}: the mirror does not have packages that are in its index:\n{tail}",
            hint="the mirror has newer packages, or is being updated; try again with --refresh",
        )
    tail = "\n".join(lines[-15:])
    hint = "check that `apt-get update` works on this machine"
    return UserError(f"{what}:\n{tail}", hint=hint)


def prune_downloads(caches: Path) -> None:
    """Remove downloaded packages that are in no cached snapshot."""
    listed: set[str] = set()
    for index in (caches / "snapshots").glob("*/lists/*_Packages"):
        with index.open(encoding="utf-8", errors="replace") as file:
            listed.update(Path(line.strip()).name for line in file if line.startswith("Filename:"))
    for package in (caches / "downloads/apt").glob("*.deb"):
        # apt adds the epoch of the version, which the archive leaves out: x_1%3a2.0_all.deb
        if re.sub(r"_\d+%3a", "_", package.name) not in listed:
            package.unlink(missing_ok=True)


def _short(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
