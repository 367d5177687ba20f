"""Two gateways and their agents, each on a host of its own. The databases and the callers are on the local host."""
import json
import os
import subprocess
from pathlib import Path

from system import WARREN, Process, require, run, wait_for
from targets import PASSWORD, Postgres

ADDRESSES = {"local": "10.9.0.1", "gateway-1": "10.9.0.11", "gateway-2": "10.9.0.12",
             "agent-1": "10.9.0.21", "agent-2": "10.9.0.22"}
LOCAL, GATEWAYS = ADDRESSES["local"], ["gateway-1", "gateway-2"]
PORTS = {"postgres": 5432, "mysql": 3306, "tcp": 5433}
LOGINS = {"postgres": "--postgres=user=app,password=secret:app,database=postgres",
          "mysql": "--mysql=user=app,password=secret:app", "tcp": "--callers=open"}


def cut(host, *peers):
    """Drops the packets between `host` and `peers` (default: all hosts) at the bridge, so no sender sees an error."""
    near, far = ADDRESSES[host], ", ".join(ADDRESSES[peer] for peer in peers or ADDRESSES)
    rules = f"ip saddr {near} ip daddr {{ {far} }} drop; ip daddr {near} ip saddr {{ {far} }} drop"
    for hook in "prerouting", "postrouting":
        run("nft", f"table bridge cuts {{ chain {hook} {{ type filter hook {hook} priority 0; {rules}; }}; }}")


def repair():
    run("nft", "flush ruleset")


def spawn(*command):
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def require_success(process):
    output = process.communicate()[0]
    require(process.returncode == 0, f"exit code {process.returncode}: {output}")


def cli(*args, **options):
    return json.loads(run(WARREN, *args, "--output=json", **options))


def start_process(name, *command):
    process = Process(Path(name).resolve(), *command)
    process.start()
    return process.child


class Session:
    """One connection of `psql` or `mariadb`, which never reconnects."""

    def __init__(self, *command):
        self.client = spawn(*command)
        # For psql, this is no statement, which would discard an exported snapshot.
        self.end_marker = "select 'end';" if command[0] == "mariadb" else r"\echo end"

    def query(self, sql):
        print(f"{sql};", self.end_marker, sep="\n", file=self.client.stdin, flush=True)
        output = ""
        while (line := self.client.stdout.readline()) != "end\n":
            require(line, f"{sql}: {output}")
            output += line
        return output.strip()

    def close(self):
        require_success(self.client)


def psql(dsn):
    return Session("psql", "-XAtq", "--set=ON_ERROR_STOP=1", dsn)


class Deployment:
    """Serves each of `PORTS`. Callers prefer the first of `entries`, and gateways prefer agent-1.

    With `is_forwarded`, agents connect only to gateway-2, so gateway-1 forwards its sessions there.
    """

    def __init__(self, agents=2, has_mysql=False, is_forwarded=False, drain_seconds=30):
        self.nodes, self.drain_seconds = {}, drain_seconds
        self.hops = {"agent-1", "via"} if is_forwarded else {"agent-1"}
        self.entries = [ADDRESSES[name] for name in GATEWAYS]
        run("ip", "-batch", "-", input=f"link set lo up\nlink add hub address 02:00:00:00:00:01 up type bridge\n"
                                       f"address add {LOCAL}/24 dev hub")
        self.start_postgres()
        targets = {"postgres": self.postgres.port, "tcp": self.postgres.port}
        if has_mysql:
            targets["mysql"] = self.start_mariadb()

        urls = [f"https://{host}:8443" for host in self.entries]
        for name, host, url in zip(GATEWAYS, self.entries, urls):
            self.start_node(name, f"--listen={host}:8443", f"--public-url={url}", f"--ingress-host={host}",
                            f"--store=postgres://postgres@{LOCAL}:{self.postgres.port}/store?sslmode=disable",
                            "--operator-key-file=../operator.key")
        # The CLI uses gateway-2, which no case stops.
        os.environ.update(WARREN_API=urls[1], WARREN_CA=os.path.abspath("gateway-1/data/ca.pem"),
                          WARREN_TOKEN="@gateway-1/data/admin.token", XDG_CONFIG_HOME=os.getcwd())

        cli("groups", "create", "site")
        token = cli("tokens", "create", "--group=site", "--max-uses=2")["token"]
        Path("site.key").touch(0o600)
        Path("site.key").write_text(run(WARREN, "site-key", "new"))
        site_key = f"--site-key={os.getcwd()}/site.key"
        names = [f"agent-{number + 1}" for number in range(agents)]
        gateways = [f"--gateway={url}" for url in (urls[1:] if is_forwarded else urls)]
        for name in names:
            self.start_node(name, *gateways, "--pin-gateways", f"--name={name}", f"--token={token}", site_key,
                            f"--egress-allow={LOCAL}", "--raft-profile=wan")

        cli("secrets", "set", "app", "--group=site", *(f"--for={LOCAL}:{port}" for port in set(targets.values())),
            "--min-tls=none", site_key, input=PASSWORD)
        for kind, port in targets.items():
            cli("resources", "create", kind, "--group=site", f"--target={LOCAL}:{port}", f"--listen={PORTS[kind]}",
                LOGINS[kind], f"--agents={','.join(names)}", "--policy=active_standby")
        self.token = cli("callers", "create", "etl", "--allow=site/*")["token"]
        for host in self.entries:
            wait_for(f"a session through {host} and agent-1", lambda: ADDRESSES["agent-1"] == run(
                "psql", "-XAt", self.dsn(host), "--command=select inet_client_addr()"))
            if has_mysql:
                wait_for(f"MariaDB through {host}", lambda: run("mariadb", *self.mysql_options(host), "-e", "select 1"))

    def start_postgres(self):
        self.postgres = Postgres(Path("postgres").resolve())
        self.postgres.query("alter system set listen_addresses = '*'", "alter system set wal_level = logical",
                            "alter role app superuser", "create database store")
        with open("postgres/pg_hba.conf", "a") as rules:
            rules.write("host replication app all scram-sha-256\n")
        self.postgres.stop()
        self.postgres.start()

    def start_mariadb(self, address=LOCAL):
        # The names of temporary files hold process IDs, which are the same in every case.
        options = ["--no-defaults", f"--datadir={os.getcwd()}/mariadb", f"--tmpdir={os.getcwd()}",
                   "--innodb-log-file-size=4M", "--innodb-flush-method=nosync"]
        run("mariadb-install-db", *options, "--skip-test-db", "--auth-root-authentication-method=normal")
        start_process("mariadb", "/usr/sbin/mariadbd", *options, "--user=root", f"--bind-address={address}",
                      "--port=3307", "--socket=socket", "--skip-name-resolve", "--log-bin=binlog")
        wait_for("MariaDB", lambda: self.query_mariadb("select 1"))
        self.query_mariadb(f"create database app; grant all on *.* to app identified by '{PASSWORD}'")
        return 3307

    def query_mariadb(self, sql):
        return run("mariadb", "--no-defaults", "-N", "--user=root", "--socket=mariadb/socket", "-e", sql)

    def start_node(self, name, *flags):
        run("ip", "-batch", "-",
            input=f"netns add {name}\nlink add {name} up master hub type veth peer eth0 netns {name}")
        run("ip", "-netns", name, "-batch", "-",
            input=f"link set lo up\nlink set eth0 up\naddress add {ADDRESSES[name]}/24 dev eth0")
        self.nodes[name] = start_process(name, "ip", "netns", "exec", name, WARREN, name.split("-")[0], *flags,
                                         "--data-dir=data", "--ready-file=ready", "--threads=1",
                                         f"--drain-timeout={self.drain_seconds}s")
        wait_for(name, Path(name, "ready").exists)

    def use_connect(self):
        """Makes callers use two `warren connect` processes in place of the gateways' ports."""
        self.entries = ["127.0.0.1", "127.0.0.2"]
        for name, host in zip(["connect-1", "connect-2"], self.entries):
            listeners = [f"--listen={host}:{PORTS[kind]}" for kind in ("postgres", "mysql")]
            self.nodes[name] = start_process(name, WARREN, "connect", "site/postgres", "site/mysql", *listeners,
                                             f"--token={self.token}", "--ready-file=ready")
            wait_for(name, Path(name, "ready").exists)

    def dsn(self, host=None):
        """Without `host`, libpq tries each entry in turn."""
        return (f"host={host or ','.join(self.entries)} port={PORTS['postgres']} user=etl password={self.token} "
                "dbname=postgres")

    def mysql_options(self, host):
        return ["--no-defaults", "--ssl", f"--host={host}", f"--port={PORTS['mysql']}", "--user=etl", f"-p{self.token}"]

    def mariadb(self, host):
        return Session("mariadb", *self.mysql_options(host), "-N", "--unbuffered", "--skip-reconnect", "app")

    def require_route(self):
        """Sessions on another route would survive any fault. A forwarded session is also listed as "via GATEWAY"."""
        hops = {session["agent_name"].split()[0] for session in cli("sessions", "list")["sessions"]}
        require(hops == self.hops, f"the sessions go through {hops}, not {self.hops}")

    def start_drain(self, name, *flags):
        """Returns a process that exits when the drain has ended. `name` is a node to stop, or "operator"."""
        self.require_route()
        if name != "operator":
            self.nodes[name].terminate()
            return self.nodes[name]

        drain = spawn(WARREN, "agents", "drain", "agent-1", "--wait", *flags)
        wait_for("the drain", lambda: drain.poll() is not None or "draining" in str(cli("agents", "list")).lower())
        return drain
