"""Machines reject corrupt metadata and manifests.

See ``fuzz.metadata``. ``PROA_MUTATIONS`` is the number of cases; the default takes a few seconds.
"""

from __future__ import annotations

import os
from pathlib import Path

from fuzz import metadata
from support import effort

CASES = int(os.environ.get("PROA_MUTATIONS", effort.cases(500)))


def test_altered_metadata_is_rejected_with_a_reason(tmp_path: Path) -> None:
    results = metadata.run(metadata.make(tmp_path), range(CASES))
    # Each case checks that the machine accepts its file only if the damage cannot matter.
    refused = {result.partition(":")[0] for result in results if "refused" in result}
    assert refused == set(metadata.ROLES)
