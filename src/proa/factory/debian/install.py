"""Make mmdebstrap install exactly the packages of a lock, without a mirror."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path

from proa.factory.debian import apt, archive, deb, store
from proa.factory.debian.lock import Locked
from proa.wire.architecture import HOST
from proa.wire.errors import UserError

# With --dpkgopt, mmdebstrap would start a slow filter for each essential package. The directories
# keep their time stamps, which reach the image.
_NO_DOCUMENTATION = """
for name in doc info locale man; do
    echo "path-exclude=/usr/share/$name/*"
    directory=$1/usr/share/$name
    [ -d "$directory" ] || continue
    modified=$(stat -c %y "$directory")
    rm -rf "$directory"/*
    touch -d "$modified" "$directory"
done > "$1"/etc/dpkg/dpkg.cfg.d/99mmdebstrap
"""


def make_source(directory: Path, packages: Sequence[Locked], kept: Path) -> None:
    """Create ``directory`` with a ``sources.list``, its ``lists``, and the files in ``packages``.

    ``kept`` is the store. apt finds all files as if it had downloaded them.
    """
    (directory / "lists").mkdir(parents=True)
    (directory / "packages/partial").mkdir(parents=True)
    files = {package: store.path(kept, package) for package in packages}
    for package, file in files.items():
        deb.place(file, directory / "packages" / deb.file_name(package))
    apt.write_local_index(directory / "lists", deb.stanzas(files), HOST.name)
    (directory / "sources.list").write_text(apt.LOCAL_SOURCE)


def mmdebstrap(
    source: str | Path, packages: Sequence[Locked], target: str | Path, *options: str
) -> list[str]:
    """Return the command that installs from :func:`make_source`. It needs a mount namespace."""
    quoted = shlex.quote(str(source))
    inside = '"$1"/var/cache/apt/archives'
    return [
        *("mmdebstrap", "--variant=minbase", "--mode=root"),
        f"--architectures={HOST.name}",
        '--aptopt=APT::Install-Recommends "false"',
        '--aptopt=Acquire::Languages "none"',
        '--aptopt=APT::Sandbox::User "root"',
        f"--extract-hook={_NO_DOCUMENTATION}",
        *("--skip=update", "--skip=download/empty", "--skip=essential/unlink"),
        f'--setup-hook=cp {quoted}/lists/* "$1"/var/lib/apt/lists/',
        f"--setup-hook=mkdir -p {inside} && mount --bind {quoted}/packages {inside}",
        f"--customize-hook=umount {inside}",
        f"--include={','.join(package.name for package in packages)}",
        *options,
        *(archive.SUITE, str(target), f"{source}/sources.list"),
    ]


def failure(what: str, output: str) -> UserError:
    """Return the error for a failed installation with mmdebstrap's ``output``."""
    hint = "if a new version of a package fails, hold the previous one in the recipe"
    return UserError(f"cannot install {what}:\n{apt.tail(output, 15)}", hint=hint)
