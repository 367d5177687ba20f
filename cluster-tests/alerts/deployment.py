"""Two gateways on PostgreSQL, their monitoring, and the sites that connect to them."""
import http.client
import itertools
import json
import random
import shutil
import signal
import threading
import time

import system
from callers import TLS
from monitoring import Alertmanager, Prometheus
from system import PORTS, WARREN, Failure, Process, minutes, mount_disk, require, run, wait_for
from targets import Postgres, Server, relay

API_PORT = 8443
PLANS = {"acme": "gold", "globex": "silver", "initech": "bronze"}
NETWORKS = itertools.count(1)
# All cases start at once, and would otherwise time each other out.
CLI_SLOTS = threading.Semaphore(3)


class Node(Process):
    """A gateway or an agent."""

    def __init__(self, directory, role, config, *flags, niceness=None):
        self.name, self.metrics = directory.name, f"127.0.0.1:{next(PORTS)}"
        self.data, self.is_serving = mount_disk(directory / "data"), False
        # On a small machine, dozens of agents would starve the gateways, which is an outage of its own.
        if niceness is None:
            niceness = 8 if role == "agent" else 0
        super().__init__(directory, "nice", f"-{niceness}", WARREN, role, "--config=config.yaml",
                         "--data-dir=data", "--ready-file=ready.json", f"--metrics={self.metrics}", "--threads=1",
                         "--drain-timeout=3s", *flags,
                         env={"WARREN_TEST_SHORT_TIMERS": "1"} if system.speed > 1 else {})
        (directory / "config.yaml").write_text(json.dumps(config))

    def start(self, wait=True):
        ready = self.directory / "ready.json"
        ready.unlink(missing_ok=True)
        super().start()
        if wait:
            self.id = json.loads(wait_for(self.name, ready.read_text))["id"]
        self.is_serving = True

    def stop(self, signal=signal.SIGKILL):
        self.is_serving = False
        super().stop(signal)


class Deployment:
    """Each gateway has a loopback address of its own, because a resource has the same port on all of them.

    `settings` is a function of the deployment that returns extra gateway settings.
    """

    def __init__(self, directory, settings):
        self.directory, self.is_closed, self.sites = directory, False, []
        directory.mkdir()
        self.store = Postgres(directory / "store")
        self.start_gateways(settings)
        for customer, plan in PLANS.items():
            self.cli("customers", "create", customer, f"--label=plan={plan}")

        self.alertmanager = Alertmanager(directory / "alertmanager")
        self.prometheus = Prometheus(directory / "prometheus", self.gateways, self.alertmanager)

    def start_gateways(self, settings):
        network = next(NETWORKS)
        self.hosts = [f"127.0.{network}.1", f"127.0.{network}.2"]
        settings = settings(self)
        self.gateways = [self.start_gateway(f"gateway-{n}", host, settings) for n, host in enumerate(self.hosts, 1)]
        first = self.gateways[0]
        self.environment = {"WARREN_API": f"https://{first.host}:{API_PORT}",
                            "WARREN_TOKEN": (first.data / "admin.token").read_text().strip(),
                            "WARREN_CA": str(shutil.copy(first.data / "ca.pem", self.directory))}

        self.site_key = self.directory / "site.key"
        self.site_key.touch(0o600)
        self.site_key.write_text(run(WARREN, "site-key", "new"))

    def start_gateway(self, name, host, settings):
        config = {"listen": f"{host}:{API_PORT}", "public_url": f"https://{host}:{API_PORT}", "store": self.store.url,
                  "operator_key_file": str(self.directory / "operator.key"), "metrics_labels": ["plan", "team"]}
        gateway = Node(self.directory / name, "gateway", config | settings, f"--ingress-host={host}")
        gateway.host = host
        gateway.start()
        return gateway

    def pick_gateway(self):
        """Acts as the callers' load balancer."""
        return random.choice([gateway for gateway in self.gateways if gateway.is_serving] or self.gateways).host

    def cli(self, *args, **options):
        with CLI_SLOTS:
            return json.loads(run(WARREN, *args, "--output=json", env=self.environment, **options) or "{}")

    def api(self, host, method, path, body=None, token=None):
        headers = {"Authorization": f"Bearer {token or self.environment['WARREN_TOKEN']}",
                   "Content-Type": "application/json"}
        connection = http.client.HTTPSConnection(host, API_PORT, timeout=20, context=TLS)
        try:
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        require(response.status < 300, f"{method} {path}: {text}")
        return json.loads(text or "{}")

    def backdate(self, table, column, condition):
        """Makes a token a month older, which puts one that has two days left in the last quarter of its lifetime."""
        changed = self.store.query(f"update {table} set {column} = {column} - 30 * 86400 where {condition}")
        require(changed == "UPDATE 1", f"no token has {condition}")

    def issue_certificate(self, days):
        """Writes a public certificate that is years old and has `days` left, and returns its path."""
        names = ",".join(f"IP:{host}" for host in self.hosts)
        config = "database=index rand_serial=yes new_certs_dir=. copy_extensions=copy policy=names [names] CN=supplied"
        (self.directory / "openssl.cnf").write_text(config.replace(" ", "\n"))

        # Only `openssl ca` can set the start date.
        run("sh", "-ec", f"""
            : >index
            openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out request \\
                -subj /CN=gateway -addext subjectAltName={names}
            openssl ca -config openssl.cnf -name default -batch -notext -md sha256 -selfsign -keyfile key \\
                -in request -startdate 200101000000Z -days {days} >>key
            mv key public.pem""", cwd=self.directory)
        return f"{self.directory}/public.pem"

    def restart_gateways(self):
        """Restarts one gateway gracefully, and the other as after a crash."""
        for gateway, stop in zip(self.gateways, [signal.SIGTERM, signal.SIGKILL]):
            gateway.stop(stop)
            gateway.start()
            # Agents redial within 30 seconds.
            time.sleep(minutes(0.5))

    def close(self):
        self.is_closed = True
        for process in self.prometheus, self.alertmanager, *self.gateways, self.store:
            process.stop()
        for site in self.sites:
            site.kill(len(site.agents))


class Site:
    """A group and its agents. With `has_uplink`, the first agent connects through the relays in `uplink`.

    `settings` are extra agent settings.
    """
    niceness = None

    def __init__(self, deployment, group, agents=1, has_uplink=False, token_flags=(), settings=None):
        self.settings = settings or {}
        self.deployment, self.group, self.edit_lock = deployment, group, threading.Lock()
        self.customer, name = group.split("/")
        self.labels = {"customer": self.customer, "group": group, "plan": PLANS.get(self.customer)}
        deployment.cli("groups", "create", name, f"--customer={self.customer}", f"--expected-agents={agents}")
        self.token = self.cli("tokens", "create", *token_flags)

        addresses = [(gateway.host, API_PORT) for gateway in deployment.gateways]
        self.uplink = [Server(relay(address)) for address in addresses if has_uplink]
        relayed = [("127.0.0.1", server.port) for server in self.uplink]
        self.agents = [self.start_agent(f"{name}-1", relayed or addresses)]
        self.agents += [self.start_agent(f"{name}-{n}", addresses) for n in range(2, agents + 1)]
        deployment.sites.append(self)

        if agents > 2:
            wait_for("the voters", lambda: self.roles() == ["leader"] + ["voter"] * (agents - 1))

    def start_agent(self, name, gateways):
        peer_port = next(PORTS)
        config = {"name": name, "gateways": [f"https://{host}:{port}" for host, port in gateways], "pin_gateways": True,
                  "peer_listen": f"127.0.0.1:{peer_port}",
                  "egress": {"allow": ["127.0.0.1"]}, "health_check": {"interval": f"{max(3, 10 / system.speed):.0f}s"}}
        agent = Node(self.deployment.directory / name, "agent", config | self.settings,
                     f"--token={self.token['token']}", f"--site-key={self.deployment.site_key}", "--raft-profile=wan",
                     niceness=self.niceness)
        agent.peer_port = peer_port
        agent.start()
        return agent

    def cli(self, *args, **options):
        # Concurrent edits of one group's config would conflict.
        with self.edit_lock:
            return self.deployment.cli(*args, f"--group={self.group}", **options)

    def passes_test(self, resource):
        try:
            self.cli("resources", "test", resource)
        except Failure:
            return False
        return True

    def roles(self):
        status = self.deployment.cli("groups", "status", self.group, check=False)
        return sorted(member["role"] for member in status["members"])

    def set_secret(self, name, value, target):
        self.cli("secrets", "set", name, f"--for=127.0.0.1:{target.port}", f"--site-key={self.deployment.site_key}",
                 "--min-tls=none", input=value)

    def kill(self, count):
        for agent in [agent for agent in self.agents if agent.is_serving][:count]:
            agent.stop()

    def start_killed_agents(self):
        for agent in self.agents:
            if not agent.is_serving:
                # An agent may need the others to become ready.
                agent.start(wait=False)
