"""Images of small services and of Miniflux."""

from __future__ import annotations

import dataclasses

from proa.lab.services import software
from proa.lab.services.images.image import Image
from proa.lab.services.software import Software

_HELLO = r"""#!/bin/sh
body=$VERSION
[ "$REQUEST_METHOD" != POST ] || body=$(head -c "$CONTENT_LENGTH")
printf 'Status: %s\r\nConnection: close\r\nContent-Length: %s\r\n\r\n%s' \
    "${STATUS:-200 OK}" "${#body}" "$body"
"""

_REGISTRY_SETTINGS = """\
version: 0.1
storage: {filesystem: {rootdirectory: /var/lib/registry}}
http: {addr: ":5000"}
"""

BUSYBOX = Image(Software(packages=(), paths=()), command=("sh",))

HELLO = Image(
    Software(packages=(), paths=(), scripts={"www/cgi-bin/index.cgi": _HELLO}),
    command=("httpd", "-f", "-p", "8080", "-h", "/www"),
    port=8080,
    stop_signal="SIGKILL",
)
"""A web service without state. It answers with $STATUS and $VERSION, and a POST with its body."""

MINIFLUX = Image(
    Software(packages=("miniflux",), paths=("usr/bin/miniflux",)),
    command=("/usr/bin/miniflux",),
    environment={"LISTEN_ADDR": "0.0.0.0:8080"},
    port=8080,
    user="65534",
)

REGISTRY = Image(
    dataclasses.replace(software.REGISTRY, scripts={"etc/registry.yml": _REGISTRY_SETTINGS}),
    command=("docker-registry", "serve", "/etc/registry.yml"),
    port=5000,
    volumes=("/var/lib/registry",),
)
