# What the entrypoints share.

fail() {
    echo "error: $*" >&2
    exit 1
}

# Print the first of these variables that is set. NAME_FILE names a file with the value of NAME.
setting() {
    for name; do
        eval "value=\$$name file=\$${name}_FILE"
        [ -z "$file" ] || value=$(cat "$file")
        [ -z "$value" ] || break
    done
    printf %s "$value"
}

# own USER DIRECTORY...: create the directories, and give all their files to the user.
own() {
    owner=$1
    shift
    mkdir -p "$@"
    find "$@" ! -user "$owner" -exec chown -h "$owner" {} +
}

# become USER ARGUMENT...: run the entrypoint again as that user.
become() {
    account=$1
    shift
    exec /usr/bin/setpriv --reuid="$account" --regid="$account" --clear-groups "$0" "$@"
}

# Run the owner's scripts for a new database. The arguments are a client that reads SQL.
run_init_scripts() {
    for script in /docker-entrypoint-initdb.d/*; do
        case $script in
            *.sh) if [ -x "$script" ]; then "$script"; else . "$script"; fi ;;
            *.sql) "$@" < "$script" ;;
            *.sql.gz) gzip -dc "$script" | "$@" ;;
        esac
    done
}
