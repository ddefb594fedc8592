#!/bin/sh
set -e -o pipefail
. /usr/local/lib/functions.sh

accounts() {
    echo "ALTER USER root@localhost IDENTIFIED BY '$password';"
    echo "CREATE USER root@'%' IDENTIFIED BY '$password';"
    echo "GRANT ALL ON *.* TO root@'%' WITH GRANT OPTION;"
    [ -z "$database" ] || echo "CREATE DATABASE \`$database\`;"
    [ -z "$user" ] || echo "CREATE USER '$user'@'%' IDENTIFIED BY '$(setting MYSQL_PASSWORD)';"
    [ -z "$user" ] || [ -z "$database" ] || echo "GRANT ALL ON \`$database\`.* TO '$user'@'%';"
}

initialize() {
    password=$(setting MYSQL_ROOT_PASSWORD)
    if [ -n "$MYSQL_RANDOM_ROOT_PASSWORD" ]; then
        password=$(head -c 24 /dev/urandom | base64)
        echo "GENERATED ROOT PASSWORD: $password"
    fi
    [ -n "$password$MYSQL_ALLOW_EMPTY_PASSWORD" ] || fail "MYSQL_ROOT_PASSWORD is not set"
    database=$(setting MYSQL_DATABASE)
    user=$(setting MYSQL_USER)

    "$@" --initialize-insecure --default-time-zone=SYSTEM
    "$@" --daemonize --skip-networking --default-time-zone=SYSTEM
    if [ -z "$MYSQL_INITDB_SKIP_TZINFO" ]; then
        mysql_tzinfo_to_sql /usr/share/zoneinfo 2> /dev/null | mysql --user=root mysql
    fi
    accounts | mysql --user=root
    run_init_scripts env MYSQL_PWD="$password" mysql --user=root ${database:+"$database"}
    MYSQL_PWD=$password mysqladmin --user=root shutdown
}

case $1 in -*) set -- mysqld "$@" ;; esac
case "$1 $2" in "mysqld --version" | "mysqld -V" | "mysqld --help") exec "$@" ;; esac
[ "$1" = mysqld ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    own mysql /var/lib/mysql /run/mysqld
    become mysql "$@"
fi
[ -d /var/lib/mysql/mysql ] || initialize "$@"
ln -sf /var/run/mysqld/mysqld.sock /var/lib/mysql/mysql.sock
exec "$@"
