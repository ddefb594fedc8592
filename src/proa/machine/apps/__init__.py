"""Applications: Compose projects that are deployed, judged and rolled back as revisions."""

DIRECTORY = "/var/lib/proa/apps"
"""Has a directory for each application, which only root can enter."""
BUSY = "/run/proa/apps-busy"
"""Exists while an application is being changed."""
