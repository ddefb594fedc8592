"""What an owner puts on a machine, and commands that show whether it still works."""

from __future__ import annotations

# Nothing answers on this port, so that `docker pull` fails at once.
IMAGE = "127.0.0.1:1/hello"
_RUN = f"--stop-signal=KILL {IMAGE} busybox httpd -f -h /www"

CONFIG = f"""\
#cloud-config
timezone: Europe/Berlin
users: [default, {{name: anna, groups: sudo, sudo: "ALL=(ALL) ALL"}}]
write_files:
  - {{path: /etc/shop.conf, content: "from the document"}}
  - {{path: /srv/orders, content: "order 1", owner: core}}
runcmd: [echo ran >> /srv/runs]
coreos:
  update: {{group: alpha, server: "SERVER/v1/update/", reboot-strategy: "off"}}
  units:
    - name: shop.service
      enable: true
      content: |
        [Unit]
        After=docker.service
        Requires=docker.service
        [Service]
        ExecStartPre=-/usr/bin/docker rm --force shop
        ExecStart=/usr/bin/docker run --name shop --publish 8081:80 {_RUN}
        ExecStop=/usr/bin/docker stop shop
        [Install]
        WantedBy=multi-user.target
proa:
  health_checks: [{{name: orders, command: test -s /srv/orders}}]
  containers:
    - name: web
      image: {IMAGE}
      command: busybox httpd -f -h /www
      env: {{COLOR: blue}}
      ports: ["8082:80"]
      options: [--stop-signal=KILL]
"""

_PUT = r"""
put() { file=/etc/$1; shift; mkdir -p "${file%/*}"; printf '%s\n' "$@" >>"$file"; }
"""

# Runs as root, and reads the image from its standard input.
SETUP = f"""{_PUT}
docker import - {IMAGE}
docker run --detach --name plain --restart=always --volume data:/data --publish 8083:80 {_RUN}
docker exec plain busybox sh -c 'echo stored > /data/file'
systemctl enable --now etcd
until etcdctl put greeting hello; do sleep 1; done
ln -sf ../usr/share/zoneinfo/Asia/Tokyo /etc/localtime
put shop.conf ', and edited'
put proa/health.d/orders '# edited'
put ssh/sshd_config 'MaxAuthTries 4'
put systemd/system.conf DefaultTimeoutStartSec=99s
put sysctl.d/90-owner.conf 'net.core.somaxconn = 999'
put systemd/resolved.conf.d/00-disable-mdns.conf '# masked'
"""

# Since 0.2.0, the rule in the document applies, and anna has no password.
_SUDO_WITHOUT_PASSWORD = "echo 'anna ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/99-anna\n"

# What worked only with some releases. Runs before SETUP.
EARLY_SETUP = {
    "52f391b": f"""{_PUT}
put systemd/system/docker.service.d/10-data.conf [Service] \
    Environment=DOCKER_OPTS=--data-root=/srv/docker
put environment PATH=/opt/bin:/usr/sbin:/usr/bin
put ssh/sshd_config.d/50-owner.conf 'SetEnv OWNER=yes'
systemctl daemon-reload
systemctl restart docker
docker swarm init --advertise-addr 127.0.0.1
""",
    "4f5d4ec": _SUDO_WITHOUT_PASSWORD,
    "74ae7d82": _SUDO_WITHOUT_PASSWORD,
}

# The Compose file of the application "notes", for the releases that have applications.
APPLICATION = f"""\
services:
  web:
    image: {IMAGE}
    command: busybox httpd -f -h /www
    stop_signal: SIGKILL
    ports: ["8084:80"]
    volumes: ["data:/data"]
volumes:
  data:
"""
APPLICATION_SETUP = "sudo proactl apps exec notes web busybox sh -c 'echo noted > /data/file'"
APPLICATION_PROBES = (
    "curl --silent --retry 90 --retry-delay 1 --retry-all-errors 127.0.0.1:8084",
    "sudo proactl apps exec notes web busybox cat /data/file",
)

# Each must succeed, and print the same with every version.
PROBES = (
    *(
        f"curl --silent --retry 90 --retry-delay 1 --retry-all-errors 127.0.0.1:{port}"
        for port in (8081, 8082, 8083)
    ),
    "docker exec plain busybox cat /data/file",
    "docker exec web busybox sh -c 'echo $COLOR'",
    "docker inspect --format '{{.HostConfig.LogConfig}}' web",
    "docker info --format '{{.DockerRootDir}} {{.LiveRestoreEnabled}} {{.Swarm.NodeID}} {{.ID}}'",
    "etcdctl --command-timeout=60s get greeting",
    "cat /etc/systemd/system/container-web.service",
    "cat /etc/shop.conf /etc/proa/health.d/orders /srv/runs /srv/orders",
    "stat -c '%U:%G %a' /srv/orders",
    "cat /etc/machine-id /etc/ssh/*.pub; hostname; date +%Z",
    "echo $PATH $OWNER",
    "sudo -u anna sudo -n id",
    "sudo sshd -T | grep -v ^setenv",
    "sudo nft list tables | grep proa-containers || true",
    "sudo sysctl --all --pattern 'somaxconn|ipv4.conf.default'",
    "resolvectl status | head -2",
    "systemctl show -p DefaultTimeoutStartUSec -p DefaultTimeoutStopUSec",
    "systemctl show -p TimeoutStopUSec -p ProtectHome user@1000 etcd",
    "systemctl show -p WantedBy sys-kernel-debug.mount sys-kernel-config.mount dev-mqueue.mount",
    "systemctl --failed --no-legend",
)
