"""Let a machine in systemd-nspawn update quietly. By default it reboots, for lack of dm-verity.

The soft reboot is real. Only the other slot is mounted without dm-verity, as the first one is.
"""

from __future__ import annotations

import shlex

from proa.testbed.machines.shell import Shell

# `open` also tells the machine's /sys on which partition the device is (see ``node``).
_VERITYSETUP = """\
#!/bin/sh -e
[ "$1" = open ] || exec /usr/sbin/veritysetup "$@"
partition=$3
name=$4
slaves=/var/lab/dev/$(stat --format=%Hr:%Lr "$partition")/slaves
mkdir -p /dev/mapper "$slaves"
ln -s "$partition" "/dev/mapper/$name"
ln -sf "/sys/class/block/vda/${partition##*/}" "$slaves"
"""
# After a soft reboot, systemd does this everywhere but in a container.
_SHARE_MOUNTS = "[Service]\nExecStartPre=mount --make-rshared /\n"

_FILES = (
    ("/usr/local/sbin/veritysetup", "755", _VERITYSETUP),
    ("/usr/local/sbin/dmsetup", "755", "#!/bin/sh\n"),
    ("/etc/systemd/system/proa-extensions.service.d/lab.conf", "644", _SHARE_MOUNTS),
)


def allow(remote: Shell) -> None:
    """Prepare a running machine that has an extension."""
    for path, mode, text in _FILES:
        command = ["sudo", "install", "-D", f"--mode={mode}", "/dev/stdin", path]
        remote.run(shlex.join(command), stdin=text.encode())
