"""Read all documents of a machine into one config. Nothing here touches a machine."""

from __future__ import annotations

from collections.abc import Mapping

from proa.machine.cloudconfig.config import Config, read
from proa.machine.cloudconfig.document import Problem
from proa.machine.cloudconfig.document.assemble import VENDOR, Assembled, assemble
from proa.machine.cloudconfig.document.metadata import NO_METADATA, Metadata
from proa.machine.cloudconfig.document.parts import Fetch
from proa.wire.record import dataclass, field, replace


@dataclass(frozen=True)
class Inputs:
    """Everything that a plan depends on."""

    user_data: bytes | None = field(default=None, repr=False)
    vendor_data: bytes | None = field(default=None, repr=False)
    metadata: Metadata = NO_METADATA
    remembered: tuple[str, ...] = ()
    """The identities of changes that earlier boots made. Access and privileges that the document no
    longer lists are removed."""
    document: str = "boot"
    """The name of the document. Containers that an earlier version of it declared are stopped."""
    unread: bool = False
    """A part of the source could not be read. The plan is the same as for a rejected document."""
    waiting: bool = False
    """The document itself comes over the network."""
    copied: bool = False
    """The disk belonged to another instance, whose host keys and privileges must go."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """``COREOS_PRIVATE_IPV4`` and so on, for addresses that are not in the metadata."""
    kept: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """What an earlier boot of this instance included once."""
    version: str = ""
    """The release that runs."""
    fetch: Fetch | None = None
    """Downloads included documents; ``None`` without a network."""


def load_config(inputs: Inputs) -> tuple[Config, Assembled]:
    """Return the content of all documents together. ``Assembled`` has all the problems in them."""
    assembled = assemble(
        inputs.user_data,
        inputs.vendor_data,
        inputs.metadata,
        inputs.environment,
        inputs.fetch,
        kept=inputs.kept,
        version=inputs.version,
    )
    problems: tuple[Problem, ...] = ()
    if other := assembled.ignition or assembled.butane:
        # Not at the top: most boots have a cloud-config.
        from proa.machine.cloudconfig.ignition.translate import with_translation

        assembled, problems = with_translation(assembled, other, inputs.fetch)
    config, problems = read(assembled.root, (*assembled.boothooks, *assembled.scripts), problems)
    vendor_errors = [p for p in problems if p.level == "error" and p.message.startswith(VENDOR)]
    if vendor_errors:
        # The owner did not write it and cannot fix it, so all of it is ignored.
        config, assembled = load_config(replace(inputs, vendor_data=None))
        note = "the vendor-data is ignored"
        ignored = [
            replace(p, level="warning", message=f"{p.message}; {note}") for p in vendor_errors
        ]
        return config, replace(assembled, problems=(*assembled.problems, *ignored))
    return config, replace(assembled, problems=(*assembled.problems, *problems))
