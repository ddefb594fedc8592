#!/bin/sh
set -e -o pipefail
. /usr/local/lib/functions.sh

either() {
    setting "MARIADB_$1" "MYSQL_$1"
}

initialize() {
    password=$(either ROOT_PASSWORD)
    [ -z "$(either RANDOM_ROOT_PASSWORD)" ] || password=$(head -c 18 /dev/urandom | base64)
    [ -n "$password" ] || fail "MARIADB_ROOT_PASSWORD is not set"
    database=$(either DATABASE)
    user=$(either USER)
    mariadb-install-db --datadir=/var/lib/mysql --skip-test-db --skip-name-resolve \
        --auth-root-authentication-method=normal > /dev/null
    {
        echo "USE mysql;"
        [ -n "$(either INITDB_SKIP_TZINFO)" ] ||
            mariadb-tzinfo-to-sql --skip-write-binlog /usr/share/zoneinfo 2> /dev/null
        echo "FLUSH PRIVILEGES;"
        echo "DROP USER IF EXISTS root@'127.0.0.1', root@'::1';"
        echo "ALTER USER root@localhost IDENTIFIED BY '$password';"
        echo "GRANT ALL ON *.* TO root@'%' IDENTIFIED BY '$password' WITH GRANT OPTION;"
        [ -z "$database" ] || echo "CREATE DATABASE \`$database\`;"
        [ -z "$user" ] || echo "CREATE USER '$user'@'%' IDENTIFIED BY '$(either PASSWORD)';"
        [ -z "$user" ] || [ -z "$database" ] || echo "GRANT ALL ON \`$database\`.* TO '$user'@'%';"
    } | mariadbd --bootstrap
}

case $1 in -*) set -- mariadbd "$@" ;; esac
case "$1 $2" in "mariadbd --version" | "mariadbd -V" | "mariadbd --help") exec "$@" ;; esac
[ "$1" = mariadbd ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    own mysql /var/lib/mysql /run/mysqld
    become mysql "$@"
fi
[ -d /var/lib/mysql/mysql ] || initialize
exec "$@"
