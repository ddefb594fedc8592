"""Read what a fleet's directory asks for."""

from __future__ import annotations

from collections.abc import Mapping

from proa import __version__
from proa.fleet.directory import PORT, Fleet
from proa.fleet.first_machine import signing
from proa.fleet.first_machine.inputs import Inputs
from proa.fleet.model import Desired
from proa.ssh import transfer
from proa.ssh.transfer import Files
from proa.wire.tasks import Directory, Settings


def settings(fleet: Fleet, name: str, inputs: Inputs) -> Settings:
    """Return the settings of one machine."""
    server = fleet.installed_server
    is_first = name == server.machine
    # Also by HTTPS, so that the first machine's verdict covers all that the others depend on.
    reached_at = f"https://127.0.0.1:{PORT}" if is_first else fleet.url
    return Settings(
        name=name,
        is_first=is_first,
        generation=server.generation,
        server_url=fleet.url,
        update_url=f"{reached_at}/v1/update/",
        certificate=server.certificate,
        channel=inputs.settings.channel,
        open_ports=("80", "443", "443/udp", *([str(PORT)] if is_first else [])),
    )


def directories(fleet: Fleet, inputs: Inputs) -> dict[Directory, Files]:
    """Return the first machine's directories, without those that this computer lacks."""
    content = dict(inputs.directories)
    if signing.has_offline_keys(fleet) and not signing.lacks_machine_key(fleet):
        content[Directory.AUTOPILOT_KEYS] = signing.for_autopilot(fleet)
    if signing.has_online_keys(fleet):
        content[Directory.ONLINE_KEYS] = transfer.files_in(fleet.keys / "online")
    return content


def read(fleet: Fleet, inputs: Inputs, content: Mapping[Directory, Files]) -> Desired:
    """Return what the machines should have, except for the cloud-config and the applications."""
    return Desired(
        settings={name: settings(fleet, name, inputs) for name in fleet.in_order()},
        deployed=fleet.deployed,
        kubernetes=tuple(inputs.recipe.kubernetes),
        marks={directory: transfer.fingerprint(files) for directory, files in content.items()},
        proa_version=__version__,
    )
