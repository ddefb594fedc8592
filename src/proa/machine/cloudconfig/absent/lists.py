"""What CoreOS, Flatcar, Fedora CoreOS, Debian and Ubuntu have, and what replaces it on Proa.

Each row has names, separated by spaces, and their alternative.
"""

INSTEAD = "run it in a container, or add it to your recipe"
"""How to install a program although /usr is read-only."""

_PACKAGES = f"no software can be installed; {INSTEAD}"
_CRON = "Proa has no cron; use a systemd timer"
_AT_BOOT = "use a systemd unit, or bootcmd in a cloud-config"
_NFTABLES = "write the rules to /etc/nftables.conf and enable nftables.service"
_FIREWALL = f"list the open ports in proa.firewall, or {_NFTABLES}"
_IPTABLES = f"{_NFTABLES}, or run iptables-restore in a unit"
_NETWORK = "configure the network in /etc/systemd/network"
CERTIFICATES = "add trusted certificates with ca_certs in a cloud-config"
_UPDATES = "configure updates in /etc/coreos/update.conf"
_SELINUX = "Proa does not use SELinux"
_TIME = "systemd-timesyncd sets the time; set its servers with ntp in a cloud-config"
_LOGS = "logs are in the journal; configure it in /etc/systemd/journald.conf.d"
_FLEET = "Proa has no fleet; start units with coreos.units"
_CLOUD_INIT = "proa-cloudinit.service applies the cloud-config; see 'proactl config status'"
_KERNEL = "set proa.kernel_arguments in a cloud-config"
_LOCALE = "the only locale is C.UTF-8; set others in your containers"


def _package(name: str) -> str:
    return f"add the package {name} to your recipe"


def extension(name: str) -> str:
    """Return the advice for the programs and units of an extension."""
    return f"add {name} to proa.extensions in a cloud-config"


def _rows(*rows: tuple[str, str]) -> dict[str, str]:
    return {name: advice for names, advice in rows for name in names.split()}


# Software that only its vendor has. A document brings it with a download that has such a name.
VENDORS = (
    *("tailscale", "zerotier", "netbird", "cloudflared", "warp-cli", "datadog-agent", "netdata"),
    *("gitlab-runner", "microk8s", "ollama", "nvidia-ctk", "salt-", "puppet", "chef-", "cscli"),
)
_ROOTLESS = f"Docker runs as root; for containers without root, {extension('podman')}"

PROGRAMS = _rows(
    ("tailscale tailscaled zerotier-cli zerotier-one netbird cloudflared warp-cli", INSTEAD),
    ("datadog-agent gitlab-runner microk8s ollama nvidia-ctk cscli", INSTEAD),
    ("salt-call salt-minion puppet chef-client chef-solo", INSTEAD),
    ("dockerd-rootless-setuptool.sh dockerd-rootless.sh rootlesskit", _ROOTLESS),
    ("containerd-rootless-setuptool.sh containerd-rootless.sh", _ROOTLESS),
    ("apt apt-get apt-key apt-mark apt-cache aptitude add-apt-repository", _PACKAGES),
    ("apt-add-repository dpkg dpkg-reconfigure debconf-set-selections snap apk zypper", _PACKAGES),
    ("yum yum-config-manager dnf rpm rpm-ostree amazon-linux-extras pacman emerge", _PACKAGES),
    ("pip pip3 pipx npm gem", _PACKAGES),
    ("crontab at anacron", _CRON),
    ("service invoke-rc.d update-rc.d chkconfig initctl rc-service rc-update", "use systemctl"),
    ("start stop restart", "use systemctl"),  # Upstart
    ("adduser", "use useradd or usermod, or users in a cloud-config"),
    ("addgroup", "use groupadd, or groups in a cloud-config"),
    ("deluser delgroup", "use userdel, groupdel or gpasswd"),
    ("update-ssh-keys ssh-import-id", "use ssh_authorized_keys in a cloud-config"),
    ("update-ca-certificates update-ca-trust c_rehash", CERTIFICATES),
    ("update-alternatives alternatives", "create a link in /usr/local/bin"),
    ("update-grub grub-mkconfig grub2-mkconfig grubby", _KERNEL),
    ("update-initramfs dracut", "the initrd is part of the release; change it in your recipe"),
    ("locale-gen update-locale localedef", _LOCALE),
    ("flatcar-update do-release-upgrade unattended-upgrade bootc", "use 'proactl update'"),
    ("flatcar-install coreos-installer", "use proa-install"),
    ("cloud-init", _CLOUD_INIT),
    ("ec2metadata ec2-metadata coreos-metadata afterburn", "read /etc/environment, or use curl"),
    ("ufw firewall-cmd netfilter-persistent ipset", _FIREWALL),
    ("netplan nmcli ifup ifdown dhclient dhcpcd", _NETWORK),
    ("ifconfig route arp brctl", "use ip"),
    ("netstat", "use ss"),
    ("wg wg-quick", extension("wireguard")),
    ("dig nslookup host systemd-resolve", "use resolvectl or 'getent hosts'"),
    ("wget", "use curl"),
    ("ntpdate ntpd ntpq chronyc hwclock", _TIME),
    ("setenforce getenforce setsebool sestatus semanage semodule restorecon", _SELINUX),
    ("logrotate", _LOGS),
    ("fleetctl", _FLEET),
    ("rkt ctr crictl", "use docker"),
    ("etcd2", "use etcd"),
    ("python python2", "use python3"),
    ("vim nano", "use vi"),
    ("gawk", "use awk"),
    ("killall", "use pkill"),
    ("uuidgen", "use 'systemd-id128 new --uuid'"),
    ("lsb_release", "read /etc/os-release"),
    ("zip unzip", "use 'python3 -m zipfile'"),
    ("parted sgdisk gdisk growpart", "use sfdisk, or disk_setup in a cloud-config"),
    ("partprobe", "use 'partx --update'"),
    ("mkfs.btrfs btrfs", f"use ext4, or {_package('btrfs-progs')}"),
    ("lvm pvcreate pvresize vgcreate vgchange vgextend lvcreate lvextend", extension("lvm")),
    ("pvs vgs lvs lvresize lvremove", extension("lvm")),
    ("iscsiadm", extension("iscsi")),
    ("mount.nfs mount.nfs4 showmount", extension("nfs")),
    ("smartctl", extension("smartmontools")),
    ("git gpg perl ruby node java make gcc zsh tmux screen bzip2 bunzip2 envsubst bc", INSTEAD),
    ("nc ncat netcat socat ethtool tcpdump traceroute conntrack ipvsadm lsof strace", INSTEAD),
    ("zfs zpool nvme auditctl mail sendmail nginx certbot mysql psql", INSTEAD),
    ("file patch strings xxd hexdump dos2unix gpgv telnet sshpass expect fuser", INSTEAD),
    ("dmidecode lspci hdparm ansible ansible-playbook ansible-pull", INSTEAD),
    ("podman", extension("podman")),
    ("lxc-create lxc-start lxc-attach", extension("lxc")),
    ("vmtoolsd vmware-toolbox-cmd vmware-rpctool", extension("open-vm-tools")),
)

# A name without a type is a service.
UNITS = _rows(
    ("fleet fleet.socket", _FLEET),
    ("flanneld flannel-docker-opts", "run flanneld in a container"),
    ("early-docker early-docker.socket rkt-api rkt-gc.timer", "use docker.service"),
    ("rkt-metadata rkt-metadata.socket", "use docker.service"),
    ("etcd-member", "use etcd.service and coreos.etcd2"),
    ("coreos-metadata flatcar-metadata afterburn", "the cloud's addresses are in /etc/environment"),
    ("coreos-setup-environment", "the cloud's addresses are in /etc/environment"),
    ("coreos-metadata-sshkeys@ afterburn-sshkeys@", "Proa installs the cloud's SSH keys itself"),
    ("cloud-init cloud-init-local cloud-config cloud-final cloud-init.target", _CLOUD_INIT),
    ("oem-cloudinit user-config.target system-config.target", _CLOUD_INIT),
    ("sshd.socket", "sshd runs as ssh.service"),
    ("ntpd", "systemd-timesyncd sets the time; do not mask it"),
    ("ntp ntpsec ntpdate sntp chrony chronyd", _TIME),
    (
        "locksmithd",
        "Proa has its own reboot manager;"
        " set coreos.update.reboot_strategy, or REBOOT_STRATEGY in /etc/coreos/update.conf",
    ),
    ("zincati rpm-ostreed rpm-ostree-countme.timer unattended-upgrades", _UPDATES),
    ("apt-daily.timer apt-daily-upgrade.timer systemd-sysupdate systemd-sysupdate.timer", _UPDATES),
    ("ensure-sysext", "proa-extensions.service merges the extensions in /etc/extensions"),
    ("snapd snapd.socket", _PACKAGES),
    ("cron crond cronie anacron atd", _CRON),
    ("rc-local", _AT_BOOT),
    ("iptables iptables-restore iptables-store netfilter-persistent", _IPTABLES),
    ("ip6tables ip6tables-restore ip6tables-store", _IPTABLES),
    ("ufw firewalld ipset nftables-load nftables-restore nftables-store", _FIREWALL),
    ("NetworkManager NetworkManager-wait-online networking network dhcpcd", _NETWORK),
    ("wg-quick@", extension("wireguard")),
    ("rsyslog syslog-ng logrotate logrotate.timer", _LOGS),
    ("update-ca-certificates", CERTIFICATES),
    ("procps", "use systemd-sysctl.service"),
    ("iscsid iscsid.socket iscsi open-iscsi", extension("iscsi")),
    ("rpcbind rpcbind.socket rpc-statd rpc-gssd nfs-client.target", extension("nfs")),
    ("nfs-common nfs-utils nfs-idmapd", extension("nfs")),
    ("smartd smartmontools", extension("smartmontools")),
    ("nfs-server nfs-kernel-server nfsd nfs-mountd rpc-mountd", _package("nfs-kernel-server")),
    ("multipathd multipathd.socket", _package("multipath-tools")),
    ("lvm2-monitor", extension("lvm")),
    ("lvm2-lvmetad lvm2-lvmetad.socket", "LVM no longer needs it"),
    ("mdmonitor mdadm", "udev assembles arrays, and 'proactl status' shows degraded ones"),
    ("auditd audit-rules", _package("auditd")),
    (
        "systemd-journal-gatewayd systemd-journal-gatewayd.socket",
        _package("systemd-journal-remote"),
    ),
    ("systemd-journal-upload systemd-journal-remote.socket", _package("systemd-journal-remote")),
    ("apparmor fail2ban sssd irqbalance kdump tcsd polkit systemd-oomd nvidia", INSTEAD),
    ("nginx apache2 httpd haproxy mysql mariadb postgresql redis-server postfix", INSTEAD),
    ("tailscaled zerotier-one netbird cloudflared datadog-agent netdata gitlab-runner", INSTEAD),
    ("waagent walinuxagent amazon-ssm-agent google-guest-agent", INSTEAD),
    ("podman podman.socket podman-restart podman-auto-update.timer", extension("podman")),
    ("open-vm-tools vmtoolsd", extension("open-vm-tools")),
    ("qemu-guest-agent", extension("qemu-guest-agent")),
)

# What people turn off to close a port or to prevent updates. On Proa, these go on.
TURNED_OFF = _rows(
    ("sshd sshd.socket", "port 22 stays open; mask ssh.service, or set a Port in sshd_config.d"),
    ("locksmithd", "the machine still reboots; set REBOOT_STRATEGY=off in /etc/coreos/update.conf"),
    ("update-engine zincati", "the machine still updates; mask proa-update.timer"),
)

# Files, and directories with everything in them. /usr/local is a link to /var/usrlocal.
PATHS = _rows(
    ("/etc/crontab /etc/anacrontab /var/spool/cron /etc/cron.d /etc/cron.hourly", _CRON),
    ("/etc/cron.daily /etc/cron.weekly /etc/cron.monthly /etc/cron.yearly", _CRON),
    ("/etc/rc.local /etc/rc.d /etc/init.d /etc/init /var/lib/cloud/scripts", _AT_BOOT),
    ("/etc/cloud/cloud.cfg /etc/cloud/cloud.cfg.d", "put the settings into the cloud-config"),
    ("/etc/apt /etc/dpkg /etc/yum.repos.d /etc/yum.conf /etc/dnf", _PACKAGES),
    ("/etc/zincati /etc/rpm-ostreed.conf /etc/sysupdate.d", _UPDATES),
    ("/etc/flatcar/enabled-sysext.conf /etc/torcx", "use proa.extensions in a cloud-config"),
    ("/etc/extensions/docker-flatcar.raw", "to turn Docker off, mask its service and its socket"),
    ("/etc/extensions/containerd-flatcar.raw", "to turn containerd off, mask containerd.service"),
    ("/etc/NetworkManager /etc/sysconfig/network-scripts /etc/netplan /etc/nmstate", _NETWORK),
    ("/etc/network /etc/dhcp/dhclient.conf /etc/dhcpcd.conf /etc/networkd-dispatcher", _NETWORK),
    ("/etc/resolvconf", "configure DNS in /etc/systemd/resolved.conf.d"),
    ("/var/lib/iptables /var/lib/ip6tables /etc/iptables", _IPTABLES),
    ("/etc/sysconfig/iptables /etc/sysconfig/ip6tables", _IPTABLES),
    ("/etc/ufw /etc/firewalld /var/lib/nftables /etc/sysconfig/nftables.conf", _FIREWALL),
    ("/var/usrlocal/share/ca-certificates /etc/pki/ca-trust", CERTIFICATES),
    ("/etc/selinux", _SELINUX),
    ("/etc/ntp.conf /etc/ntpsec /etc/chrony.conf /etc/chrony /etc/chrony.d", _TIME),
    ("/etc/timezone", "use timezone in a cloud-config"),
    ("/etc/locale.gen", _LOCALE),
    ("/etc/rsyslog.conf /etc/rsyslog.d /etc/logrotate.conf /etc/logrotate.d", _LOGS),
    ("/etc/default/grub /etc/default/grub.d /etc/grub.d", _KERNEL),
    ("/etc/sysctl.conf", "use a file in /etc/sysctl.d"),
    ("/etc/sysconfig/docker", "use /etc/docker/daemon.json"),
    ("/etc/systemd/zram-generator.conf", _package("systemd-zram-generator")),
    ("/etc/fleet", _FLEET),
    ("/etc/rkt", "use docker"),
    ("/etc/audit /etc/fail2ban /etc/sssd /etc/multipath.conf /etc/exports /etc/polkit-1", INSTEAD),
    ("/etc/containers/systemd", extension("podman")),
)

# Directories in which only files with these endings count.
ENDINGS = _rows(
    ("/etc/ssh/sshd_config.d /etc/ssh/ssh_config.d /etc/security/limits.d /etc/sysctl.d", ".conf"),
    ("/etc/modules-load.d /etc/modprobe.d /etc/tmpfiles.d /etc/sysusers.d", ".conf"),
    ("/etc/profile.d", ".sh"),
    ("/etc/udev/rules.d", ".rules"),
)

GROUPS = _rows(
    ("wheel admin sudoers", 'use "sudo"'),
    ("rkt lxd dockerroot", 'use "docker"'),
)

# The default users of cloud images.
USERS = (
    *("admin", "almalinux", "azureuser", "centos", "cloud-user", "debian", "ec2-user", "fedora"),
    *("opc", "rocky", "ubuntu"),
)
