"""Any data from disks, hypervisors and services becomes metadata or is rejected."""

from __future__ import annotations

import contextlib
import itertools
import json
import socket
import threading
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proa.lab.services.metadata import digitalocean
from proa.lab.services.metadata.model import (
    Instance,
    Request,
)
from proa.machine.cloudconfig.document import Problem, Refused
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import nocloud, ovf, vmware, xen
from proa.machine.cloudconfig.sources.client import Client, Timeouts, pauses
from proa.machine.cloudconfig.sources.clouds import CLOUDS, azure, openstack
from proa.machine.cloudconfig.sources.clouds.digitalocean import metadata as droplet
from proa.machine.cloudconfig.sources.clouds.gce import metadata as gce_metadata
from proa.machine.cloudconfig.sources.detect import Candidate
from proa.machine.cloudconfig.sources.race import racers, winner
from proa.machine.cloudconfig.sources.reading import addresses, keys, text, unpack
from proa.machine.cloudconfig.sources.source import Source
from proa.machine.system import FetchError
from support import effort
from support.cloudconfig import plan

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9x me@here"

# Valid and invalid values of metadata.

_TEXTS = st.one_of(
    st.sampled_from(
        [
            *("i-1", "web-1", KEY, "10.0.0.5", "2001:db8::7", "255.255.0.0", "x\n- y", "true", ""),
            *(
                "52:54:00:12:34:56",
                "../../etc/shadow",
                "http://a/b",
                "Zm9v",
                "gzip+base64",
                "\x1b[2J",
            ),
            *(
                f"me:{KEY} google-ssh " + '{"expireOn":"2018-12-04T20:12:00+0000"}',
                "a.b.c",
                "\ud800",
            ),
        ]
    ),
    st.text(max_size=8),
)
_NAMES = st.sampled_from(
    [
        *("instance-id", "local-hostname", "public-keys", "network-config", "seedfrom", "network"),
        *("uuid", "hostname", "public_keys", "network_config", "content_path", "cloud-init"),
        *("instance", "attributes", "ssh-keys", "user-data", "zone", "networkInterfaces", "id"),
        *("compute", "vmId", "osProfile", "publicKeys", "keyData", "userData", "interface"),
        *("droplet_id", "interfaces", "public", "private", "ipv4", "ip_address", "netmask", "mac"),
        *(
            "cidr",
            "gateway",
            "dns",
            "nameservers",
            "addresses",
            "address_family",
            "address",
            "plan",
        ),
        *("metadata", "user_data", "ssh_authorized_keys", "vendor_data", "project", "ipv6", "id"),
    ]
)
_TREES = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.just(10**300), st.floats(), _TEXTS),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3), st.dictionaries(_NAMES, inner, max_size=6)
    ),
    max_leaves=25,
)
_BYTES = st.one_of(
    st.binary(max_size=80),
    _TREES.map(lambda tree: json.dumps(tree).encode()),
    st.just(b"[" * 100_000),
    st.just(b'{"a":' * 100_000),
)


def check(source: Source) -> None:
    """Check what must be true of every source."""
    metadata = source.metadata
    for value in (
        metadata.instance_id,
        metadata.region,
        metadata.zone,
        metadata.instance_type,
        source.name,
    ):
        assert value.isprintable()
        assert len(value) <= 300
    for name, address in metadata.addresses.items():
        family = socket.AF_INET6 if name.endswith("ipv6") else socket.AF_INET
        socket.inet_pton(family, address)
    for problem in source.problems:
        assert str(problem).isprintable()
    json.dumps(metadata.raw)
    plan(source.user_data, metadata, unread=source.unread)
    assert repr(source).isprintable()


@given(meta=_BYTES, network=_BYTES, seed=st.dictionaries(_NAMES, _TEXTS, max_size=3))
def test_any_nocloud_files_are_read_or_rejected(
    meta: bytes, network: bytes, seed: dict[str, str]
) -> None:
    files = {"meta-data": meta, "network-config": network}
    check(nocloud.read("disk", files.get, [], seed))


@given(documents=st.tuples(_BYTES, _BYTES, _BYTES, _BYTES, _BYTES))
def test_any_config_drive_is_read_or_rejected(documents: tuple[bytes, ...]) -> None:
    names = ("meta_data.json", "network_data.json", "vendor_data.json", "vendor_data2.json")
    files = {f"openstack/latest/{name}": data for name, data in zip(names, documents, strict=False)}
    files["ec2/latest/meta-data.json"] = documents[-1]
    paths: list[str] = []

    def get(path: str) -> bytes | None:
        paths.append(path)
        return files.get(path)

    check(openstack.read("drive", get, []))
    assert not any(".." in path or path.startswith("/") for path in paths)


_XML = st.lists(
    st.one_of(
        st.sampled_from(
            [
                *("<a>", "</a>", "<Property key='userdata' value='x'/>", "<!DOCTYPE a>", "&lt;"),
                *("<LinuxProvisioningConfigurationSet>", "</LinuxProvisioningConfigurationSet>"),
                *("<CustomData>", "Zm9v", "</CustomData>", "<HostName>", "web", "</HostName>"),
                *("<PublicKeys><PublicKey><Value>", "</Value></PublicKey></PublicKeys>", "<!--"),
                *("<?xml version='1.0' encoding='utf-16'?>", "<![CDATA[", "]]>", "&#x41;", "&x;"),
                *("<GoalState><Incarnation>1</Incarnation>", "<InstanceId>", "</InstanceId>"),
                *("<Container><ContainerId>c</ContainerId>", "<RoleInstance>", "</GoalState>"),
                *("<a xmlns='b'>", "<b:a>", "-->", "<?a b?>", "\0"),
            ]
        ),
        st.text(max_size=5),
    ),
    max_size=15,
)


@given(st.one_of(_XML.map(lambda parts: "".join(parts).encode()), st.binary(max_size=60)))
def test_any_xml_is_read_or_rejected(data: bytes) -> None:
    source = vmware.from_environment("disc", data)
    if source is not None:
        check(source)


def test_the_configuration_set_of_azure_may_be_the_root_element() -> None:
    environment = ovf.parse(
        b"<LinuxProvisioningConfigurationSet>x</LinuxProvisioningConfigurationSet>"
    )
    assert environment == ovf.Environment()


def test_an_xml_bomb_is_rejected() -> None:
    lines = ["<!DOCTYPE a [", '<!ENTITY e0 "boom">']
    lines += [f'<!ENTITY e{n} "{f"&e{n - 1};" * 10}">' for n in range(1, 12)]
    data = "\n".join([*lines, "]><a>&e11;</a>"]).encode()
    with pytest.raises(Refused, match="document type"):
        ovf.parse(data)


@given(
    st.dictionaries(st.sampled_from(["userdata", "metadata", "coreos.config.data"]), _BYTES),
    st.dictionaries(
        st.sampled_from(["userdata.encoding", "metadata.encoding", "hostname", "seedfrom"]), _TEXTS
    ),
)
def test_any_guestinfo_is_read_or_rejected(
    encoded: dict[str, bytes], plain: dict[str, str]
) -> None:
    values = {name: value.decode("utf-8", "replace") for name, value in encoded.items()}
    values |= {name: value.encode("utf-8", "replace").decode() for name, value in plain.items()}
    source = vmware.from_values("guestinfo", lambda name: values.get(name, ""))
    if source is not None:
        check(source)


@given(st.dictionaries(st.sampled_from(["user-data", "meta-data", "hostname", "userdata"]), _BYTES))
def test_any_xenstore_is_read_or_rejected(values: dict[str, bytes]) -> None:
    source = xen.from_values("xen", lambda path: values.get(path.removeprefix("vm-data/")))
    if source is not None:
        check(source)


class Scripted(Client):
    """A client that returns the given responses in turn."""

    def __init__(self, responses: list[bytes]) -> None:
        super().__init__("service", "http://127.0.0.1:9", Timeouts(deadline=0.01))
        self._responses = itertools.cycle(responses)
        self._lock = threading.Lock()

    def once(self, path: str, method: str = "GET", content: bytes | None = None) -> bytes:
        with self._lock:
            return next(self._responses)


@settings(max_examples=effort.cases(60))
@given(responses=st.lists(_BYTES, min_size=1, max_size=4))
@pytest.mark.parametrize("kind", [*CLOUDS, "nocloud", "url"])
def test_any_response_of_a_service_is_read_or_rejected(kind: str, responses: list[bytes]) -> None:
    machine = Machine(Path("/nonexistent"), lambda *_: None, lambda _: None)
    (racer,) = racers(Candidate(kind, "http://127.0.0.1:9"), machine, Timeouts())
    try:
        source = racer.fetch(Scripted(responses), machine)
    except FetchError as error:
        assert str(error).isprintable()
        return
    check(source)


@given(_XML.map(lambda parts: "".join(parts).encode()))
def test_any_goal_state_of_azure_is_read_or_rejected(response: bytes) -> None:
    with contextlib.suppress(FetchError):
        azure.report_ready(Scripted([response]))


# Single rules.


def test_only_valid_addresses_of_the_right_family_are_used() -> None:
    metadata = {
        "private_ipv4": "10.0.0.5\n10.0.0.6",
        "public_ipv4": "10.0.0.5; reboot",
        "public_ipv6": "10.0.0.5",
        "private_ipv6": None,
    }
    # The first line of a list is the machine's own address. Invalid addresses are ignored.
    assert addresses(private_ipv4=metadata["private_ipv4"]) == {"private_ipv4": "10.0.0.5"}
    assert addresses(**metadata) == {"private_ipv4": "10.0.0.5"}
    assert addresses(public_ipv4="\ud800") == {}


def test_text_accepts_strings_and_whole_numbers() -> None:
    assert text(4520031799277581759) == "4520031799277581759"
    assert text(True) == text(1.5) == text(None) == text([]) == ""
    assert text(10**5000) == ""
    assert text("a\nb") == "a\ufffdb"


def test_keys_may_be_lists_objects_or_lines() -> None:
    assert keys([KEY, 1, ""]) == (KEY,)
    assert keys({"a": KEY, "b": None}) == (KEY,)
    assert keys(f"{KEY}\n\n{KEY}\n") == (KEY, KEY)
    assert keys([{"keyData": KEY}, "x"], inside="keyData") == (KEY,)
    assert len(keys([KEY] * 5000)) == 256


def test_an_unknown_encoding_is_reported() -> None:
    problems: list[Problem] = []
    assert unpack(b"x", "rot13", "value", problems) is None
    assert "value: unknown encoding rot13" in problems[0].message
    bomb = __import__("gzip").compress(b"\0" * (3 << 20))
    assert unpack(bomb, "gzip", "value", problems) is None
    assert "larger than" in problems[1].message


def gce_keys(instance: dict[str, object], project: dict[str, object]) -> tuple[str, ...]:
    raw = {"instance": {"attributes": instance}, "project": {"attributes": project}}
    return gce_metadata(raw, now=1_700_000_000.0).ssh_keys


def test_keys_of_google_have_a_user_and_may_expire() -> None:
    expired = f'me:{KEY} google-ssh {{"userName":"me","expireOn":"2018-12-04T20:12:00+0000"}}'
    valid = f'me:{KEY} google-ssh {{"userName":"me","expireOn":"2099-12-04T20:12:00+0000"}}'
    key_lines = gce_keys({"ssh-keys": f"{expired}\n{valid}\nme:{KEY}-2\n#me:{KEY}-3"}, {})
    assert key_lines == (f'expiry-time="20991204201200Z" {KEY}', f"{KEY}-2")


@pytest.mark.parametrize("expiry", ["", " {", " {}", ' {"expireOn":"tomorrow"}', ' {"expireOn":1}'])
def test_a_key_of_google_with_an_invalid_expiry_grants_no_access(expiry: str) -> None:
    assert gce_keys({"ssh-keys": f"me:{KEY} google-ssh{expiry}"}, {}) == ()


@pytest.mark.parametrize(
    ("instance", "project", "count"),
    [("TRUE", None, 0), (None, "1", 0), ("t", "false", 0), ("?", "True", 0), ("FALSE", "TRUE", 2)],
)
def test_os_login_disables_all_keys_in_googles_metadata(instance, project, count) -> None:
    own = {"ssh-keys": f"me:{KEY}", "enable-oslogin": instance}
    assert len(gce_keys(own, {"ssh-keys": f"you:{KEY}-2", "enable-oslogin": project})) == count


def test_an_instance_on_google_can_block_the_keys_of_its_project() -> None:
    project: dict[str, object] = {"ssh-keys": f"me:{KEY}"}
    assert gce_keys({}, project) == (KEY,)
    for value in ("TRUE", "true", "1", "t", "T", "Yes"):
        assert gce_keys({"block-project-ssh-keys": value}, project) == ()
    assert gce_keys({"block-project-ssh-keys": "0"}, project) == (KEY,)
    assert gce_keys({"sshKeys": f"me:{KEY}-old"}, project) == (f"{KEY}-old",)


def test_a_droplet_has_ipv4_and_ipv6_addresses() -> None:
    reply = digitalocean.answer(Instance(), Request("GET", "/metadata/v1.json", {}, {}))
    network = droplet(json.loads(reply.body)).network
    assert network is not None
    assert json.loads(network[1]) == {
        "version": 2,
        "ethernets": {
            "public": {
                "match": {"macaddress": "52:54:00:12:34:56"},
                "addresses": ["203.0.113.7/255.255.255.0", "2001:db8::7/64"],
                "routes": [
                    {"to": "default", "via": "203.0.113.1"},
                    {"to": "default", "via": "2001:db8::1"},
                ],
                "nameservers": {"addresses": ["192.0.2.53"]},
            },
            "private": {
                "match": {"macaddress": "52:54:00:12:34:57"},
                "addresses": ["10.0.0.5/255.255.0.0"],
            },
        },
    }


# Retries and choosing a source.


@given(vary=st.floats(0, 1, exclude_max=True))
def test_pauses_grow_to_a_limit_and_are_random(vary: float) -> None:
    timeouts = Timeouts(first_pause=0.1, longest_pause=5)
    result = list(itertools.islice(pauses(timeouts, lambda: vary), 12))
    for number, pause in enumerate(result):
        maximum = min(0.1 * 2**number, 5)
        assert maximum / 2 <= pause < maximum or pause == pytest.approx(maximum)


def test_the_preferred_service_wins_if_it_responds_soon_enough() -> None:
    assert winner({}, [(0, False)], 1) is None
    assert winner({0: 10.0}, [(1, True)], 1) == (0, 0.0)
    assert winner({1: 10.0}, [(0, False)], 1) == (1, 11.0)
    assert winner({1: 10.0, 2: 9.5}, [(0, False)], 1) == (1, 10.5)
    assert winner({1: 10.0}, [], 1) == (1, 0.0)
    assert winner({1: 10.0}, [(0, True)], 1) == (1, float("inf"))


def test_a_machine_without_network_retries_after_a_short_pause() -> None:
    waits = []
    client = Client("", "", Timeouts(first_pause=60, wait=lambda _, pause: waits.append(pause)))
    failures = [FetchError("no way", offline=True)] * 2

    def call() -> str:
        if failures:
            raise failures.pop()
        return "yes"

    assert client.until(call) == "yes"
    assert waits == [0.2, 0.2]


@pytest.mark.parametrize(("retry_after", "pause"), [(7.0, 7.0), (3600.0, 30.0), (0.0, 0.075)])
def test_a_server_can_request_a_pause_of_up_to_30_seconds(retry_after: float, pause: float) -> None:
    pauses_made: list[float | None] = []

    def wait(_stop: threading.Event, seconds: float) -> bool:
        pauses_made.append(seconds)
        return True

    def call() -> None:
        raise FetchError("busy", status=503, retry_after=retry_after)

    with pytest.raises(FetchError):
        Client("", "", Timeouts(wait=wait)).until(call)
    assert pauses_made == [pytest.approx(pause, abs=0.025)]
