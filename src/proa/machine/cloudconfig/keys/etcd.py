"""``coreos.etcd`` and ``coreos.etcd2``: options of etcd 0.4 and 2 for etcd 3.5.

Renamed options are translated. Options without a counterpart are reported, with what to do instead.
If ignoring one would form a different cluster, the document is rejected.

Options of etcd 3.5: ``etcd --help`` of Debian 13 (3.5.16). Each is also a variable ``ETCD_…``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section, Type
from proa.machine.cloudconfig.document.types import LINE, PATH, matching, one_of, table
from proa.machine.cloudconfig.document.values import clean_path
from proa.machine.cloudconfig.keys.services import INTEGER, SWITCH
from proa.machine.system.unitfile import Variables
from proa.wire.record import dataclass


def _with_host(value: Value, address: str) -> str | None:
    if address.startswith(":"):  # "$public_ipv4:4001" on a machine without such an address
        value.advise("has no address; ignored")
        return None
    return address


def _peers(reason: str) -> Key[str, None]:
    """Return a row that rejects the document: the machine would form a separate cluster."""
    instead = "set a discovery URL, or coreos.etcd2.initial_cluster (name=http://host:2380,...)"
    rejected: Type[str] = LINE.then(lambda value, _: value.reject(f"{reason}: {instead}"))
    return Key(rejected, None, "rejected: use `discovery` or `coreos.etcd2.initial_cluster`")


_ADDRESS = matching(
    r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_.-]{0,253}):[0-9]{1,5}", 'an address like "10.0.0.1:4001"'
).then(_with_host)
_BIND = matching(
    r"\[?[0-9A-Fa-f:.]+\]?(:[0-9]{1,5})?", 'an IP address like "0.0.0.0" or "10.0.0.1:4001"'
)

_SAME = "passed to etcd"
_TEXT = Key(LINE, None, _SAME)
_FLAG = Key(SWITCH, None, _SAME)
_NUMBER = Key(INTEGER, None, _SAME)
_AUTHORITY = Key(LINE, None, "sets `trusted_ca_file` and `client_cert_auth`, or those for peers")
_DIRECTORY = Key(LINE.then(lambda value, text: PATH.read(value) and text), None, _SAME)
_NAME = Key(LINE, None, "name of the member, by default the machine ID; `%H` is the hostname")
# Anybody with the token in it can join the cluster, so messages do not repeat it.
_DISCOVERY = Key(
    matching("https?://[!-~]{1,4089}", "an http or https address", secret=True), None, _SAME
)


class Etcd2Keys(Section):
    advertise_client_urls = _TEXT
    ca_file = _AUTHORITY
    cert_file = _TEXT
    client_cert_auth = _FLAG
    cors = _TEXT
    data_dir = _DIRECTORY
    debug = Key(SWITCH, None, "sets the log level `debug`")
    discovery = _DISCOVERY
    discovery_fallback = Key(one_of("exit", "proxy"), None, _SAME)
    discovery_srv = discovery_proxy = _TEXT
    election_timeout = _NUMBER
    enable_pprof = _FLAG
    force_new_cluster = Key(SWITCH, None, "creates a new cluster at every start of etcd")
    heartbeat_interval = _NUMBER
    initial_advertise_peer_urls = initial_cluster = _TEXT
    initial_cluster_state = Key(one_of("new", "existing"), None, _SAME)
    initial_cluster_token = key_file = listen_client_urls = listen_peer_urls = _TEXT
    max_snapshots = max_wals = _NUMBER
    name = _NAME
    peer_ca_file = _AUTHORITY
    peer_cert_file = peer_key_file = _TEXT
    peer_client_cert_auth = _FLAG
    peer_trusted_ca_file = _TEXT
    proxy = Key(one_of("on", "off", "readonly"), None, "runs a proxy, only for the v2 API")
    proxy_dial_timeout = proxy_failure_wait = proxy_read_timeout = _NUMBER
    proxy_refresh_interval = proxy_write_timeout = snapshot_count = _NUMBER
    strict_reconfig_check = _FLAG
    trusted_ca_file = _TEXT
    wal_dir = _DIRECTORY
    log_package_levels = Ignored("it has no counterpart in etcd 3.5; set debug: true")


class EtcdKeys(Section):
    addr = peer_addr = Key(_ADDRESS, None, "address that clients or peers connect to")
    bind_addr = peer_bind_addr = Key(
        _BIND, None, "address to listen on; clients can also use 127.0.0.1:2379"
    )
    ca_file = _AUTHORITY
    cert_file = cors = data_dir = _TEXT
    discovery = _DISCOVERY
    key_file = _TEXT
    name = _NAME
    peer_ca_file = _AUTHORITY
    peer_cert_file = _TEXT
    peer_election_timeout = Key(INTEGER, None, "sets `election_timeout`")
    peer_heartbeat_interval = Key(INTEGER, None, "sets `heartbeat_interval`")
    peer_key_file = _TEXT
    peers = _peers("has no member names, which etcd 3.5 needs")
    peers_file = _peers("is a file that etcd 3.5 does not read")
    snapshot_count = _NUMBER
    verbose = Key(SWITCH, None, "sets the log level `info`")
    very_verbose = very_very_verbose = Key(SWITCH, None, "sets the log level `debug`")
    cluster_active_size = cluster_remove_delay = Ignored(
        "it has no counterpart in etcd 3.5; add and remove members with etcdctl member"
    )
    cluster_sync_interval = max_result_buffer = max_retry_attempts = retry_interval = Ignored(
        "etcd 3.5 handles this automatically"
    )
    graphite_host = Ignored("etcd 3.5 has metrics for Prometheus at /metrics")
    http_read_timeout = http_write_timeout = Ignored("etcd 3.5 has no such limit")
    snapshot = Ignored("etcd 3.5 always creates snapshots")
    trace = Ignored("use coreos.etcd2.enable_pprof")


_HOME = "/var/lib/etcd"
"""The directory that Debian's package creates for the user etcd."""


@dataclass(frozen=True)
class Etcd:
    """Variables for etcd.service, and the directories that it needs."""

    variables: Variables = ()

    @property
    def directories(self) -> tuple[str, ...]:
        paths = (dict(self.variables).get(f"ETCD_{kind}_DIR", _HOME) for kind in ("DATA", "WAL"))
        return tuple(p for p in map(clean_path, paths) if not f"{p}/".startswith(f"{_HOME}/"))


def _etcd(keys: EtcdKeys) -> Etcd:
    return Etcd(tuple((_variables(keys.values()) | _urls(keys.values())).items()))


def _etcd2(keys: Etcd2Keys) -> Etcd:
    if keys.proxy in ("on", "readonly"):
        reason = "supports only the v2 API in etcd 3.5; for v3, run `etcd grpc-proxy`"
        keys.at("proxy").advise(reason)
    if keys.force_new_cluster:
        reason = "creates a new cluster at every start of etcd; remove it afterwards"
        keys.at("force_new_cluster").advise(reason)
    variables = _variables(keys.values())
    if "strict_reconfig_check" in keys:
        # It is on by default in etcd 3.5 and was off in etcd 2, so "false" matters.
        variables.setdefault("ETCD_STRICT_RECONFIG_CHECK", "false")
    return Etcd(tuple(variables.items()))


ETCD = table(EtcdKeys, _etcd)
ETCD2 = table(Etcd2Keys, _etcd2)


def combined(at: Value, old: Etcd, new: Etcd) -> Etcd:
    """Return the settings of both sections. ``at`` is the position of the ``old`` one."""
    if old.variables and new.variables:
        at.advise("sets up the same etcd as coreos.etcd2; coreos.etcd2 takes precedence")
    variables = dict((*old.variables, *new.variables))
    # That of the old section has to be valid only if it is used.
    if directory := variables.get("ETCD_DATA_DIR"):
        PATH.read(at.below(at.node, "data_dir").part(directory))
    if variables:
        variables["ETCD_ENABLE_V2"] = "true"  # the documents of that time rely on it
    return Etcd(tuple(variables.items()))


_ADDRESSES = ("addr", "bind_addr", "peer_addr", "peer_bind_addr")
_RENAMED = {
    "peer_election_timeout": "election_timeout",
    "peer_heartbeat_interval": "heartbeat_interval",
}


def _variables(values: Mapping[str, str]) -> dict[str, str]:
    """Return the options as variables of etcd 3.5."""
    variables: dict[str, str] = {}
    for name, value in values.items():
        if name in _ADDRESSES:
            continue
        if name == "debug" or name.endswith("verbose"):  # the last one applies
            variables["ETCD_LOG_LEVEL"] = "info" if name == "verbose" else "debug"
        elif name in ("ca_file", "peer_ca_file"):
            # Require client certificates, as etcd 0.4 and 2 did if there was a CA.
            prefix = "ETCD_PEER_" if name.startswith("peer_") else "ETCD_"
            variables[f"{prefix}TRUSTED_CA_FILE"] = value
            variables[f"{prefix}CLIENT_CERT_AUTH"] = "true"
        else:
            variables[f"ETCD_{_RENAMED.get(name, name).upper()}"] = value
    return variables


def _urls(values: Mapping[str, str]) -> dict[str, str]:
    """Return etcd 0.4's addresses as variables."""
    variables: dict[str, str] = {}
    tls = "cert_file" in values
    peer_tls = "peer_cert_file" in values
    if clients := _listening(values.get("addr"), values.get("bind_addr"), tls, 4001):
        advertised, listening = clients
        if not listening.endswith(":2379"):
            # The default address of etcdctl and the reboot manager.
            listening += f",{listening.partition(':')[0]}://127.0.0.1:2379"
        variables["ETCD_ADVERTISE_CLIENT_URLS"] = advertised
        variables["ETCD_LISTEN_CLIENT_URLS"] = listening
    if peers := _listening(values.get("peer_addr"), values.get("peer_bind_addr"), peer_tls, 7001):
        variables["ETCD_INITIAL_ADVERTISE_PEER_URLS"], variables["ETCD_LISTEN_PEER_URLS"] = peers
    return variables


def _listening(
    address: str | None, bind: str | None, tls: bool, port: int
) -> tuple[str, str] | None:
    """Return the URL to advertise and the one to listen on, like etcd 0.4: on all addresses unless
    one is set, and on the advertised port."""
    if not address and not bind:
        return None
    scheme = "https" if tls else "http"
    own_port = (address or f":{port}").rpartition(":")[2]
    host = bind or "0.0.0.0"  # noqa: S104 (what etcd 0.4 did)
    if not re.search(r"(^[0-9.]+|\]):[0-9]+$", host):
        host = f"[{host.strip('[]')}]" if host.count(":") > 1 else host
        host = f"{host}:{own_port}"
    return f"{scheme}://{address or f'127.0.0.1:{own_port}'}", f"{scheme}://{host}"
