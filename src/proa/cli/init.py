"""Start your own operating system: write a recipe and a cloud-config to keep in git."""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from proa import paths
from proa.cli import options, progress
from proa.wire.errors import UserError

EPILOG = """\
This writes recipe.toml, cloud-config.yaml, README.md and .gitignore. It never changes a file that
exists.

examples:
  proa init my-os
  proa init my-os --server https://updates.example.org
  proa init --ssh-key ~/.ssh/work.pub

exit status: 0 all files exist now; 1 failed (the message says why); 2 wrong usage
"""

_RECIPE = """\
# What your releases contain. To test a change, run `proa try`.

[os]
# Start with Proa's own recipe. Lists in this file are added to its lists.
extends = "proa"
# Where machines reach your `proa serve`. Without it, only the test machine gets updates.
{server}
# The channel or group that machines follow.
group = "stable"

[packages]
# Debian packages to add, such as ["strace", "htop"].
include = []

[kernel]
# "cloud" is for virtual machines. Physical machines need "generic".
flavour = "cloud"

# Files to add, below /usr or /etc:
# [[files]]
# path = "/etc/sysctl.d/80-mine.conf"
# content = "vm.swappiness = 10\\n"
"""

_CONFIG = """\
#cloud-config
# The settings of a machine. To check them, run `proa config validate cloud-config.yaml`.

# hostname: web-1

# The public keys that can log in as the user core.
ssh_authorized_keys:{keys}
"""

_README = """\
# Our Proa

`recipe.toml` describes what releases contain. `cloud-config.yaml` configures a machine.

## Test a change

```sh
proa try      # build the recipe, update the test machine and print the verdict
proa ssh      # open a shell on the test machine
proa down     # remove it
proa config validate cloud-config.yaml
```

The first `proa try` creates the keys that sign your releases. `proa keys list` shows where they
are. Back them up, and keep them out of git.

## Ship a release

Check `server` in `recipe.toml` first. Each release needs a higher version than the last one.

```sh
proa build --recipe recipe.toml --version 1.1.0 --out release-1.1.0
proa publish release-1.1.0
proa image qemu --release release-1.1.0 --config cloud-config.yaml --out images
```

Start new machines from the image. To update existing ones, run this on the update server, which
needs the repository that `proa publish` wrote:

```sh
proa channel set stable 1.1.0
proa serve --listen 0.0.0.0:8080 --online-keys ~/.local/share/proa/keys/online
```
"""

_PUBLIC_KEY = re.compile(r"(?:ssh|ecdsa|sk)-\S+ AAAA[A-Za-z0-9+/]+=*(?: .*)?")
_URL = re.compile(r"https?://[\w\[][\w.:@%~\[\]-]*(?:/[\w./%~+-]*)?", re.ASCII)


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "directory",
        nargs="?",
        type=Path,
        default=Path(),
        metavar="DIR",
        help="where to write the files (default: the current directory)",
    )
    parser.add_argument(
        "--server", type=_update_url, metavar="URL", help="where machines reach `proa serve`"
    )
    parser.add_argument(
        "--ssh-key", type=Path, metavar="FILE", help="a public key (default: ~/.ssh/id_*.pub)"
    )


def run(args: argparse.Namespace) -> int:
    keys = _public_keys([args.ssh_key]) if args.ssh_key else _own_keys()
    if args.ssh_key and not keys:
        raise UserError(f"{args.ssh_key} has no public SSH key", hint="use the file ending in .pub")
    example = '# server = "https://updates.example.org/v1/update/"'
    listed = "".join(f"\n  - {json.dumps(key, ensure_ascii=False)}" for key in keys)
    files = {
        "recipe.toml": _RECIPE.format(
            server=f'server = "{args.server}"' if args.server else example
        ),
        "cloud-config.yaml": _CONFIG.format(keys=listed or " []"),
        "README.md": _README,
        ".gitignore": "# Releases and images\n/release-*/\n/*images/\n*.iso\n",
    }
    options.writable_directory(args.directory)
    args.directory.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        _create(args.directory / name, text)
    if not keys:
        progress.warn(
            "warning: found no SSH key in ~/.ssh/id_*.pub\n"
            "  Add your public key to cloud-config.yaml. `ssh-keygen` creates one."
        )
    _show_next(args.directory)
    return 0


def _update_url(text: str) -> str:
    if not _URL.fullmatch(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a URL like https://updates.example.org")
    return text.rstrip("/").removesuffix("/v1/update") + "/v1/update/"


def _own_keys() -> list[str]:
    files = sorted(Path.home().glob(".ssh/id_*.pub"))
    return _public_keys([f for f in files if f.is_file() and not f.name.endswith("-cert.pub")])


def _public_keys(files: Sequence[Path]) -> list[str]:
    text = "\n".join(file.read_text("utf-8", errors="replace") for file in files)
    lines = (" ".join(line.split()) for line in text.splitlines())
    return list(dict.fromkeys(filter(_PUBLIC_KEY.fullmatch, lines)))


def _create(path: Path, text: str) -> None:
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        print(f"Kept {path}, which exists already")
    else:
        print(f"Wrote {path}")


def _show_next(directory: Path) -> None:
    proa = paths.command()
    print("\nNext:")
    if not directory.samefile("."):
        print(f"  cd {shlex.quote(str(directory))}")
        if os.sep in proa:
            proa = shlex.quote(str(Path(proa).absolute()))
    print(f"  {proa} try    # build recipe.toml, update the test machine and print the verdict")
    print(f"  {proa} ssh    # open a shell on the test machine")
    print("\nREADME.md has the commands that ship a release.")
