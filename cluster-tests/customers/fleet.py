"""Two gateways whose store is 2 ms away, their customers, and what those customers do."""
import contextlib
import http.client
import re
import socket
import statistics
import sys
import time
from pathlib import Path

from callers import TLS
from deployment import API_PORT, Deployment, Node
from system import PORTS, POSTGRES_BIN, Failure, Process, require, run, wait_for
from targets import Postgres, Server

# The proxy itself adds the rest of the 2 ms.
STORE_DELAY = 0.0016


def poll(what, condition, timeout, interval=0.05):
    """Like `wait_for`, but frequent enough to measure with."""
    deadline, error = time.monotonic() + timeout, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (OSError, Failure) as cause:
            error = f" ({cause})"
        time.sleep(interval)
    raise Failure(f"timed out after {timeout} s waiting for {what}{error}")


def reach_by_port(host, port):
    """Returns the name of the customer whose target answers on a port, or "" if none does."""
    with contextlib.suppress(OSError), socket.create_connection((host, port), 3) as connection:
        return connection.recv(100).decode()
    return ""


def reach_by_token(host, token, resource, timeout=10):
    """Uses the gateway as an HTTPS proxy. Returns the HTTP status, and the customer whose target answers."""
    with TLS.wrap_socket(socket.create_connection((host, API_PORT), timeout)) as connection:
        authority = resource.replace("/", ".") + ":1"
        connection.sendall(f"CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n"
                           f"Proxy-Authorization: Bearer {token}\r\n\r\n".encode())
        stream = connection.makefile("rb")
        status_line = stream.readline().split()
        require(status_line, "the gateway closed the connection")
        http.client.parse_headers(stream)
        status = int(status_line[1])
        return status, stream.read1(100).decode() if status == 200 else ""


class Fleet(Deployment):
    """A deployment without monitoring, whose gateways reach the store through delay.py."""

    def __init__(self, directory, **settings):
        self.directory, self.agents, self.proxy, self.proxy_port = directory, [], None, next(PORTS)
        directory.mkdir()
        self.use_store(Postgres(directory / "store"))

        self.store_url = f"postgres://postgres@127.0.0.1:{self.proxy_port}/postgres?sslmode=disable"
        settings |= {"store": self.store_url, "webhooks": {"allowed_networks": ["127.0.0.1/32"]}}
        self.start_gateways(lambda _: settings)

    def use_store(self, store):
        """Points the store's address at `store`, which closes the gateways' connections."""
        if self.proxy:
            self.proxy.stop()
        # A proxy that waits for the CPU would put the store further away under load.
        self.proxy = Process(self.directory / "proxy", "nice", "--adjustment=-10", sys.executable,
                             Path(__file__).with_name("delay.py"), self.proxy_port, store.port, STORE_DELAY)
        self.proxy.start()
        self.store = store
        wait_for("the proxy", lambda: socket.create_connection(("127.0.0.1", self.proxy_port)))

    def measure_store_rtt_ms(self):
        output = run(POSTGRES_BIN / "psql", "-XAt", self.store_url, input="\\timing on\n" + "select 1;\n" * 100)
        return statistics.median(map(float, re.findall(r"Time: ([\d.]+)", output)))

    def close(self):
        for process in *self.agents, *self.gateways, self.proxy, self.store:
            process.stop()


class Customer:
    """Acts with its own admin token. Its target answers with its name."""

    def __init__(self, fleet, name):
        self.fleet, self.name = fleet, name
        fleet.api(fleet.hosts[0], "POST", "/v1/customers", {"name": name})
        admin = {"name": "admin", "role": "admin", "customer": name}
        self.token = fleet.api(fleet.hosts[0], "POST", "/v1/users", admin)["token"]
        self.target = Server(lambda connection: connection.sendall(name.encode()))

    def api(self, method, path, body=None):
        return self.fleet.api(self.fleet.pick_gateway(), method, f"/v1/{path}", body, self.token)

    def enroll(self, name, niceness=0):
        """Creates a group with one agent, and makes it the site that the other methods use."""
        self.group, self.group_path = f"{self.name}/{name}", f"groups/{self.name}%2F{name}"
        self.api("POST", "groups", {"name": name, "customer": self.name})
        token = self.api("POST", "tokens", {"group": self.group})["token"]

        config = {"name": name, "gateways": [f"https://{host}:{API_PORT}" for host in self.fleet.hosts],
                  "egress": {"allow": ["127.0.0.1"]}}
        self.agent = Node(self.fleet.directory / name, "agent", config, f"--peer-listen=127.0.0.1:{next(PORTS)}",
                          f"--token={token}", f"--site-key={self.fleet.site_key}", niceness=niceness)
        self.agent.start(wait=False)
        self.fleet.agents.append(self.agent)
        poll(f"the agent of {self.group}", (self.agent.directory / "ready.json").exists, 60)
        self.wait_until_connected()

    def wait_until_connected(self):
        poll(f"quorum in {self.group}", lambda: self.api("GET", f"{self.group_path}/status")["quorum"], 90, 0.2)

    def create_resource(self, name, **fields):
        """Returns the resource's port."""
        resource = {"name": name, "target": f"127.0.0.1:{self.target.port}", "callers": "open"} | fields
        return int(self.api("POST", f"{self.group_path}/resources", resource)["listen"].split(":")[-1])

    def take_lease(self, resource):
        """Returns the lease's dedicated port and token."""
        request = {"resource": f"{self.group}/{resource}", "ttl": "3600s", "dedicated_port": True}
        lease = self.api("POST", "leases", request)
        return lease["caller"]["dedicated_ports"][0]["port"], lease["token"]

    def wait_until_reachable(self, port, timeout):
        for host in self.fleet.hosts:
            poll(f"{self.name} on {host}:{port}", lambda: reach_by_port(host, port) == self.name, timeout)
