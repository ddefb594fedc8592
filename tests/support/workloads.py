"""The ways to run a program on a machine: the rows of the table of verdicts.

Each way is a set of shell commands for root. ``$name`` and ``$port`` are those of one instance,
and ``$app`` is its command. The file /srv/t/NAME decides what the program does. With a
port from 9000 up, it always fails.
"""

from dataclasses import dataclass

PROGRAM = r"""
name=$1 port=$2 busybox=/srv/t/busybox
read -r behaviour version <"/srv/t/$name"
$busybox grep -q "IMAGE_VERSION=.*$version" /srv/t/os-release || behaviour=works
[ $port -lt 9000 ] || behaviour=dies
trap 'exit 0' TERM
case $behaviour in
dies) $busybox sleep 2; echo "$name has no database"; exit 1 ;;
deaf) $busybox sleep 9999 & wait; exit ;;
slow) $busybox sleep 50 & wait ;;
esac
$busybox httpd -f -p "$port" -h /srv/t & wait
"""

FUNCTIONS = r"""
set -e
cd /
mounts='-v /srv/t:/srv/t -v /usr/lib/os-release:/srv/t/os-release:ro'
as_user() { setpriv --reuid=1000 --regid=1000 --init-groups --reset-env \
    env XDG_RUNTIME_DIR=/run/user/1000 "$@"; }
unit() {
    printf '%s\n' [Unit] After=docker.service StartLimitIntervalSec=0 [Install] \
        WantedBy=multi-user.target [Service] "$@" >/etc/systemd/system/$name.service
    systemctl enable --quiet $name
}
script() {
    printf '%s\n' '#!/bin/sh -e' "$@" >/srv/t/$name.sh; chmod +x /srv/t/$name.sh
    unit Type=oneshot RemainAfterExit=yes ExecStart=/srv/t/$name.sh
}
restart() { systemctl daemon-reload; systemctl restart $name; }
quadlet() {
    directory=$1; shift
    mkdir -p $directory
    printf '%s\n' [Install] WantedBy=default.target [Service] Restart=always RestartSec=20 \
        [Container] Image=localhost/hello ContainerName=$name Network=host "Exec=$app" \
        "PodmanArgs=$mounts" "$@" >$directory/$name.container
}
"""

RUN = "$mounts -p $port:$port hello $app"
PODMAN = "--network=host $mounts localhost/hello $app"
PROBE = "/srv/t/busybox wget -qO- http://127.0.0.1:$port/os-release"
RESTARTS = "Restart=on-failure RestartSec=20"


@dataclass(frozen=True)
class Way:
    """``start`` also replaces an instance. ``part`` is a pattern for what verdicts call it."""

    start: str
    stop: str
    part: str
    needs_extension: bool = False


WAYS = {
    "always": Way(
        f"docker rm -f $name; docker run -d --name $name --restart=always {RUN}",
        "docker stop $name",
        "container NAME",
    ),
    # It ends cleanly at the shutdown, so Docker does not start it again.
    "onfailure": Way(
        f"docker rm -f $name; docker run -d --name $name --restart=on-failure {RUN}",
        "docker kill $name",
        "container NAME",
    ),
    # Each deployment has another name, and the first probe comes after an hour.
    "versioned": Way(
        "docker ps -q --filter name=$name | xargs -r docker stop; docker run -d --name $name-$port"
        f' --restart=unless-stopped --health-interval=1h --health-cmd="{PROBE}" {RUN}',
        "docker rm -f $(docker ps -q --filter name=$name)",
        r"container NAME-\d+",
    ),
    "script": Way(
        f'script "docker rm -f $name" "docker run -d --rm --name $name {RUN}"; restart',
        "docker stop $name",
        "container NAME",
    ),
    "unnamed": Way(
        "docker ps -q --filter label=$name | xargs -r docker stop;"
        f' script "docker run -d --label $name {RUN}"; restart',
        "docker stop $(docker ps -q --filter label=$name)",
        r"container [a-z]+_[a-z]+[0-9]?",  # Docker adds a digit if the name is taken
    ),
    "attached": Way(
        f'unit {RESTARTS} "ExecStartPre=-docker rm -f $name" "ExecStop=-docker stop $name"'
        f' "ExecStart=docker run --rm --name $name {RUN}"; restart',
        "docker stop $name",
        "unit NAME.service|container NAME",
    ),
    "declared": Way(
        'printf "%s\\n" "#cloud-config" "proa: {containers: [{name: $name, image: hello,'
        " pull: never, ports: ['$port:$port'], command: [$(echo $app | sed \"s/[^ ]*/'&',/g\")],"
        " volumes: ['/srv/t:/srv/t', '/usr/lib/os-release:/srv/t/os-release:ro']}]}\""
        " >/srv/t/$name.yaml; proactl config apply /srv/t/$name.yaml",
        "systemctl start proa-containers; systemctl stop container-$name",
        "unit container-NAME.service",
    ),
    "service": Way(
        f'unit {RESTARTS} "ExecStart=$app"; restart',
        "systemctl disable --now $name",
        "unit NAME.service",
    ),
    "transient": Way(
        'systemctl stop "$name-*"; script "systemd-run --collect --unit=$name-\\$\\$ $app";'
        " restart",
        'systemctl stop "$name-*"',
        r"unit NAME-\d+.service",
    ),
    "user": Way(
        f'printf "%s\\n" [Install] WantedBy=default.target [Service] {RESTARTS} "ExecStart=$app"'
        " | as_user tee /home/core/.config/systemd/user/$name.service;"
        " as_user systemctl --user enable $name; as_user systemctl --user restart $name",
        "as_user systemctl --user stop $name",
        r"unit NAME.service \(user core\)",
    ),
    "compose": Way(
        'printf "%s\\n" "services: {web: {image: hello, command: $app, ports: [\'$port:$port\'],"'
        " \" volumes: ['/srv/t:/srv/t', '/usr/lib/os-release:/srv/t/os-release:ro'],\""
        ' " network_mode: bridge}}" >/srv/t/$name.yaml;'
        ' script "docker compose -p $name -f /srv/t/$name.yaml up -d"; restart',
        "docker compose -p $name down",
        "container NAME-web-1",
        needs_extension=True,
    ),
    "podman": Way(
        f"podman run -d --replace --name $name --restart=always {PODMAN}",
        "podman stop $name",
        r"container NAME \(Podman\)",
        needs_extension=True,
    ),
    # Each probe that fails during the start is a failed unit with a generated name.
    "quadlet": Way(
        f'quadlet /etc/containers/systemd "HealthCmd={PROBE}" HealthInterval=20s'
        " HealthStartPeriod=90s; restart",
        "systemctl stop $name",
        r"unit NAME.service|container NAME \(Podman\)",
        needs_extension=True,
    ),
    "rootless": Way(
        "quadlet /etc/containers/systemd/users/1000; as_user systemctl --user daemon-reload;"
        " as_user systemctl --user restart $name",
        "as_user systemctl --user stop $name",
        r"unit NAME.service \(user core\)|container NAME \(Podman, user core\)",
        needs_extension=True,
    ),
}
