#!/usr/bin/env bash
# MySQL 9.6.0: START REPLICA ... PASSWORD silently uses only the first 32 characters of the password.
#
# CHANGE REPLICATION SOURCE TO refuses a longer password with error 3056. One would guess that START REPLICA, which does not store the
# password, either has no such limit or reports the same error. It succeeds, and the source denies access. Its only note (1759, on
# passwords in plain text) does not mention the length. A token that serves as a replication password must therefore fit in 32 characters.
#
# Seen: with a password of 40 characters, the replica is denied by an account that has this password (error 1045), and is admitted by
# an account whose password is the first 32 of them.
# Fails when either is different. Needs micromamba.
set -euo pipefail
work=$(mktemp -d)
servers=()
trap 'kill "${servers[@]}" 2>/dev/null; wait; rm -r "$work"' EXIT
micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge mysql-server=9.6.0 mysql-client=9.6.0 >/dev/null

# sql SERVER STATEMENTS
sql() { "$work/env/bin/mysql" --no-defaults --user=root --socket="$work/$1.sock" --skip-column-names --show-warnings --execute "$2"; }

# start SERVER OPTION...
start() {
    local mysqld=("$work/env/bin/mysqld" --no-defaults --user="$(id -un)" --datadir="$work/$1" --log-error="$work/$1.log")
    "${mysqld[@]}" --initialize-insecure
    "${mysqld[@]}" --socket="$work/$1.sock" --mysqlx=0 "${@:2}" &
    servers+=($!)
    for _ in $(seq 120); do
        sql "$1" 'DO 1' 2>/dev/null && return
        sleep 0.5
    done
    return 1
}

port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
start source --server-id=1 --bind-address=127.0.0.1 --port="$port"
start replica --server-id=2 --skip-networking

password=0123456789012345678901234567890123456789
sql source "CREATE USER whole IDENTIFIED BY '$password', prefix IDENTIFIED BY '${password:0:32}';
    GRANT REPLICATION SLAVE ON *.* TO whole, prefix"
sql replica "CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.1', SOURCE_PORT=$port, SOURCE_SSL=1"

# log_in USER: prints any other warning, the state of the replica's connection, and its last error.
log_in() {
    sql replica "START REPLICA IO_THREAD USER='$1' PASSWORD='$password'" | sed '/Code 1759/d'
    sleep 3
    sql replica "SELECT CONCAT(service_state, ' ', last_error_number) FROM performance_schema.replication_connection_status;
        STOP REPLICA"
}

whole=$(log_in whole)
prefix=$(log_in prefix)
echo "account with all 40 characters: $whole; account with the first 32: $prefix"
[ "$whole" = 'CONNECTING 1045' ] && [ "$prefix" = 'ON 0' ]
