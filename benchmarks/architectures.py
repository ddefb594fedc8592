"""Compare the delta of the same OpenSSL update on amd64 and arm64, for benchmarks.payload."""

from __future__ import annotations

import json

from proa import paths
from proa.factory.debian import snapshot
from proa.factory.debian.index import Index
from proa.lab import releases
from proa.lab.tours import tour
from proa.progress import Report
from proa.testbed.site import Site
from proa.wire import debian, variant
from proa.wire.errors import UserError

OLD = "1.0.0"
NEW = "1.0.1"
_RECIPE = """\
[os]
extends = "proa"
architectures = ["amd64", "arm64"]
extensions = ["wireguard"]
"""


def openssl_versions(site: Site) -> tuple[str, str]:
    """Return the lowest and the highest version on the mirror."""
    index = Index(snapshot.current(snapshot.usual_mirrors(site.cache), site.cache))
    versions = [package.source_version for package in index.named("openssl")]
    return min(versions, key=debian.order), max(versions, key=debian.order)


def provide_new(site: Site, report: Report) -> None:
    releases.provide(site, NEW, report, _RECIPE, exact=True)


def publish_pair(site: Site, old_openssl: str, report: Report) -> dict[str, int]:
    """Publish a release with an older OpenSSL, and today's. Return each delta's bytes."""
    hold = f'[packages]\nhold = {{ openssl = "{old_openssl}" }}\n'
    old = releases.provide(site, OLD, report, _RECIPE + hold, exact=True)
    site.proa("publish", old, "--no-payloads")
    provide_new(site, report)
    published = site.proa("publish", site.release(NEW), "--no-full", "--json", report=report)
    return {
        variant.architecture(variant.split(name)[0]) or "amd64": size
        for name, size in json.loads(published)["payloads"].items()
    }


def compare(report: Report, *, as_json: bool) -> None:
    """Print the sizes and their ratio."""
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        old, new = openssl_versions(stage.site)
        if old == new:
            raise UserError(f"the mirror has only OpenSSL {new}")
        releases.make_keys(stage.site)
        sizes = publish_pair(stage.site, old, report)
    if as_json:
        print(json.dumps({"old": old, "new": new, "bytes": sizes}))
        return
    print(f"openssl {old} -> {new}")
    for name, size in sorted(sizes.items()):
        print(f"{name} {size:9,} bytes")
    print(f"arm64 / amd64: {sizes['arm64'] / sizes['amd64']:.2f}")
