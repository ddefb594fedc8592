"""Make an image for LXC: Debian with a web server, as image servers publish it."""

from __future__ import annotations

import hashlib
import io
import tarfile
from pathlib import Path

from proa import file_locks
from proa.factory import cache
from proa.factory.debian import install, sdk
from proa.factory.debian.lock import Lock
from proa.progress import Report

ROOTFS = "rootfs.tar.xz"
METADATA = "meta.tar.xz"
PORT = 8080

_PACKAGES = ("busybox-static", "dbus", "systemd-sysv")
_SERVICE = f"""\
[Service]
ExecStart=/usr/bin/busybox httpd -f -p {PORT} -h /srv
[Install]
WantedBy=multi-user.target
"""
# LXC's `download` template replaces LXC_NAME in the files that "templates" lists.
_HOSTS = "127.0.0.1 localhost\n127.0.1.1 LXC_NAME\n"
_METADATA = {
    "config": "lxc.include = LXC_TEMPLATE_CONFIG/common.conf\nlxc.arch = x86_64\n",
    "templates": "/etc/hostname\n/etc/hosts\n",
}


def ensure(caches: Path, page: str, report: Report) -> Path:
    """Return a directory with an image whose web server answers with ``page``."""
    locked, tools = sdk.current(caches, report, _PACKAGES)
    inputs = repr((locked.packages, page, _SERVICE, _HOSTS, _METADATA))
    target = caches / "lxc" / hashlib.sha256(inputs.encode()).hexdigest()[:16]
    with file_locks.held(caches / "lxc.lock"):
        if not target.exists():
            with cache.scratch(caches) as work:
                files = {
                    "etc/hosts": _HOSTS,
                    "etc/systemd/system/web.service": _SERVICE,
                    "srv/index.html": f"{page}\n",
                }
                (work / "files.tar").write_bytes(_tar(files))
                _install(work, tools, caches, locked, report)
                (work / "image").mkdir()
                (work / "root.tar.xz").rename(work / "image" / ROOTFS)
                (work / "image" / METADATA).write_bytes(_tar(_METADATA, "xz"))
                target.parent.mkdir(exist_ok=True)
                (work / "image").rename(target)
    return cache.used(target)


def _install(work: Path, tools: sdk.Sdk, caches: Path, locked: Lock, report: Report) -> None:
    report("making an image for LXC")
    install.make_source(work / "source", locked.packages, sdk.cached_store(caches))
    hooks = (
        "--customize-hook=tar-in /work/files.tar /",
        '--customize-hook=chroot "$1" systemctl enable web.service systemd-networkd.service',
    )
    command = install.mmdebstrap("/work/source", locked.packages, "/work/root.tar", *hooks)
    tools.run(command, work=work, epoch=locked.date)
    tools.run(["xz", "-1", "--threads=0", "root.tar"], work=work)


def _tar(files: dict[str, str], compression: str = "") -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode=f"w:{compression}") as archive:  # type: ignore[call-overload]
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            entry.mode = 0o644
            archive.addfile(entry, io.BytesIO(text.encode()))
    return content.getvalue()
