"""The result of reading a source."""

from __future__ import annotations

from proa.machine.cloudconfig.document import Problem
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.wire.record import dataclass, field, replace


@dataclass(frozen=True)
class Tried:
    """An attempt to read a source: the time it took in seconds, and the result."""

    name: str
    seconds: float
    outcome: str


@dataclass(frozen=True)
class Source:
    """The documents and metadata from one source.

    ``follow`` is the URL of the user-data, to be read when there is a network. With
    ``follow_seed``, it has all files of NoCloud. ``fallback`` is the user-data if that fails.
    """

    name: str
    metadata: Metadata
    user_data: bytes | None = field(repr=False)
    problems: tuple[Problem, ...] = ()
    vendor_data: bytes | None = field(default=None, repr=False)
    tried: tuple[Tried, ...] = ()
    follow: str = field(default="", repr=False)
    follow_seed: bool = False
    fallback: bytes | None = field(default=None, repr=False)

    def plus(self, *problems: Problem) -> Source:
        """Return this source with more problems."""
        return replace(self, problems=(*self.problems, *problems))

    @property
    def unread(self) -> bool:
        """Return True if some part could not be read."""
        return any(problem.level == "error" for problem in self.problems)

    @property
    def is_empty(self) -> bool:
        """Return True if this has no document, no metadata and no error: at most warnings."""
        documents = self.user_data is not None or self.vendor_data or self.follow
        return not (documents or self.unread or self.metadata != Metadata())
