"""``proa.directories`` and ``proa.links``."""

from __future__ import annotations

from proa.machine.cloudconfig.changes import Directory, Link
from proa.machine.cloudconfig.document.table import Key, Section
from proa.machine.cloudconfig.document.types import FLAG, PATH, list_of, matching, table
from proa.machine.cloudconfig.keys.write_files import MODE, OWNER


class DirectoryKeys(Section):
    path = Key(PATH, "", "absolute path", required=True)
    permissions = Key(
        MODE,
        None,
        "octal mode; without it, an existing directory keeps its mode",
        mistaken=("mode",),
        safe=lambda meant: meant & 0o755 if meant else 0o700,
    )
    owner = Key(OWNER, None, "`user` or `user:group`")
    overwrite = Key(FLAG, False, "replaces a file or link; a directory is never emptied")


_TARGET = matching(lambda text: text.isprintable() and len(text.encode()) <= 1024, "a valid path")


class LinkKeys(Section):
    path = Key(PATH, "", "absolute path of the link", required=True)
    target = Key(_TARGET, "", "what it points to", required=True)
    hard = Key(FLAG, False, "creates a hard link instead of a symbolic one")
    owner = Key(OWNER, None, "`user` or `user:group`")
    overwrite = Key(FLAG, False, "replaces a file or another link")


def _directory(keys: DirectoryKeys) -> Directory:
    return Directory(keys.path, keys.permissions, keys.owner, keys.overwrite)


def _link(keys: LinkKeys) -> Link | None:
    target = PATH.read(keys.at("target")) if keys.hard else keys.target
    keys.whole.problems.survey.file(keys.at("path").advise, keys.path)
    if target == "/dev/null" and keys.path.startswith("/etc/systemd/system/"):
        keys.whole.problems.survey.turns_off(keys.at("path").advise, keys.path.rpartition("/")[2])
    return Link(keys.path, target, keys.hard, keys.owner, keys.overwrite) if target else None


DIRECTORIES = list_of(table(DirectoryKeys, _directory)).then(
    lambda _, directories: tuple(sorted(directories, key=lambda directory: directory.path))
)
LINKS = list_of(table(LinkKeys, _link))
