"""The cloud-config pages match the code: keys, messages and units."""

from __future__ import annotations

import re
from pathlib import Path

from proa.machine.cloudconfig.validation import as_text, examine
from support.key_tables import MARK, PAGES, SECTIONS, TABLES, updated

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


def test_the_tables_of_keys_are_up_to_date() -> None:
    for page in PAGES:
        assert page.read_text() == updated(page), "see docs/contributing/adding-a-key.md"


def test_every_table_of_keys_is_on_one_page() -> None:
    assert sorted(name for page in PAGES for name in MARK.findall(page.read_text())) == sorted(
        TABLES
    )


def test_every_key_of_cloud_init_has_a_row_that_describes_it() -> None:
    for path, names in (("", TOP), ("users[]", USER)):
        known = {*SECTIONS[path].spellings, *SECTIONS[path].ignored}
        assert {*names.split()} - known - READ_SEPARATELY == set()
    assert all(f"`{name}" in PAGE.read_text() for name in READ_SEPARATELY)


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
