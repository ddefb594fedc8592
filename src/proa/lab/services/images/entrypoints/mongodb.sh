#!/bin/sh
set -e
. /usr/local/lib/functions.sh

case $1 in -*) set -- mongod "$@" ;; esac
[ "$1" = mongod ] || exec "$@"
[ -z "$MONGO_INITDB_ROOT_USERNAME" ] || fail "this image cannot create users"
if [ "$(id -u)" = 0 ]; then
    own mongodb /data/configdb /data/db
    become mongodb "$@"
fi
case "$*" in *--bind_ip*) exec "$@" ;; esac
exec "$@" --bind_ip_all
