#!/bin/sh
set -e
. /usr/local/lib/functions.sh

case $1 in -* | *.conf) set -- redis-server "$@" ;; esac
[ "$1" = redis-server ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    own redis .
    become redis "$@"
fi
umask 077
# The official image is compiled without protected mode.
exec "$@" --protected-mode no
