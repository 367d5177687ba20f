#!/usr/bin/env bash
# PostgreSQL 18.6, Linux: on a hot standby, pg_current_snapshot() lists no transaction as in progress, and
# pg_visible_in_snapshot() calls an open one visible although its rows are not.
#
# One would guess that a snapshot means the same on both servers. A change feed that remembers the transactions in
# progress, to read them after they commit, then skips them on a standby. It has to restart from xmin instead.
#
# Seen, with one open transaction and a later one committed (in progress | is visible | its rows):
# 1|f|0 on the primary, 0|t|0 on the standby.
# Fails when either line changes.
set -euo pipefail
work=$(mktemp -d)
chmod 777 "$work"
cd "$work"
micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge --override-channels postgresql=18.6
as_owner=()
[ "$(id -u)" != 0 ] || as_owner=(runuser -u nobody --)
pg() { "${as_owner[@]}" "$work/env/bin/$1" "${@:2}"; }
sql() { pg psql -XqAt -h "$work" -p "$1" -U owner -d postgres -c "$2"; }
start() { pg pg_ctl --silent --wait -D "$1" -l "$1.log" -o "-p $2 -k $work -c listen_addresses=" start; }
clean_up() {
    for server in standby primary; do pg pg_ctl --silent -D "$server" -m immediate stop || true; done
    rm -r "$work"
}
trap clean_up EXIT

pg initdb --no-sync --auth trust --username owner -D primary >/dev/null
start primary 5001
sql 5001 'CREATE TABLE t (name text)'
pg pg_basebackup --no-sync --checkpoint fast --write-recovery-conf -h "$work" -p 5001 -U owner -D standby
start standby 5002

sql 5001 "INSERT INTO t VALUES ('open'); SELECT pg_sleep(600)" >/dev/null 2>&1 &
xid=
while [ -z "$xid" ]; do
    xid=$(sql 5001 "SELECT backend_xid FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
done
sql 5001 "INSERT INTO t VALUES ('committed')"
until [ "$(sql 5002 'SELECT count(*) FROM t')" = 1 ]; do sleep 0.1; done

query="SELECT (SELECT count(*) FROM pg_snapshot_xip(pg_current_snapshot())),
    pg_visible_in_snapshot('$xid', pg_current_snapshot()), (SELECT count(*) FROM t WHERE name = 'open')"
primary=$(sql 5001 "$query")
standby=$(sql 5002 "$query")
echo "$(pg postgres --version): $primary on the primary, $standby on the standby"
[ "$primary $standby" = '1|f|0 0|t|0' ] || { echo CHANGED >&2; exit 1; }
