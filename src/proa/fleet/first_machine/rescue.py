"""Update a first machine whose update server does not work, over SSH alone."""

from __future__ import annotations

from proa.fleet import access
from proa.fleet.directory import Fleet
from proa.fleet.first_machine import builder, new_server, signing
from proa.fleet.first_machine.inputs import Inputs
from proa.install.installation import work_directory
from proa.progress import Progress, ignore
from proa.release.keys import Keys
from proa.ssh import transfer
from proa.wire import variant
from proa.wire.manifest import BOOT, PAYLOAD_FILES
from proa.wire.publication import UPLOADS

_REPOSITORY = f"{access.SERVER_HOME}/repository"
_INCOMING = f"{builder.HOME}/rescue"
# The timestamp makes the other files current, so it comes last.
_MERGE = f"""
set -e
trap 'systemctl start --no-block proa-server.service || true' EXIT
systemctl stop proa-server.service
merge="rsync -rI --fsync -og --chown=proa-server:proa-server --exclude=.mark"
$merge --exclude=timestamp.json {_INCOMING}/ {_REPOSITORY}
$merge --exclude=targets/ {_INCOMING}/ {_REPOSITORY}
rm -r {_INCOMING}
"""


def rescue(fleet: Fleet, inputs: Inputs, keys: Keys, progress: Progress) -> str:
    """Build a release, add it to the machine's repository, and stage it. Return its version."""
    signing.require_offline_keys(fleet)
    with access.connected(fleet, fleet.first) as first, work_directory() as work:
        copy = work / "repository"

        def copy_metadata() -> None:
            large = [f"--exclude=*.{name}" for name in ("payload", BOOT, *PAYLOAD_FILES)]
            selection = [*large, "--exclude=./patches", f"--exclude={UPLOADS}", "."]
            transfer.receive(first, _REPOSITORY, selection, copy, ignore)

        copy_metadata()
        version = new_server.next_version(copy, inputs, [access.version_of(first)])
        variants = [*new_server.variants_in(copy), transfer.read(first, variant.FILE)]
        builder.build(fleet, first, inputs, version, variants, work / "release", progress)
        copy_metadata()  # the server may have renewed it meanwhile
        new_server.sign(work / "release", copy, keys, progress)
        with progress.step(f"Installing {version} on {fleet.first}") as step:
            transfer.send(first, _INCOMING, transfer.files_in(copy), version, step.report)
            first.run(_MERGE, seconds=1800)
            first.run(f"proactl update --from {_REPOSITORY} --to {version}", seconds=3600)
    return version
