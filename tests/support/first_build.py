"""Do with the host's apt what the first build does, and print the result as JSON.

This needs only the standard library, so it also runs with the Python of the build tools.
"""

import json
from pathlib import Path

from proa.factory.debian import archive, snapshot
from proa.factory.debian.locking import Locker
from proa.factory.debian.resolve import Request
from proa.wire.errors import UserError


def main(work: Path) -> dict:
    # The key of the tests' archive takes the place of Debian's.
    snapshot.current.__kwdefaults__["keyring"] = work / "trusted.gpg.d/test.gpg"
    lines: list[str] = []
    mirrors = archive.find_mirrors()
    result = {"mirrors": [mirrors.archive, mirrors.security], "packages": [], "error": ""}
    try:
        made = Locker(work / "cache", work / "store", lines.append).make(Request(("a", "b"), ()))
        result["packages"] = [package.name for package in made.lock.packages]
    except UserError as error:
        result["error"] = f"{error.message}\n{error.hint}"
    return result | {"warnings": [line for line in lines if line.startswith("warning")]}


if __name__ == "__main__":
    print(json.dumps(main(Path.cwd())))
