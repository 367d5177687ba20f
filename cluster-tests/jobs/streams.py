"""What a drain closes, and when: replication streams, quiet sessions and busy ones."""
import itertools
import re
import time
from functools import partial

from hosts import PORTS, Deployment, cli, psql, require_success, spawn
from system import WARREN, Failure, require, run, start_thread, wait_for


class Streams:
    """Inserts numbered rows into both databases, and reads them from their replication streams."""

    def __init__(self, site):
        self.site, self.written, self.rows = site, 0, {"postgres": set(), "mysql": set()}
        self.readers, self.interruptions, self.is_stopped = {}, [], False
        self.writers = [psql(site.postgres.url).query, site.query_mariadb]
        site.postgres.query("create schema app", "create table app.events (id int)",
                            "select pg_create_logical_replication_slot('events', 'test_decoding')")
        site.query_mariadb("create table app.events (id int)")
        for task in self.read_postgres, self.read_mysql, self.write:
            start_thread(task)
        self.require_all_rows()

    def write(self):
        for row in itertools.count(1):
            for query in self.writers:
                query(f"insert into app.events values ({row})")
            self.written = row
            if self.is_stopped:
                return
            time.sleep(0.5)

    def read_postgres(self):
        """pg_recvlogical reconnects by itself."""
        reader = spawn("pg_recvlogical", f"--dbname={self.site.dsn()}", "--slot=events", "--start", "--file=-")
        self.readers["postgres"] = reader
        for line in reader.stdout:
            if line.startswith("pg_recvlogical:"):
                self.interruptions.append((time.time(), line.strip()))
            if row := re.match(r"table app.events: INSERT: id\[integer\]:(\d+)", line):
                self.rows["postgres"].add(int(row[1]))

    def read_mysql(self):
        """Like a replica, resumes after the last transaction that it has received."""
        position = "4"
        for host in itertools.cycle(self.site.entries):
            reader = spawn("stdbuf", "-oL", "mariadb-binlog", *self.site.mysql_options(host), "--stop-never",
                           "--read-from-remote-server", f"--start-position={position}", "binlog.000001")
            self.readers["mysql"] = reader
            for line in reader.stdout:
                if header := re.search(r"\tGTID (\d+-\d+-\d+)", line):
                    transaction = header[1]
                if row := re.match(r"insert into app.events values \((\d+)\)", line):
                    self.rows["mysql"].add(int(row[1]))
                    position = transaction

            if self.is_stopped:
                return
            self.interruptions.append((time.time(), f"mariadb-binlog exited with code {reader.wait()}"))
            time.sleep(1)

    def stop(self):
        self.is_stopped = True
        for reader in self.readers.values():
            reader.kill()

    def require_all_rows(self):
        """Includes a row that is yet to be written."""
        expected = set(range(1, self.written + 3))
        for kind, rows in self.rows.items():
            wait_for(f"all rows from {kind}", lambda: expected <= rows, 45)


def time_drain(site, earliest, latest, drained, *flags):
    streams = Streams(site)
    started = time.monotonic()
    require_success(site.start_drain(drained, *flags))
    seconds = time.monotonic() - started

    streams.require_all_rows()
    require(earliest <= seconds <= latest, f"the drain took {seconds:.1f} s, not {earliest} to {latest} s")
    return seconds


def ends_halfway(drained, _):
    site = Deployment(has_mysql=True)
    if drained == "connect-1":
        site.use_connect()
    return time_drain(site, 15, 25, drained, "--timeout=30s")


def close_quiet(is_quick):
    site = Deployment(has_mysql=True)
    return time_drain(site, 0, 50 if is_quick else 10, "operator", "--close-quiet", "--timeout=120s")


def last_agent(_):
    """A stream that was closed could not reconnect, and would miss the later rows."""
    site = Deployment(agents=1, has_mysql=True)
    streams = Streams(site)
    drain = site.start_drain("operator", "--force", "--close-quiet", "--timeout=10s")
    require(drain.wait() == 1, "the drain did not time out")
    streams.require_all_rows()


def after_hot_restart(is_other_agent_alive, _):
    """The streams stay at the gateway's old process, which hears from no agent."""
    site = Deployment(has_mysql=True)
    streams = Streams(site)
    run(WARREN, "gateway", "upgrade", "--data-dir=gateway-1/data")
    if not is_other_agent_alive:
        site.nodes["agent-2"].kill()
    time.sleep(10)

    drain = site.start_drain("operator", "--force", "--close-quiet", "--timeout=15s")
    require(drain.wait() == (0 if is_other_agent_alive else 1), f"exit code {drain.returncode}: {drain.stdout.read()}")
    streams.require_all_rows()


def canceled(_):
    """The session is due to be closed, but is in a transaction until the drain has been canceled."""
    site = Deployment()
    session = psql(site.dsn())
    session.query("begin")
    drain = site.start_drain("operator", "--close-quiet", "--reset-busy", "--timeout=20s")
    time.sleep(5)
    cli("agents", "enable", "agent-1")
    require(drain.wait() == 1 and "canceled" in drain.stdout.read(), "the drain was not reported as canceled")

    time.sleep(3)
    session.query("commit")
    time.sleep(20)
    session.query("select 1")


def is_open(session):
    try:
        return bool(session.query("select 1"))
    except (Failure, OSError):
        return False


def busy_sessions(resets, _):
    site = Deployment()
    sessions = [psql(site.dsn()), psql(f"postgres://postgres@{site.entries[0]}:{PORTS['tcp']}")]
    sessions[0].query("begin")
    require(all(map(is_open, sessions)), "a session did not open")
    drain = site.start_drain("operator", "--timeout=20s", *(["--reset-busy"] if resets else []))
    time.sleep(14)
    require(all(map(is_open, sessions)), "a busy session ended before the drain did")

    require(drain.wait() == (0 if resets else 1), f"exit code {drain.returncode}: {drain.stdout.read()}")
    states = list(map(is_open, sessions))
    require(states == [not resets] * 2, f"whether the transaction and the TCP session are open: {states}")


CASES = {
    "operator": partial(ends_halfway, "operator"),
    "agent": partial(ends_halfway, "agent-1"),
    "gateway": partial(ends_halfway, "gateway-1"),
    "connect": partial(ends_halfway, "connect-1"),
    "close-quiet": close_quiet,
    "last-agent": last_agent,
    "hot-restart": partial(after_hot_restart, True),
    "hot-restart-last-agent": partial(after_hot_restart, False),
    "canceled": canceled,
    "reset-busy": partial(busy_sessions, True),
    "keep-busy": partial(busy_sessions, False),
}
