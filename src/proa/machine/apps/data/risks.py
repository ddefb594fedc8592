"""Find the changes of a deployment that could lose data. No disk, network or clock."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath

from proa.machine.apps.data import volumes
from proa.machine.apps.databases import versions
from proa.machine.apps.errors import AppError
from proa.machine.apps.store import Model, Revision
from proa.wire.apps import Risk

_SECRET_NAME = re.compile("PASS|PWD|SECRET|TOKEN|KEY|SALT|CREDENTIAL", re.IGNORECASE)
_URL_WITH_PASSWORD = re.compile(r"://[^/:@]*:[^/@]+@")
_URL_WITHOUT_PASSWORD = re.compile(r"://[^/:@]*:@")


@dataclass(frozen=True)
class Finding:
    """Something that the owner must know before a deployment. It has no secrets."""

    sentence: str
    risk: Risk | None = None
    """What must be allowed first, if a mistake is more likely than intent."""
    advice: str = ""
    """What to do if it is a mistake."""


def check(findings: Collection[Finding], allowed: Collection[str]) -> None:
    """Raise :class:`AppError` for the first finding that the owner has not allowed."""
    for finding in findings:
        if finding.risk is not None and finding.risk not in allowed:
            hint = f"{finding.advice}; if you mean it, add --allow {finding.risk}"
            raise AppError(finding.sentence, hint=hint)


# --- Another project ------------------------------------------------------------------------------


def of_project(app: str, new: Revision, old: Revision) -> Iterator[Finding]:
    """Yield a finding if a revision seems to be of another project with the same name."""
    if new.origin and new.origin == old.origin:
        return
    is_elsewhere = bool(new.origin and old.origin)
    is_same_computer = is_elsewhere and _computer(new) == _computer(old)
    domains = [{route.domain for route in revision.routes} for revision in (new, old)]
    has_other_domains = all(domains) and domains[0].isdisjoint(domains[1])
    has_other_services = new.services.keys().isdisjoint(old.services)
    images = [_repositories(revision) for revision in (new, old)]
    has_other_images = images[0].isdisjoint(images[1]) and any(images)
    origin = f", from {old.origin}" if old.origin else ""
    running = f"{', '.join(sorted(domains[1] or old.services))}{origin}"
    sentence = f"this would replace another project named {app} ({running}), and get its volumes"
    if (
        (has_other_services and (is_elsewhere or not images[0] & images[1]))
        or (has_other_domains and (is_elsewhere or new.services.keys() != old.services.keys()))
        or (has_other_images and is_same_computer)
    ):
        yield Finding(sentence, Risk.OTHER_PROJECT, "give this one its own name with --name")
    elif is_same_computer:
        yield Finding(f"revision {old.number} was deployed from another directory, {old.origin}")


def _computer(revision: Revision) -> str:
    return revision.origin.partition(":")[0]


def _repositories(revision: Revision) -> set[str]:
    names = (service["image"] for service in revision.services.values() if "image" in service)
    return {re.sub(r"(:[^/]*)?(@.*)?$", "", name, count=1) for name in names}


# --- Volumes --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Storage:
    """A volume or a path that a service mounts."""

    service: str
    source: str
    """Docker's name of the volume, a path, or "" for an unnamed volume that does not exist yet."""
    target: str
    title: str
    is_writable: bool = True


def storage(revision: Revision, images: Mapping[str, Model]) -> list[Storage]:
    """Return what the services of a revision mount."""
    declared = revision.model.get("volumes", {})
    entries = []
    for name, service in revision.services.items():
        for mount in service.get("volumes", ()):
            source = mount.get("source", "")
            is_writable = not mount.get("read_only")
            if mount["type"] == "bind":
                title = f"the mount at {mount['target']} of {name}"
                entries.append(Storage(name, source, mount["target"], title, is_writable))
            elif source in declared:
                title = f"the volume {source}"
                entries.append(
                    Storage(name, declared[source]["name"], mount["target"], title, is_writable)
                )
        recorded = revision.volumes.get(name, {})
        for target in sorted({*recorded, *volumes.unnamed_targets(service, images.get(name, {}))}):
            title = f"the unnamed volume at {target} of {name}"
            entries.append(Storage(name, recorded.get(target, ""), target, title))
    return entries


def of_volumes(
    new: Collection[Storage], old: Collection[Storage], with_data: Collection[str]
) -> Iterator[Finding]:
    """Yield a finding for each volume that is left behind. ``with_data`` are sources."""
    old_services = {entry.service for entry in old}
    empty = [
        entry
        for entry in new
        if entry.is_writable and entry.source not in with_data
        if not any(_overlap(entry.source, other.source) for other in old)
    ]
    dropped = {
        entry.source: entry
        for entry in old
        if entry.is_writable and entry.source in with_data
        if not any(_overlap(entry.source, other.source) for other in new)
    }
    for entry in dropped.values():
        # A new service with a mount at the same path is probably the old one, renamed.
        successors = (
            other
            for other in empty
            if other.service == entry.service
            or (other.service not in old_services and other.target == entry.target)
        )
        if replacement := next(successors, None):
            yield Finding(
                f"{entry.title} would no longer be used, and {replacement.title} would start empty",
                Risk.NEW_VOLUMES,
                f"its data is in {entry.source}, so mount that",
            )
        else:
            yield Finding(f"{entry.title} is no longer used; its data stays in {entry.source}")


def _overlap(first: str, second: str) -> bool:
    if not (first.startswith("/") and second.startswith("/")):
        return first == second != ""
    paths = (PurePosixPath(first), PurePosixPath(second))
    is_machine = "/" in (first, second)
    return not is_machine and (paths[0].is_relative_to(second) or paths[1].is_relative_to(first))


# --- Secrets --------------------------------------------------------------------------------------


def of_secrets(new: Revision, old: Revision, unset: Collection[str]) -> Iterator[Finding]:
    """Yield a finding if a value of the running revision would be lost.

    ``unset`` are the variables that the new files use, and that have no value.
    """
    lacks_file = ".env" in old.named_files and ".env" not in new.named_files
    emptied = set()
    removed = set()
    for name in new.services.keys() & old.services.keys():
        values = _values(new.services[name])
        for key, before in _values(old.services[name]).items():
            after = values.get(key, "")
            is_secret = bool(_SECRET_NAME.search(key) or _URL_WITH_PASSWORD.search(before))
            if after == before or not before:
                continue
            if is_secret and lacks_file:
                emptied.add(f"{key} of {name}")
            elif key not in values:
                removed |= {f"{key} of {name}"} if is_secret else set()
            elif (is_secret and _is_empty(after)) or (unset and _lacks_part(after, before)):
                emptied.add(f"{key} of {name}")
    if emptied:
        cause = f", because these are not set: {', '.join(unset)}" if unset else ""
        yield Finding(
            f"{', '.join(sorted(emptied))} would lose the value of revision {old.number}{cause}",
            Risk.EMPTY_SECRETS,
            "get the file .env, or set the variables" if lacks_file or unset else "set the values",
        )
    if removed:
        yield Finding(f"these are no longer set: {', '.join(sorted(removed))}")


def _values(service: Model) -> dict[str, str]:
    values = {key: value or "" for key, value in service.get("environment", {}).items()}
    for key in ("command", "entrypoint"):
        if service.get(key):
            values[key] = " ".join(service[key])
    return values


def _is_empty(value: str) -> bool:
    return not value or bool(_URL_WITHOUT_PASSWORD.search(value))


def _lacks_part(after: str, before: str) -> bool:
    """Return whether a text is another one with some characters left out."""
    remaining = iter(before)
    return all(character in remaining for character in after)


# --- Formats --------------------------------------------------------------------------------------


def of_formats(
    new: Revision, old: Revision, new_images: Mapping[str, Model], old_images: Mapping[str, Model]
) -> Iterator[Finding]:
    """Yield a finding for each database whose previous version cannot read the files afterwards."""
    for name in sorted(new.services.keys() & old.services.keys()):
        after = versions.series(new.services[name], new_images.get(name, {}))
        before = versions.series(old.services[name], old_images.get(name, {}))
        if after and before and after.is_after(before):
            yield Finding(
                f"{name}: {before} may not read the data that {after} has written;"
                " to undo this later, use `proa apps rollback --with-data`"
            )
        elif after and before and before.is_after(after):
            yield Finding(f"{name}: {after} may not read the data that {before} has written")
