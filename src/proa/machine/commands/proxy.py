"""Pass the machine's proxy on to programs that know only variables: Docker, scripts and logins."""

from __future__ import annotations

import os
from collections.abc import Mapping

from proa.machine.system import files, proxy
from proa.machine.system.machine import System, system_from_environment

ENVIRONMENT = "/run/proa/proxy.env"
"""systemd, PAM and sudo read it. They quote differently, so no value may need quotes."""


def main(system: System | None = None) -> int:
    """Write the variables, and restart the container engines if they have changed."""
    system = system or system_from_environment()
    settings = proxy.of_machine(system.root)
    if system.path("/etc/proa/cluster.conf").exists():  # the names of the cluster's services
        settings["no_proxy"] = f"{settings.get('no_proxy', '')},.internal"
    text = "".join(f"{name}={value}\n" for name, value in variables(settings).items())
    if text.strip() != system.text(ENVIRONMENT):
        files.write(system.root, ENVIRONMENT, text.encode(), 0o600, os.getuid(), os.getgid())
        print(system.run(["/usr/lib/proa/restart-engines"], 60).output, end="")
    return 0


def variables(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the valid settings, spelled so that curl and Docker agree on their meaning."""
    # Only in lower case: Docker prefers upper case, so an owner's drop-in for it still wins.
    proxies = proxy.valid(settings)
    direct = ",".join(filter(proxy.is_exception, proxy.exceptions(settings)))
    return proxies and {**proxies, "no_proxy": direct}
