"""Remove what a recipe's removals leave behind: scripts without interpreter, and dangling links."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

_MAX_STEPS = 200  # links can form a loop


def remove(tree: Path, keep: Collection[str] = ()) -> None:
    """Remove the leftovers in ``/usr`` and ``/etc``, except for the absolute paths in ``keep``."""
    paths = {
        f"{directory.removeprefix(str(tree))}/{name}": Path(directory, name)
        for top in ("usr", "etc")
        for directory, directories, names in os.walk(tree / top)
        for name in (*directories, *names)
    }
    links = {name for name, path in paths.items() if path.is_symlink()}
    for name in sorted(paths.keys() - links - {*keep}):
        interpreters = _interpreters(paths[name])
        if interpreters and all(_is_missing(tree, interpreter) for interpreter in interpreters):
            paths[name].unlink()
    # Decide first: a link may lead through another one, as with /etc/alternatives.
    for name in [name for name in links if _is_missing(tree, name)]:
        paths[name].unlink()
    for file in tree.glob("usr/lib/tmpfiles.d/*.conf"):
        if not file.is_symlink() and f"/{file.relative_to(tree)}" not in keep:
            lines = file.read_text().splitlines(keepends=True)
            file.write_text("".join(line for line in lines if not _creates_dead_link(tree, line)))


def _interpreters(path: Path) -> list[str]:
    """Return where the interpreter of an executable script can be."""
    if not path.is_file() or not path.stat().st_mode & 0o111:
        return []
    with path.open("rb") as file:
        line = file.readline(256).decode(errors="replace")
    words = line[2:].split() if line.startswith("#!") else []
    if words[:1] != ["/usr/bin/env"]:
        return words[:1]
    names = [word for word in words[1:] if not word.startswith("-") and "=" not in word]
    return [str(Path(folder, name)) for name in names[:1] for folder in ("/usr/bin", "/usr/sbin")]


def _creates_dead_link(tree: Path, line: str) -> bool:
    """Return whether a line for systemd-tmpfiles creates a dangling link."""
    match line.split():
        case [_, "/etc/vconsole.conf", *_, "default/keyboard"]:
            return not (tree / "etc/default/keyboard").exists()
        case [kind, path, _, _, _, _, target] if kind.startswith("L") and "%" not in target:
            return _is_missing(tree, str(Path(path).parent / target))
    return False


def _is_missing(tree: Path, path: str) -> bool:
    """Return whether a path leads to nothing in /usr. Anywhere else, a machine may create it."""
    resolved = tree
    rest = path.split("/")
    for _ in range(_MAX_STEPS):
        if not rest:
            break
        part = rest.pop(0)
        if part == "..":
            resolved = resolved.parent if resolved != tree else tree
        elif (resolved / part).is_symlink():
            target = (resolved / part).readlink()
            resolved = tree if target.is_absolute() else resolved
            rest = [*str(target).split("/"), *rest]
        else:
            resolved /= part
    read_only = resolved.is_relative_to(tree / "usr") and not resolved.is_relative_to(
        tree / "usr/local"
    )
    return read_only and not resolved.exists()
