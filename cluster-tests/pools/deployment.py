"""The servers for test-pools: PostgreSQL, MariaDB, two gateways, and two agents that are 40 ms away."""
import contextlib
import json
import os
import queue
import signal
import socket
import subprocess
import threading
import time
from pathlib import Path

TARGET = Path(__file__).resolve().parents[2] / "target"
WARREN = Path(os.environ.get("WARREN_BIN", TARGET / "release/warren")).resolve()
ONE_WAY_DELAY = 0.02


def run(*command, **options):
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=120, **options).stdout.strip()


def wait_for(what, condition):
    deadline = time.monotonic() + 90
    while time.monotonic() < deadline:
        with contextlib.suppress(subprocess.CalledProcessError):
            if condition():
                return
        time.sleep(0.2)
    raise TimeoutError(f"timed out waiting for {what}")


def start_thread(function, *args):
    threading.Thread(target=function, args=args, daemon=True).start()


class Processes(contextlib.ExitStack):
    """Processes that log to one directory, and are stopped at the end of a `with` block."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory

    def start(self, name, *command, stop=signal.SIGKILL, **options):
        with open(self.directory / f"{name}.log", "w") as log:
            process = subprocess.Popen(command, cwd=self.directory, text=True, stderr=log, **{"stdout": log, **options})
        self.callback(process.wait)
        self.callback(process.send_signal, stop)
        return process

    def reserve_port(self):
        """Returns a port that a server can bind with SO_REUSEADDR, and that the kernel assigns to nobody else."""
        holder = self.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("", 0))
        return holder.getsockname()[1]


class Relay:
    """Forwards connections from `port` to `target`, and adds `delay` seconds in each direction."""

    def __init__(self, target, delay=0):
        self.target, self.delay = target, delay
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        start_thread(self.accept)

    def accept(self):
        while True:
            with contextlib.suppress(OSError):
                near, far = self.listener.accept()[0], socket.create_connection(self.target)
                start_thread(self.receive, near, far)
                start_thread(self.receive, far, near)

    def receive(self, source, destination):
        chunks = queue.SimpleQueue()
        start_thread(self.send, chunks, destination)
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                chunks.put((time.monotonic() + self.delay, data))
        chunks.put(None)

    def send(self, chunks, destination):
        with contextlib.suppress(OSError):
            destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for due, data in iter(chunks.get, None):
                time.sleep(max(0, due - time.monotonic()))
                destination.sendall(data)
            destination.shutdown(socket.SHUT_WR)


class Postgres:
    SESSION_ID, OPEN_SESSIONS = "pg_backend_pid()", "select pid from pg_stat_activity"

    def __init__(self, processes):
        self.port, data = processes.reserve_port(), processes.directory / "postgres"
        binaries = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
        user = "postgres" if os.getuid() == 0 else None  # PostgreSQL refuses to run as root.
        if user:
            processes.directory.chmod(0o711)
            run("install", "-d", "-o", user, data)
        run(binaries / "initdb", "--no-sync", "--auth=trust", "--username=app", "--encoding=UTF8", data, user=user)
        processes.start("postgres", binaries / "postgres", "-D", data, f"--port={self.port}", "--fsync=off",
                        "--max-connections=300", "--unix-socket-directories=", user=user, stop=signal.SIGQUIT)
        wait_for("PostgreSQL", lambda: self.query("create database app", "postgres"))

    def query(self, sql, database="app"):
        return run("psql", "-XAt", f"postgres://app@127.0.0.1:{self.port}/{database}", "-c", sql)


class MariaDb:
    SESSION_ID, OPEN_SESSIONS = "connection_id()", "select id from information_schema.processlist"

    def __init__(self, processes):
        self.port, self.socket = processes.reserve_port(), processes.directory / "mariadb.sock"
        options = ["--no-defaults", f"--datadir={processes.directory}/mariadb", "--innodb-flush-method=nosync"]
        run("mariadb-install-db", *options, "--skip-test-db", "--auth-root-authentication-method=normal")
        processes.start("mariadb", "/usr/sbin/mariadbd", *options, "--user=root", "--bind-address=127.0.0.1",
                        f"--port={self.port}", f"--socket={self.socket}", "--innodb-flush-log-at-trx-commit=0")
        wait_for("MariaDB", lambda: self.query("select 1", "mysql"))
        self.query("create database app; grant all on app.* to app identified by 'app-password'", "mysql")

    def query(self, sql, database="app"):
        return run("mariadb", "--no-defaults", "-N", "--user=root", f"--socket={self.socket}", database, "-e", sql)


class Deployment:
    """Serves each database at `balancers[kind].port`, at first only through gateway-1 and agent-1."""

    def __init__(self, processes, databases):
        self.processes, self.databases, self.nodes, self.balancers = processes, databases, {}, {}
        store = processes.directory.name
        databases["postgres"].query(f'create database "{store}"')
        gateway_options = []
        for number in (1, 2):
            port = processes.reserve_port()
            # The CLI uses the last gateway, which no event stops.
            self.api = f"https://127.0.0.1:{port}"
            self.start_node("gateway", number, f"--listen=127.0.0.1:{port}", f"--ingress-host=127.0.0.{number}",
                            f"--store=postgres://app@127.0.0.1:{databases['postgres'].port}/{store}?sslmode=disable",
                            "--operator-key-file=operator.key")
            gateway_options.append(f"--gateway=https://127.0.0.1:{Relay(('127.0.0.1', port), ONE_WAY_DELAY).port}")
        self.ca = processes.directory / "gateway-1/ca.pem"

        self.cli("groups create site")
        token = self.cli("tokens create --group site --max-uses 2")["token"]
        site_key = processes.directory / "site.key"
        site_key.touch(0o600)
        site_key.write_text(run(WARREN, "site-key", "new"))
        for number in (1, 2):
            self.start_node("agent", number, *gateway_options, "--pin-gateways", f"--name=agent-{number}",
                            f"--token={token}", "--site-key=site.key", "--peer-listen=127.0.0.1:0")
        for kind, database in databases.items():
            target, port = f"127.0.0.1:{database.port}", processes.reserve_port()
            self.cli(f"secrets set {kind} --group site --for {target} --site-key site.key", input="app-password")
            self.cli(f"resources create {kind} --group site --target {target} --listen {port} "
                     f"--{kind} user=app,password=secret:{kind}")
            wait_for(f"resource {kind}", lambda: self.cli(f"resources test {kind}"))
            self.balancers[kind] = Relay(("127.0.0.1", port))
        self.cli("agents disable agent-2")

    def start_node(self, role, number, *options):
        name = f"{role}-{number}"
        ready = self.processes.directory / f"{name}.json"
        self.nodes[name] = self.processes.start(name, WARREN, role, f"--data-dir={name}", f"--ready-file={ready}",
                                                "--drain-timeout=12s", *options)
        wait_for(name, ready.exists)

    def cli(self, command, **options):
        env = {"WARREN_API": self.api, "WARREN_CA": self.ca, "WARREN_TOKEN": "@gateway-1/admin.token",
               "XDG_CONFIG_HOME": self.processes.directory}
        return json.loads(run(WARREN, *command.split(), "-o", "json", cwd=self.processes.directory, env=env, **options))

    def create_caller(self, name, kind):
        return self.cli(f"callers create {name} --allow site/{kind}")["token"]
