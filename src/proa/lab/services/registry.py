"""Run Debian's container registry on the loopback interface, and push images without Docker."""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import json
import ssl
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from email.message import Message
from pathlib import Path

from proa.lab.services import daemon, images, software
from proa.lab.services.images import Image
from proa.progress import Report
from proa.testbed.machines.machine import free_port

_HOST = "10.0.2.2"
_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
_CONFIG = "application/vnd.oci.image.config.v1+json"
_LAYER = "application/vnd.oci.image.layer.v1.tar+gzip"


@dataclass(frozen=True)
class Registry:
    """A running registry. Machines need its ``certificate`` in ``ca_certs``."""

    port: int
    certificate: Path
    caches: Path
    report: Report

    def push(
        self,
        image: Image,
        name: str,
        variables: Mapping[str, str] | None = None,
        more: Sequence[bytes] = (),
    ) -> str:
        """Push an image as ``REPOSITORY:TAG``. Return the name under which machines pull it.

        ``variables`` are added to its environment, so they make another version of it. ``more``
        are further layers, as tar archives.
        """
        repository, _, tag = name.partition(":")
        layers = [images.archive(self.caches, image, self.report).read_bytes(), *more]
        image = replace(image, environment={**image.environment, **(variables or {})})
        config = {
            "architecture": "amd64",
            "os": "linux",
            "rootfs": {"type": "layers", "diff_ids": list(map(_digest, layers))},
            "config": {
                "Env": image.variables(),
                "Entrypoint": image.entrypoint,
                "Cmd": image.command,
                "ExposedPorts": {f"{image.port}/tcp": {}} if image.port else {},
                "Volumes": {volume: {} for volume in image.volumes},
                "WorkingDir": image.directory,
                "User": image.user,
                "StopSignal": image.stop_signal,
            },
        }
        # Compression would take longer than the transfer.
        packed = (gzip.compress(layer, compresslevel=0, mtime=0) for layer in layers)
        manifest = {
            "schemaVersion": 2,
            "mediaType": _MANIFEST,
            "config": self._upload(repository, _CONFIG, json.dumps(config).encode()),
            "layers": [self._upload(repository, _LAYER, layer) for layer in packed],
        }
        url = f"{self._url}/{repository}/manifests/{tag}"
        self._send("PUT", url, json.dumps(manifest).encode(), _MANIFEST)
        return f"{_HOST}:{self.port}/{name}"

    @property
    def _url(self) -> str:
        return f"https://127.0.0.1:{self.port}/v2"

    def _upload(self, repository: str, media_type: str, content: bytes) -> dict[str, object]:
        """Upload a blob, and return its descriptor."""
        digest = _digest(content)
        location = self._send("POST", f"{self._url}/{repository}/blobs/uploads/", b"")["Location"]
        self._send("PUT", f"{location}&digest={digest}", content)
        return {"mediaType": media_type, "digest": digest, "size": len(content)}

    def _send(
        self, method: str, url: str, body: bytes, media_type: str = "application/octet-stream"
    ) -> Message:
        context = ssl.create_default_context(cafile=self.certificate)
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        headers = {"Content-Type": media_type}
        request = urllib.request.Request(url, body, headers, method=method)  # noqa: S310 (our URL)
        with opener.open(request, timeout=120) as response:
            answer: Message = response.headers
            return answer


@contextlib.contextmanager
def running(directory: Path, caches: Path, report: Report) -> Iterator[Registry]:
    """Run a registry with its files in the new ``directory``."""
    directory.mkdir(parents=True)
    port = free_port()
    certificate, key = daemon.make_certificate(directory, ("127.0.0.1", _HOST))
    settings = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(directory / "storage")}},
        "http": {
            "addr": f"127.0.0.1:{port}",
            "tls": {"certificate": str(certificate), "key": str(key)},
        },
    }
    (directory / "settings.json").write_text(json.dumps(settings))
    programs = software.ensure(caches, software.REGISTRY, report)
    command = programs.command("docker-registry", "serve", "settings.json")
    with daemon.running(command, directory / "registry.log", ready="listening on"):
        yield Registry(port, certificate, caches, report)


def _digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
