"""Keep the settings of an added document from being removed by the machine's own.

A boot removes these files if the machine's own document lacks their key. While a group or an
applied file has that key, the record has the claim "claim:IDENTITY@DOCUMENT".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # a boot without a document loads no changes
    from proa.machine.cloudconfig.changes import Change

_PREFIX = "claim:"


def claimed(record: Mapping[str, str]) -> set[str]:
    """Return the identities of the settings that added documents have."""
    claims = (name.removeprefix(_PREFIX) for name in record if name.startswith(_PREFIX))
    return {claim.rpartition("@")[0] for claim in claims}


def renewed(record: Mapping[str, str], changes: Iterable[Change], document: str) -> dict[str, str]:
    """Return the record with the claims of this version of a document, instead of its earlier."""
    from proa.machine.cloudconfig.changes import CLUSTER_CONF, WriteFile
    from proa.machine.system import KUBERNETES_CONF, PROXY_CONF
    from proa.machine.update import ENROL_TOKEN

    paths = (CLUSTER_CONF, KUBERNETES_CONF, PROXY_CONF, ENROL_TOKEN)
    names = {f"{_PREFIX}file:{path}@{document}": path for path in paths}
    written = {change.path for change in changes if isinstance(change, WriteFile)}
    # A push that forgets the key must not cost a cluster its control planes.
    ended = {name for name, path in names.items() if path != KUBERNETES_CONF}
    kept = {name: value for name, value in record.items() if name not in ended}
    return kept | {name: "" for name, path in names.items() if path in written}
