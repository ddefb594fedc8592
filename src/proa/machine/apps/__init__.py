"""Applications: Compose projects that are deployed, judged and rolled back as revisions."""

DIRECTORY = "/var/lib/proa/apps"
"""Has a directory for each application, which only root can enter."""
BUSY = "/run/proa/apps-busy"
"""Exists while an application is being changed."""

DECLARED = "/etc/proa/apps"
"""Has a file for each cloud-config that declares applications."""
SERVICE = "proa-apps.service"
"""Deploys them."""
UNDONE_TRIAL = "/var/lib/proa/config-undone"
"""Has the time at which the last configuration on trial began that has been undone."""

UPDATES = "proa-app-updates"
"""The service and the timer of automatic updates."""
TURN = "/var/lib/proa/app-turn.json"
"""Exists while an automatic update has its turn among other machines, or waits for it."""
