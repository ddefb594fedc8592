"""What the visitors of applications have noticed while their requests were held."""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True)
class Delays:
    """The requests from the beginning of a hold until the held ones were answered."""

    requests: int = 0
    failed: int = 0
    """Those with a status from 500, and those whose visitor has given up."""
    longest: float = 0.0
    """In seconds."""
    is_complete: bool = True
    """False if a machine has not reported, or its requests were still waiting."""

    def __add__(self, other: Delays) -> Delays:
        return Delays(
            self.requests + other.requests,
            self.failed + other.failed,
            max(self.longest, other.longest),
            self.is_complete and other.is_complete,
        )

    @property
    def sentence(self) -> str:
        slowest = f"the slowest waited {math.ceil(self.longest)} s"
        if self.failed:
            at_least = "" if self.is_complete else "At least "
            return f"{at_least}{self.failed} of {self.requests} requests failed; {slowest}."
        if not self.is_complete:
            return "Not all requests could be counted, so some may have failed."
        return (
            f"No request failed; {slowest}." if self.requests else "No request arrived meanwhile."
        )
