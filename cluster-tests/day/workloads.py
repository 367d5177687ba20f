"""What callers do all day. Each workload counts its successes, and records every other result as an error."""
import copy
import itertools
import shutil
import socket
import subprocess
import threading
import time

import drains
import healthy
import hosts
import targets
from callers import TIMEOUT, Endpoint, send
from programs import CLIENTS
from streams import Streams
from system import PORTS, WARREN, Process, require, start_thread, wait_for

# Healthy cases whose callers are meant to fail, or that are not steady traffic. Those with a site of their own,
# which inject a fault, are left out too.
LEFT_OUT = {"at-max-sessions", "secret-not-set-yet", "target-not-started-yet", "opted-out", "unused-token-expires",
            "one-failed-session", "junk-beside-busy-connection"}
# In seconds. Less would cost more CPU time, and more would not fill the gateways' lists of closed sessions in time.
MIN_REQUEST_INTERVAL = 6
JOBS = [drains.exported_snapshot, drains.parallel_restore, drains.postgres_migration, drains.mysql_migration,
        drains.temporary_tables, drains.listen, drains.base_backup]


class Workload:
    """Calls `step` every `interval` seconds. `errors` holds pairs of a Unix time and a text."""
    interval = 1

    def __init__(self, name):
        self.name, self.successes, self.errors, self.stopping = name, 0, [], threading.Event()

    def start(self):
        self.thread = start_thread(self.repeat)

    def repeat(self):
        while not self.stopping.is_set():
            started = time.monotonic()
            if self.attempt(self.step):
                self.successes += 1
            self.stopping.wait(started + self.interval - time.monotonic())

    def attempt(self, function):
        try:
            function()
        except Exception as error:
            self.errors.append((time.time(), repr(error)))
            return False
        return True

    def stop(self):
        self.stopping.set()
        self.thread.join(120)
        if self.thread.is_alive():
            self.errors.append((time.time(), "the last call never returned"))
        self.attempt(self.finish)

    def finish(self):
        """Closes the workload's sessions, and verifies what it has left in the database."""


class Requests:
    """A healthy case of the alert tests, with the interface of a Workload."""

    def __init__(self, estate, site, case):
        self.name, self.case = case.name, case
        case.deployment, case.site = estate, site

    def start(self):
        start_thread(self.case.script, self.case)
        wait_for(self.name, lambda: self.case.callers and self.case.caller.interval)
        self.caller = self.case.caller
        self.caller.interval = self.interval = max(self.caller.interval, MIN_REQUEST_INTERVAL)
        # The case has polled until its resource was ready.
        self.errors = self.caller.errors
        self.errors.clear()

    @property
    def successes(self):
        return sum(self.caller.results)

    def stop(self):
        self.caller.is_stopped = True


class Pool(Workload):
    """Inserts numbered rows through a client program of the pool tests."""

    def __init__(self, estate, site, databases, name, port):
        super().__init__(name)
        self.estate, self.site, self.databases, self.port = estate, site, databases, port
        self.kind, self.program = CLIENTS[name]
        self.rows, self.acknowledged, self.generations = itertools.count(), [], itertools.count()
        self.lock = threading.Lock()
        self.caller, self.client = self.start_client()

    def start_client(self):
        caller = self.estate.cli("callers", "create", f"{self.name}-{next(self.generations)}",
                                 f"--allow={self.site.group}/{self.kind}")
        command = [*self.program, self.name, str(self.port), caller["token"], self.estate.environment["WARREN_CA"]]
        with open(f"{self.name}.out", "a") as log:
            client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
        return caller, client

    def redeploy(self):
        """Replaces the application with one that has a new token, and deletes the old token."""
        old_caller, old_client = self.caller, self.client
        replacement = self.start_client()
        with self.lock:
            self.caller, self.client = replacement

        old_client.kill()
        old_client.communicate()
        self.estate.cli("callers", "delete", old_caller["caller"]["id"])

    def step(self):
        row = next(self.rows)
        with self.lock:
            print(f"insert into writes values ('{self.name}', {row})", file=self.client.stdin, flush=True)
            result = self.client.stdout.readline().strip()
        require(result == "ok", result or "the client exited")
        self.acknowledged.append(row)

    def finish(self):
        self.client.kill()
        sql = f"select id from writes where pool = '{self.name}' order by id"
        if self.kind == "postgres":
            stored = self.databases.postgres.query(r"\connect app", sql).splitlines()[1:]
        else:
            stored = self.databases.query_mariadb(f"use app; {sql}").split()
        require(list(map(int, stored)) == self.acknowledged,
                f"{len(self.acknowledged)} acknowledged writes differ from the {len(stored)} stored rows")


class Jobs(Workload):
    """Runs the jobs of the drain tests in turn. Each is quiet for a while when it has the most state to lose."""
    interval = 20

    def __init__(self, databases):
        super().__init__("jobs")
        self.databases, self.jobs = copy.copy(databases), itertools.cycle(JOBS)

    def step(self):
        self.databases.entries = self.databases.entries[::-1]
        self.clean_up()
        job = next(self.jobs)(self.databases)
        next(job)
        time.sleep(self.interval / 2)
        failure = drains.finish(job)
        require(not failure, failure)

    def clean_up(self):
        self.databases.postgres.query(
            "drop table if exists orders, app.migrated", "drop schema if exists shop cascade",
            "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = 'copy'")
        self.databases.query_mariadb("drop table if exists app.migrated")
        shutil.rmtree("pg_basebackup", ignore_errors=True)


class Replication(Workload):
    """The streams of the job tests. They would reconnect, but nothing in an ordinary day may make them."""
    interval = 10

    def __init__(self, databases):
        super().__init__("streams")
        databases = copy.copy(databases)
        # A new client for each row would cost more than all else that the streams do.
        databases.query_mariadb = hosts.Session("mariadb", "--no-defaults", "-N", "--unbuffered", "--user=root",
                                                "--socket=mariadb/socket").query
        self.streams = Streams(databases)
        self.errors = self.streams.interruptions

    def step(self):
        self.streams.require_all_rows()

    def finish(self):
        self.attempt(self.step)
        self.streams.stop()


class LongConnection(Workload):
    """Uses one TCP connection all day."""

    def __init__(self, name, host, port):
        super().__init__(name)
        self.address, self.connection = (host, port), None

    def step(self):
        # A broken connection is not put back, so that it counts as one error.
        connection, self.connection = self.connection or socket.create_connection(self.address, TIMEOUT), None
        connection.sendall(b"PING\r\n")
        answer = connection.recv(4096)
        require(answer == b"+OK\r\n", f"received {answer}")
        self.connection = connection

    def finish(self):
        if self.connection:
            self.connection.close()


class Sidecar(Workload):
    """Opens a connection for each request through `warren connect`, which reads its token from a file."""

    def __init__(self, estate, resource):
        super().__init__("connect")
        self.port, self.token_file = next(PORTS), estate.directory / "sidecar.token"
        caller = estate.cli("callers", "create", "sidecar", f"--allow={resource}")
        self.caller_id = caller["caller"]["id"]
        self.token_file.write_text(caller["token"])

        self.process = Process(estate.directory / "connect", WARREN, "connect", resource, f"--listen={self.port}",
                               "--ready-file=ready", env=estate.environment | {"WARREN_TOKEN": f"@{self.token_file}"})
        self.process.start()
        wait_for("warren connect", (self.process.directory / "ready").exists)

    def step(self):
        send("PING")(Endpoint("127.0.0.1", self.port, token=None, uses_tls=False))

    def finish(self):
        self.process.child.terminate()
        require(self.process.child.wait(60) == 0, f"warren connect exited with code {self.process.child.returncode}")


def start_balancer(estate, port):
    """Returns a local port whose connections go to each gateway in turn."""
    gateways = itertools.cycle(estate.hosts)
    return targets.Server(lambda connection: targets.relay((next(gateways), port))(connection)).port


def create_requests(estate):
    cases = [case for case in healthy.CASES
             if case.own_site is None and case.name.removesuffix("-leased") not in LEFT_OUT]
    return [Requests(estate, site, case) for case, site in zip(cases, itertools.cycle(estate.sites_with("requests")))]


def create_pools(estate, databases):
    # Without a key, a write that arrives twice is stored twice.
    table = "create table writes (pool varchar(63), id int)"
    databases.postgres.query(r"\connect app", table)
    databases.query_mariadb(f"use app; {table}")

    pools, sites = [], estate.sites_with("pools")
    for number, site in enumerate(sites):
        ports = {kind: next(PORTS) for kind in databases.ports}
        databases.publish(site, site.customer, ports)
        balancers = {kind: start_balancer(estate, port) for kind, port in ports.items()}
        for kind in ports:
            names = [name for name in CLIENTS if CLIENTS[name][0] == kind][number::len(sites)]
            pools += [Pool(estate, site, databases, name, balancers[kind]) for name in names]
    return pools


def create_jobs_and_streams(estate, databases):
    site, = estate.sites_with("jobs")
    databases.publish(site, "app", hosts.PORTS)
    databases.token = estate.cli("callers", "create", "etl", f"--allow={site.group}/*")["token"]
    return [Jobs(databases), Replication(databases)]


def create_long_connections(estate):
    """Returns a connection to each site, and the sidecar with a connection of its own."""
    target, connections = targets.Server(targets.commands), []
    for site, host in zip(estate.customer_sites, itertools.cycle(estate.hosts)):
        port = next(PORTS)
        site.cli("resources", "create", "console", f"--target=127.0.0.1:{target.port}", f"--listen={port}",
                 "--callers=open")
        wait_for(f"{site.group}/console", lambda: send("PING")(Endpoint(host, port, token=None, uses_tls=False)))
        connections.append(LongConnection(f"connection to {site.group}", host, port))

    sidecar = Sidecar(estate, f"{estate.sites_with('pools')[0].group}/console")
    return connections + [LongConnection("connection through connect", "127.0.0.1", sidecar.port)], sidecar
