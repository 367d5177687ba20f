"""What is measured: Warren's processes, logs, tables, files and certificates."""
import contextlib
import os
import re
import ssl
import threading
import time
from collections import Counter, defaultdict
from pathlib import Path

from deployment import API_PORT
from system import WARREN, require

LOG_LINE = re.compile(r"\S+ +(ERROR|WARN|INFO) (.*?)(?: [\w.]+=.*)?$")


class Processes:
    """Follows each node through its hot restarts. `errors` holds the exits that nobody asked for."""

    def __init__(self, nodes):
        self.current, self.old = {node: node.child.pid for node in nodes}, {}
        self.errors, self.lock = [], threading.Lock()

    @contextlib.contextmanager
    def replacing(self, node):
        with self.lock:
            before = find_processes(node)
            yield
            started = find_processes(node) - before
            require(len(started) == 1, f"{node.name} has the new processes {started}")
            self.old[self.current[node]] = node
            self.current[node] = started.pop()

    def check(self):
        """Returns the node of each process that is still running."""
        with self.lock:
            for node, pid in list(self.current.items()):
                if not is_running(pid):
                    self.errors.append((time.time(), f"{node.name} exited with code {reap(pid)}"))
                    del self.current[node]

            for pid, node in list(self.old.items()):
                if not is_running(pid):
                    del self.old[pid]
                    if code := reap(pid):
                        self.errors.append((time.time(), f"an old process of {node.name} exited with code {code}"))
            return self.old | {pid: node for node, pid in self.current.items()}


def is_running(pid):
    # A zombie has no executable.
    return Path(f"/proc/{pid}/exe").exists()


def reap(pid):
    """Returns the exit code, or None while the parent is another old process, and not this script."""
    with contextlib.suppress(ChildProcessError):
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def find_processes(node):
    pids = set()
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (path / "cwd").readlink() == node.directory and (path / "exe").readlink() == WARREN:
                pids.add(int(path.name))
    return pids


class Logs:
    """Reads what Warren's processes have logged since the previous call."""

    def __init__(self, estate):
        self.estate, self.offsets = estate, Counter()
        self.errors, self.warnings, self.renewals = [], Counter(), Counter()

    def read(self):
        # The sites include those of customers that have left.
        agents = [agent.name for site in self.estate.sites for agent in site.agents]
        for name in "connect", *(gateway.name for gateway in self.estate.gateways), *agents:
            with open(self.estate.directory / f"{name}.log", "rb") as log:
                log.seek(self.offsets[name])
                for line in log:
                    if line.endswith(b"\n"):
                        self.offsets[name] += len(line)
                        self.count(name, line.decode(errors="replace").strip())

    def count(self, name, line):
        entry = LOG_LINE.match(line)
        level, message = entry.groups() if entry else (None, line)
        if level == "ERROR" or "panicked" in line or line.lower().startswith("error"):
            self.errors.append((time.time(), f"{name}: {line}"))
        elif level == "WARN":
            self.warnings[message.split("}: ")[-1]] += 1
        elif message.endswith("certificate renewed"):
            self.renewals[name] += 1


class Levels:
    """`series[quantity][subject]` is a list of pairs of the seconds since the start and a value."""

    def __init__(self, estate, processes):
        self.estate, self.processes = estate, processes
        self.series, self.certificates = defaultdict(lambda: defaultdict(list)), defaultdict(set)
        self.tables = estate.store.query("select tablename from pg_tables where schemaname = 'public'").split()
        self.file = open("levels.tsv", "w", buffering=1)

    def sample(self, seconds):
        for quantity, subject, value in self.measure():
            self.series[quantity][subject].append((seconds, value))
            print(round(seconds), quantity, subject, value, sep="\t", file=self.file)

        for gateway in self.estate.gateways:
            with contextlib.suppress(OSError):
                self.certificates[gateway.name].add(ssl.get_server_certificate((gateway.host, API_PORT), timeout=10))

    def measure(self):
        for pid, node in self.processes.check().items():
            # An old process can exit at any moment.
            with contextlib.suppress(OSError):
                if memory := re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()):
                    yield "memory", f"{node.name}/{pid}", int(memory[1])
                    yield "descriptors", f"{node.name}/{pid}", len(os.listdir(f"/proc/{pid}/fd"))
        yield "old processes", "all", len(self.processes.old)

        for agent in self.estate.agents:
            yield "files", agent.name, measure_kib(agent.data, "*") - measure_kib(agent.data, "audit.*")
            yield "site audit log", agent.name, measure_kib(agent.data, "audit.*")

        counts = [f"select '{table}', count(*) from {table}" for table in self.tables if table != "revoked_credentials"]
        # Those of leases expire within minutes. The others are kept as long as their credentials would have worked.
        counts.append("select 'revoked_credentials', count(*) from revoked_credentials where expires_s is null "
                      "or expires_s > created_ms / 1000 + 3600 union all select 'revoked leases', count(*) "
                      "from revoked_credentials where expires_s <= created_ms / 1000 + 3600")
        for row in self.estate.store.query(" union all ".join(counts)).splitlines():
            table, count = row.split("|")
            yield "rows", table, int(count)


def measure_kib(directory, pattern):
    blocks = 0
    for path in directory.rglob(pattern):
        with contextlib.suppress(FileNotFoundError):
            blocks += path.stat().st_blocks
    return blocks // 2
