"""Translate the content of files and of child configs: ``inline``, ``data:`` URLs and downloads."""

from __future__ import annotations

from proa.machine.cloudconfig.document import Refused
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.resource import Resource, data_url
from proa.machine.cloudconfig.document.values import is_url
from proa.machine.cloudconfig.ignition.entry import ConfigEntry, made
from proa.machine.cloudconfig.keys.write_files import BYTES, COMPRESSION, HASH, MAX_UNPACKED


def content_of(resource: ConfigEntry) -> bytes | Value | None:
    """Return embedded content, or for a download, a ``source`` of ``write_files``."""
    source = resource["source"]
    url = resource.text("source")
    scheme = url.partition(":")[0].lower()
    if "inline" in resource and "source" in resource:
        resource.at.reject("must have source or inline, not both")
    elif "inline" in resource or scheme == "data" or (not url and "source" in resource):
        return _embedded(resource, url)
    elif is_url(url):
        if scheme == "http" and not resource.text("verification.hash"):
            source.advise("can be modified in transit; add a verification or use https")
        # A later header replaces one with the same name. Without a value, it removes it.
        headers = {header.text("name"): header["value"] for header in resource.each("http_headers")}
        download = {
            "uri": source,
            "headers": {name: value for name, value in headers.items() if value.text()},
            "hash": resource["verification.hash"],
            "compression": resource["compression"],
        }
        return made(resource.at, download)
    elif scheme in ("s3", "arn", "gs", "tftp", "oem"):
        source.reject(f'is not supported: "{scheme}" URL; use https')
    elif url:  # it may contain a secret
        source.reject("is not a URL that starts with https:, http: or data:")
    return None


def _embedded(resource: ConfigEntry, url: str) -> bytes | None:
    value = resource["inline" if "inline" in resource else "source"]
    compression = COMPRESSION.read(resource["compression"])
    packing = Resource("", (), HASH.read(resource["verification.hash"]), compression)
    try:
        data = data_url(url) if url else BYTES.read(value) or b""
        limit = MAX_UNPACKED - value.problems.unpacked if compression else len(data)
        data = packing.content(data, limit)
    except Refused as refused:
        value.reject(f"is invalid: {refused.problem.message}")
        return None
    value.problems.unpacked += len(data) if compression else 0
    return data
