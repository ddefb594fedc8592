"""Give a machine in systemd-nspawn its private network, if the host's kernel lacks WireGuard.

Debian's wireguard-go then provides the interface that Proa's file for systemd-networkd describes.
"""

from __future__ import annotations

import functools
import shutil
import subprocess
from pathlib import Path

from proa.lab.services import software
from proa.machine.fleet import KEY, NETDEV
from proa.progress import ignore
from proa.testbed.machines.emulator import Emulator
from proa.wire.fleet_map import INTERFACE

SOFTWARE = software.Software(
    packages=("wireguard-go", "wireguard-tools"), paths=("usr/bin/wireguard*", "usr/bin/wg")
)
DIRECTORY = "/var/lib/lab-wireguard"
"""Has ``wg``, which shows the sessions of a machine."""

_UNITS = ".etc/upper/systemd/system"
_SET_PEERS = rf"""#!/bin/sh -e
applied=
while [ -S /run/wireguard/{INTERFACE}.sock ] && text=$(cat {NETDEV}) && [ "$text" != "$applied" ]
do
    {{
        printf '[Interface]\nPrivateKey='; cat {KEY}
        echo "$text" | sed -n '/^ListenPort/,$ {{ s/WireGuardPeer/Peer/; p }}'
    }} | {DIRECTORY}/wg syncconf {INTERFACE} /dev/stdin
    ip link set {INTERFACE} mtu "$(echo "$text" | sed -n 's/^MTUBytes=//p')"
    applied=$text
done
"""
_START = f"""#!/bin/sh
(
    until {DIRECTORY}/wg show {INTERFACE} >/dev/null 2>&1; do sleep 0.05; done
    {DIRECTORY}/set-peers
) &
exec {DIRECTORY}/wireguard-go -f {INTERFACE} >/dev/null
"""
# Like the kernel's interface, it outlasts a quiet update, and all services during a shutdown.
_SERVICE = f"""[Unit]
Description=WireGuard of the test machine
DefaultDependencies=no
IgnoreOnIsolate=yes
SurviveFinalKillSignal=yes
StartLimitIntervalSec=0

[Service]
ExecStart={DIRECTORY}/start
Slice=-.slice
"""
_PEERS_SERVICE = f"""[Unit]
StartLimitIntervalSec=0

[Service]
Type=oneshot
ExecStart=-{DIRECTORY}/set-peers
"""


@functools.cache
def is_in_kernel(emulator: Emulator) -> bool:
    """Return whether the host's kernel has WireGuard."""
    probe = ["unshare", "--net", *emulator.program("ip", "link", "add", "type", "wireguard")]
    return subprocess.run(probe, capture_output=True, check=False).returncode == 0


def add(root: Path, caches: Path, emulator: Emulator) -> None:
    """Add the programs and their units to the files of a machine that has not started yet."""
    programs = software.ensure(caches, SOFTWARE, ignore).path / "usr/bin"
    directory = root / DIRECTORY.removeprefix("/")
    directory.mkdir(parents=True)
    shutil.copy(programs / "wg", directory)
    if is_in_kernel(emulator):
        return
    # networkd would not configure an interface that is of another kind than this file says.
    drop_ins = root / f".etc/upper/systemd/network/{Path(NETDEV).name}.d"
    drop_ins.mkdir()
    (drop_ins / "lab.conf").write_text("[Match]\nHost=never\n")
    shutil.copy(programs / "wireguard-go", directory)
    for name, text in {"start": _START, "set-peers": _SET_PEERS}.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    units = {
        "lab-wireguard.service": _SERVICE,
        "lab-wireguard.path": f"[Path]\nPathExists={NETDEV}\n",
        "lab-wireguard-peers.service": _PEERS_SERVICE,
        "lab-wireguard-peers.path": f"[Path]\nPathChanged={NETDEV}\n",
        "paths.target.d/lab.conf": "[Unit]\nWants=lab-wireguard.path lab-wireguard-peers.path\n",
    }
    for name, text in units.items():
        (root / _UNITS / name).parent.mkdir(exist_ok=True)
        (root / _UNITS / name).write_text(text)
