"""Install system updates, and roll them back."""

EXTENSIONS = "/etc/proa/extensions"
"""Directory of lists with the names of enabled extensions, one list for each cloud-config."""
KUBERNETES_EXTENSION = f"{EXTENSIONS}/kubernetes"
"""The list with the minor version of Kubernetes. An upgrade replaces it."""
EXTENSIONS_SERVICE = "proa-extension-download.service"
"""Downloads those that the running version lacks."""

ENROL_TOKEN = "/etc/proa/enrol-token"  # noqa: S105 (a path)
REPORT_KEY = "/var/lib/proa/update/report.key"

KERNEL_ARGUMENTS = "/etc/proa/kernel-arguments"
"""Directory of lists with the wanted kernel arguments, one list for each cloud-config."""

BEFORE_REBOOT = "/var/lib/proa/before-reboot.json"
"""The machine's condition before a reboot that Proa has begun, until the next health check."""
