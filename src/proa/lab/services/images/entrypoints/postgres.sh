#!/bin/sh
set -e -o pipefail
. /usr/local/lib/functions.sh

# Since version 18, each major version has a directory below one volume.
reject_old_data() {
    top=/var/lib/postgresql
    [ "$PGDATA" = "$top/$PG_MAJOR/docker" ] || return 0
    for directory in "$top" "$top/data" "$top"/*/docker; do
        [ ! -s "$directory/PG_VERSION" ] ||
            fail "$directory has an old database, but PostgreSQL $PG_MAJOR uses $PGDATA"
    done
    if cut -d ' ' -f 5 /proc/self/mountinfo | grep -x "$top/data" > /dev/null; then
        fail "PostgreSQL $PG_MAJOR does not use the mount at $top/data; mount $top instead"
    fi
}

initialize() {
    POSTGRES_PASSWORD=$(setting POSTGRES_PASSWORD)
    POSTGRES_USER=$(setting POSTGRES_USER)
    POSTGRES_DB=$(setting POSTGRES_DB)
    export POSTGRES_PASSWORD POSTGRES_USER="${POSTGRES_USER:-postgres}"
    export POSTGRES_DB="${POSTGRES_DB:-$POSTGRES_USER}"
    method=${POSTGRES_HOST_AUTH_METHOD:-scram-sha-256}
    [ -n "$POSTGRES_PASSWORD" ] || [ "$method" = trust ] || fail "POSTGRES_PASSWORD is not set"

    echo "$POSTGRES_PASSWORD" > /tmp/password
    eval 'initdb --username="$POSTGRES_USER" --pwfile=/tmp/password' "$POSTGRES_INITDB_ARGS"
    rm /tmp/password
    echo "host all all all $method" >> "$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >> "$PGDATA/postgresql.conf"
    if [ "$PG_MAJOR" -ge 18 ]; then
        # conda-forge's clients look for the socket in /tmp.
        echo "unix_socket_directories = '/var/run/postgresql, /tmp'" >> "$PGDATA/postgresql.conf"
    fi
    if [ "$POSTGRES_DB" != postgres ]; then
        echo "CREATE DATABASE \"$POSTGRES_DB\"" | postgres --single postgres > /dev/null
    fi

    if [ -d /docker-entrypoint-initdb.d ]; then
        shift
        options=
        for option; do options="$options '$option'"; done
        pg_ctl start --wait --options="$options -c listen_addresses="
        run_init_scripts psql -X -v ON_ERROR_STOP=1 -U "$POSTGRES_USER" -d "$POSTGRES_DB"
        pg_ctl stop --wait --mode=fast
    fi
}

case $1 in -*) set -- postgres "$@" ;; esac
case "$1 $2" in "postgres --version" | "postgres -V" | "postgres --help") exec "$@" ;; esac
[ "$1" = postgres ] || exec "$@"
mkdir -p "$PGDATA"
chmod 700 "$PGDATA" || true
if [ "$(id -u)" = 0 ]; then
    own postgres "$PGDATA" /var/run/postgresql
    become postgres "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    reject_old_data
    initialize "$@"
fi
exec "$@"
