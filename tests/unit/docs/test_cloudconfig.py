"""The cloud-config pages match the code: keys, messages and units."""

from __future__ import annotations

import functools
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from proa.machine.cloudconfig import schema
from proa.machine.cloudconfig.config import read
from proa.machine.cloudconfig.document.parse import Node, Table, Text
from proa.machine.cloudconfig.document.reader import Entries, Reader
from proa.machine.cloudconfig.examine import as_text, examine

DOCS = Path(__file__).parents[3] / "docs"
PAGE = DOCS / "reference/cloud-config-keys.md"
UNITS = DOCS.parent / "os/rootfs/usr/lib/systemd/system"
MISSPELT = b"#cloud-config\nhostnam: web-1\n"

# The top-level keys and the keys of a user in cloud-init 25.1.4 (schema-cloud-config-v1.json), with
# "_" instead of "-".
TOP = """
allow_public_ssh_keys ansible apk_repos apt apt_pipelining apt_reboot_if_required apt_update
apt_upgrade authkey_hash autoinstall bootcmd byobu_by_default ca_certs chef chpasswd
cloud_config_modules cloud_final_modules cloud_init_modules create_hostname_file device_aliases
disable_ec2_metadata disable_root disable_root_opts disk_setup drivers fan final_message fqdn
fs_setup groups growpart grub_dpkg hostname keyboard landscape launch_index locale
locale_configfile lxd manage_etc_hosts manage_resolv_conf mcollective merge_how merge_type migrate
mount_default_fields mounts no_ssh_fingerprints ntp output package_reboot_if_required
package_update package_upgrade packages password phone_home power_state prefer_fqdn_over_hostname
preserve_hostname puppet random_seed reporting resize_rootfs resolv_conf rh_subscription rsyslog
runcmd salt_minion snap spacewalk ssh ssh_authorized_keys ssh_deletekeys ssh_fp_console_blacklist
ssh_genkeytypes ssh_import_id ssh_key_console_blacklist ssh_keys ssh_publish_hostkeys ssh_pwauth
ssh_quiet_keygen swap system_info timezone ubuntu_advantage ubuntu_pro updates user users
vendor_data version wireguard write_files yum_repo_dir yum_repos zypper
"""
USER = """
create_groups doas expiredate gecos groups hashed_passwd homedir inactive lock_passwd name
no_create_home no_log_init no_user_group passwd plain_text_passwd primary_group selinux_user shell
snapuser ssh_authorized_keys ssh_import_id ssh_redirect_user sudo system uid
"""

# Keys that are read before the rest of the document (assemble.py, merge.py).
READ_SEPARATELY = {"merge_how", "merge_type", "vendor_data"}


@dataclass(frozen=True)
class Row:
    coreos: str
    cloud_init: str
    proa: str


def rows() -> Iterator[tuple[str, Row]]:
    """Yield the full path and the row of each key on the page."""
    prefixes = [""]
    for line in PAGE.read_text().splitlines():
        if line.startswith("#"):
            prefixes = [f"{name}." for name in re.findall(r"`([^`]+)`", line)] or [""]
        elif line.startswith("| `"):
            keys, *cells = re.split(r" \| ", line.strip("| "))
            assert len(cells) == 3, line
            for key in re.findall(r"`([^`]+)`", keys):
                for prefix in prefixes:
                    yield f"{prefix}{key}", Row(*cells)


ROWS = dict(rows())


@functools.cache
def supported_keys() -> set[str]:
    """Return the full paths of the keys that Proa supports."""
    return {
        f"{path.replace(schema.ANY_NAME, 'DEVICE')}.{name}" if path else name
        for path, names in schema.observe()[1].items()
        for name in names
    }


def test_every_key_has_one_row() -> None:
    paths = [path for path, _ in rows()]
    assert sorted({path for path in paths if paths.count(path) > 1}) == []


def test_every_supported_key_has_a_row() -> None:
    assert sorted(supported_keys() - set(ROWS)) == []


def test_every_key_of_cloud_init_has_a_row_that_describes_it() -> None:
    expected = {*TOP.split(), *(f"users[].{name}" for name in USER.split())}
    assert sorted(expected - set(ROWS)) == []
    assert [path for path in sorted(expected) if ROWS[path].cloud_init == "—"] == []


class _Watcher(Reader):
    """Collects the keys that are ignored with a specific message."""

    def __init__(self) -> None:
        super().__init__()
        self.elsewhere: set[str] = set()

    def table(
        self,
        node: Node | None,
        key: str,
        known: Collection[str],
        elsewhere: Mapping[str, str] | None = None,
    ) -> Entries:
        self.elsewhere |= {f"{key}.{name}" if key else name for name in elsewhere or ()}
        return super().table(node, key, known, elsewhere)


def ignored_keys() -> set[str]:
    """Return the full paths of the keys that are ignored with a specific message."""
    names = ("users", "user", "ntp", "resolv_conf", "random_seed", "ssh_keys", "coreos")
    empty = Table((), 1, 1)
    reader = _Watcher()
    read(Table(tuple((Text(name, 1, 1), empty) for name in names), 1, 1), reader)
    return {re.sub(r"^users\..*?\.", "users[].", path) for path in reader.elsewhere}


def test_every_ignored_key_is_documented_as_ignored() -> None:
    ignored = ignored_keys() - READ_SEPARATELY
    assert len(ignored) > 60
    assert sorted(ignored - set(ROWS)) == []
    assert [path for path in sorted(ignored) if not ROWS[path].proa.startswith("ignored")] == []


def test_every_row_is_for_a_known_key() -> None:
    users = {path.replace("user.", "users[].", 1) for path in ignored_keys() if path[:5] == "user."}
    assert sorted(set(ROWS) - supported_keys() - ignored_keys() - users - READ_SEPARATELY) == []


def test_the_page_shows_the_output_of_validate() -> None:
    page = (DOCS / "guides/cloud-config.md").read_text()
    assert f"{as_text(examine('web.yaml', MISSPELT))}\n" in page


def test_every_unit_on_the_page_is_in_the_image() -> None:
    units = set(
        re.findall(
            r"`(proa-cloudinit[a-z-]*\.service)`", (DOCS / "reference/cloud-config.md").read_text()
        )
    )
    assert len(units) == 3
    assert {name for name in units if not (UNITS / name).exists()} == set()
