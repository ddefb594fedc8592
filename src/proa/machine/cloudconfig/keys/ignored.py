"""Keys of cloud-init that have no effect on Proa, with what to do instead.

These are all top-level keys of cloud-init's schema (schema-cloud-config-v1.json) that no other
module reads, and keys that end up on the top level when their indentation is lost.
"""

from __future__ import annotations

from proa.machine.cloudconfig.document.table import Ignored, Section
from proa.machine.cloudconfig.document.values import INSTEAD


class IgnoredKeys(Section):
    snap = snappy = drivers = Ignored(f"no software can be installed; {INSTEAD}")
    apt = Ignored(
        "Proa has no package manager; use packages in containers",
        also="apt_pipelining apt_sources apt_preserve_sources_list apt_mirror apt_proxy"
        " apt_http_proxy apt_https_proxy apt_ftp_proxy apt_sources_list apt_mirror_search"
        " apt_mirror_search_dns apt_custom_sources_list add_apt_repo_match debconf_selections"
        " apk_repos yum_repos yum_repo_dir zypper",
    )
    package_update = package_upgrade = package_reboot_if_required = Ignored(
        "an update replaces the whole system; see coreos.update"
    )
    apt_update = apt_upgrade = apt_reboot_if_required = package_update
    ansible = chef = puppet = salt_minion = mcollective = landscape = Ignored(
        "no agent can be installed; run it in a container, or use cloud-config instead"
    )
    lxd = Ignored("Proa runs containers with docker and systemd-nspawn")
    wireguard = Ignored("write a .netdev and a .network unit for systemd-networkd (coreos.units)")
    ubuntu_advantage = ubuntu_pro = autoinstall = fan = byobu_by_default = bootc = fips = Ignored(
        "it is only for Ubuntu"
    )
    rh_subscription = spacewalk = rhsm = Ignored("it is only for Red Hat and SUSE")
    rpi_interfaces = rpi_userconf = disable_piwiz = enable_rpi_connect = Ignored(
        "it is only for the Raspberry Pi"
    )
    grub_dpkg = Ignored("Proa writes its own boot entries")
    keyboard = Ignored("the console has a US keymap; log in over SSH")
    locale_configfile = Ignored("the locale is in /etc/locale.conf")
    rsyslog = def_log_file = syslog_fix_perms = Ignored(
        "Proa logs to the journal; to forward logs, read /var/log/journal in a container"
    )
    output = Ignored("the output of commands is in the journal (journalctl -u 'proa-script@*')")
    reporting = Ignored("the results are in /run/proa/cloudinit.json")
    disable_ec2_metadata = Ignored(
        "the metadata service is used at each boot; block it with nftables"
    )
    network = Ignored("as with cloud-init, use a network-config beside the user-data")
    version = Ignored("it belongs to a network-config")
    updates = Ignored("systemd-networkd configures hot-plugged devices")
    migrate = Ignored("there is no older cloud-init to migrate from")
    vendor_data = Ignored('only "enabled: false" has an effect; user-data takes precedence')
    system_info = Ignored("to choose the default user, set user: NAME")
    datasource = datasource_list = Ignored("Proa detects its data source")
    cloud_init_modules = cloud_config_modules = cloud_final_modules = unverified_modules = Ignored(
        "the order is fixed; for a script at every boot, use the type text/x-shellscript-per-boot"
    )
    launch_index = Ignored("every machine applies the document that it gets")
    manual_cache_clean = Ignored("a new instance ID is always detected")
    units = update = locksmith = etcd = etcd2 = fleet = flannel = Ignored("indent it under coreos")
    apps = containers = health_checks = reboot_window = cluster = proxy = Ignored(
        "indent it under proa"
    )
    http_proxy = https_proxy = no_proxy = Ignored("it belongs under proa.proxy")
    path = content = permissions = owner = Ignored("it belongs to an item of write_files")
    sudo = shell = lock_passwd = expiredate = Ignored("it belongs to an item of users")
    expire = Ignored("indent it under chpasswd")
    storage = systemd = Ignored("it belongs to Butane; use write_files and coreos.units")
