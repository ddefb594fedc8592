"""``proa.containers``: containers that systemd runs with Docker or systemd-nspawn."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from proa.machine.cloudconfig.document.parse import Text
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section, Type
from proa.machine.cloudconfig.document.types import (
    FLAG,
    LINE,
    MAX_LINE,
    TEXT_OR_EMPTY,
    accepts,
    is_line,
    list_of,
    mapping_of,
    matching,
    number,
    one_of,
    table,
)
from proa.machine.cloudconfig.keys.commands import ARGUMENTS, COMMAND, fits_shell

if TYPE_CHECKING:
    from proa.machine.containers.container import Container


def _like(pattern: str, example: str) -> Type[tuple[str, ...]]:
    def valid(text: str) -> object:
        return is_line(text) and re.fullmatch(pattern, text)

    return list_of(matching(valid, f"like {example}", secret=True))  # an option may be a secret


_NAME = matching("[A-Za-z0-9][A-Za-z0-9_.-]{1,62}", "2 to 63 letters, digits, _, . or -")
_SYSTEM_NAME = matching("[A-Za-z0-9-]+(?<!-)", "2 to 63 letters, digits or hyphens")
_IMAGE = matching(
    r"[A-Za-z0-9][A-Za-z0-9._:/@-]{0,254}|https?://[!-~]{1,2000}|/[^\0-\x1f]{1,1000}",
    "a valid image name",
)
_SHA256 = matching("[0-9a-f]{64}", "a SHA-256 hash")
_SERVICE = matching(
    "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(:[0-9]{1,5})?", 'a name like "web" or "web:80"'
)
_COUNT = Type(matching("[1-9][0-9]{0,5}", "a number from 1 to 999999").read, ("number", ()))
_MEMORY = matching("[1-9][0-9]{0,11}[KMG]?", "a size like 512M")
_CPUS = matching(r"(?!0*\.?0*$)[0-9]{1,4}(\.[0-9]{1,2})?", "a number like 0.5 or 2")
_RANGE = "[0-9]{1,5}(-[0-9]{1,5})?"
_PORTS = _like(
    rf"((\[[0-9A-Fa-f:.]{{2,45}}\]|[0-9.]{{7,15}}):({_RANGE})?:|{_RANGE}:)?{_RANGE}"
    "(/(tcp|udp|sctp))?",
    '"80:8080" or "127.0.0.1:53:53/udp"',
)
_SYSTEM_PORTS = _like("[0-9]{1,5}(:[0-9]{1,5})?(/(tcp|udp))?", '"80:8080"')
_VOLUMES = _like(
    "(/[^:]*|[A-Za-z0-9][A-Za-z0-9_.-]{1,200}):/[^:]*(:[A-Za-z,]{1,40})?", '"/srv/web:/data:ro"'
)
_OPTIONS = _like("--[a-z][a-z0-9-]{1,40}(=.*)?", '"--network=host"')


def _key(pattern: str, expected: str) -> Type[str]:
    """Accept the keys of a mapping of secrets. YAML reads all of {NAME=secret} as a key."""

    def read(value: Value) -> str | None:
        if "=" in value.word or ":" in value.word:
            value.reject('must have entries like "NAME: value"')
            return None
        return matching(pattern, expected).read(value)

    return Type(read)


_ENV = mapping_of(
    _key("[A-Za-z_][A-Za-z0-9_]{0,127}", "a valid variable name"),
    accepts(LINE)(lambda value: LINE.read(value) or ""),
)
_SECRETS = mapping_of(_key("[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}", "a valid file name"), TEXT_OR_EMPTY)
_ONLY_DOCKER = ("env", "command", "options", "pull", "cloud_metadata", "service", "keep")
KEEP = Key(
    _COUNT,
    "",
    "how many machines must keep running the service"
    " [while others reboot](../guides/reboots.md#keep-enough-instances-of-a-service)",
)


@accepts(COMMAND)
def _words(value: Value) -> tuple[str, ...] | None:
    import shlex  # few documents have containers

    if isinstance(value.node, Text):
        try:
            words = tuple(shlex.split(value.node.text[: 16 * MAX_LINE]))
        except ValueError:
            value.reject("has an unclosed quote")
            return None
        fits_shell(value, value.node.text)
    else:
        words = ARGUMENTS.read(value) or ()
    if not all(map(is_line, words)):
        value.reject("must not contain line breaks or control characters")
    return words


class ContainerKeys(Section):
    name = Key(
        _NAME, "", "two or more characters; the unit is `container-NAME.service`", required=True
    )
    image = Key(
        _IMAGE, "", "a name for `docker pull`, or the path or URL of an archive", required=True
    )
    sha256 = Key(_SHA256, "", "hash of the archive; required for URLs")
    engine = Key(
        one_of("docker", "nspawn"),
        "docker",
        "`nspawn` runs [images with an init](../guides/containers.md#run-an-lxc-or-incus-image)",
    )
    ports = Key(_PORTS, (), "published ports: `80:8080`, `127.0.0.1:53:53/udp`")
    volumes = Key(
        _VOLUMES,
        (),
        "mounts: `/srv/web:/data:ro`, `name:/data`. The container loses all other files"
        " when it restarts",
    )
    env = Key(
        _ENV,
        (),
        "environment variables. Only root can read the file that stores them",
        mistaken=("environment",),
    )
    secrets = Key(
        _SECRETS,
        (),
        "files in `/run/secrets`, as `NAME: content`. Without content, Proa uses the machine's"
        " [systemd credential](https://systemd.io/CREDENTIALS/) with this name",
    )
    command = Key(
        _words,
        (),
        "replaces the image's command. A string is split as in a shell, without variables",
    )
    health_check = Key(
        COMMAND.then(fits_shell),
        (),
        "runs in the container, which needs `/bin/sh`, and succeeds if it is healthy",
    )
    health_timeout = Key(
        number(1, 999999),
        60,
        "seconds until a changed container must be healthy. Without a check, it must run for"
        " ten seconds",
    )
    memory = Key(_MEMORY, "", "memory limit, such as `512M`", mistaken=("mem_limit",))
    cpus = Key(_CPUS, "", "processor limit, such as `0.5`")
    processes = Key(_COUNT, "", "maximum number of processes")
    cloud_metadata = Key(FLAG, False, "the container can reach the cloud's metadata service")
    options = Key(
        _OPTIONS,
        (),
        "more options of `docker run`, with `=` before a value: `--network=host`, `--read-only`",
    )
    restart = Key(one_of("always", "on-failure", "no"), "always", "when systemd restarts it")
    pull = Key(
        one_of("missing", "always", "never"),
        "",
        "when to download the image; `always` uses the local copy without a network. `missing` is"
        " the default on"
        " [new machines](defaults.md#defaults-from-earlier-releases)",
    )
    service = Key(
        _SERVICE,
        "",
        "its name in the [cluster](../guides/clusters.md#find-services-by-name): `web`, or"
        " `web:8080` if it publishes several ports",
    )
    keep = KEEP
    user = read_only = cap_add = cap_drop = privileged = security_opt = Ignored(
        "use options, such as --user=1000, --read-only or --cap-drop=ALL"
    )
    networks = depends_on = links = Ignored(
        "for containers that find each other by name, use a Compose file in proa.apps"
    )
    network = network_mode = entrypoint = env_file = labels = devices = Ignored(
        "use options, such as --network=host or --entrypoint=/bin/sh"
    )


def _container(keys: ContainerKeys) -> Container:
    from proa.machine.containers.container import Container  # few documents have containers

    # Running containers were declared with these values for empty keys. Others would restart them.
    empty = {"pull": "missing", "health_check": ""}
    blank = (n for n in empty if isinstance(keys.at(n).node, Text) and not keys.at(n).word)
    values: dict[str, Any] = keys.values() | {name: empty[name] for name in blank}
    container = Container(**values)
    if keys.image.startswith(("http://", "https://")) and not keys.sha256:
        keys.whole.reject("needs sha256, because its image comes from a URL")
    if keys.sha256 and not container.is_archive:
        keys.at("sha256").reject("is only for archives; write the image as NAME@sha256:HASH")
    if container.has_init:
        _SYSTEM_NAME.read(keys.at("name"))
        _SYSTEM_PORTS.read(keys.at("ports"))
        for name in _ONLY_DOCKER:
            keys.at(name).reject("works only with the engine docker")
        if any(not volume.startswith("/") for volume in keys.volumes):
            keys.at("volumes").reject("must be directories with the engine nspawn")
    for volume in keys.volumes:
        keys.whole.problems.survey.reads(volume)
    return container


@list_of(table(ContainerKeys, _container)).then
def CONTAINERS(value: Value, containers: tuple[Container, ...]) -> tuple[Container, ...]:
    if len({container.name for container in containers}) < len(containers):
        value.reject("has two items with the same name")
    ports = [
        (_published(port), container.name) for container in containers for port in container.ports
    ]
    for port in {port for port, _ in ports if port}:
        names = [name for other, name in ports if other == port]
        if len(names) > 1:
            value.reject(f"has several containers with port {port}: {', '.join(names)}")
    return containers


def _published(port: str) -> str:
    """Return the port of this machine, with its address if it has one."""
    numbers, _, protocol = port.partition("/")
    published, separator, _ = numbers.rpartition(":")
    return f"{published}{'/' if protocol else ''}{protocol}" if separator else ""
