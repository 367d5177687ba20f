"""The gateway and the three agents that most scenarios share."""

import json
import os
import re
import secrets
import time

from cluster import CHARTS, WORK, Namespace, eventually, run
from load import Caller, query

CLOUD, SITE = Namespace("warren"), Namespace("site")
GATEWAY, AGENTS = "gateway-warren-gateway", "site-1-warren-agent"
URL = "https://gateway.example.com"
BINARY, SITE_KEY = WORK / "images" / "binary", WORK / "pki" / "site.key"
GROUP = {
    "resources": {"db": {"target": "db.internal:5432", "listen": 5432, "callers": "open"}},
    "service_accounts": [{"cluster": "local", "namespace": SITE.name, "name": AGENTS}],
}
GATEWAY_VALUES = {"publicUrl": URL, "apply": {"document": {"groups": {"site-1": GROUP}}}}
OPEN_EGRESS = {"egress": {"allow": ["*"]}}
AGENT_VALUES = {"gateways": [URL], "config": OPEN_EGRESS, "ca": {"publishedConfigMap": f"{CLOUD.name}/{GATEWAY}-ca"}}


class Deployment:
    def __init__(self):
        self.store = self.installed_at = None

    def ensure(self, store="sqlite"):
        """Installs the gateway and the agents if necessary, and waits until three agents serve."""
        if self.store != store:
            self.remove()
            self.store = store
            if "CHARTS" in os.environ:
                self._install_with_token()
            elif store == "postgres":
                self._install_as_remote_site(postgres_values())
            else:
                self._install_gateway(GATEWAY_VALUES)
                self.install_agents()
            self.wait_for_gateway()
            self.wait_for_agents(3)
            self.installed_at = time.monotonic()
        self.wait_for_gateway()
        self.wait_for_agents(3)

    @property
    def workload(self):
        return f"{'statefulset' if self.store == 'postgres' else 'deployment'}/{GATEWAY}"

    def mark_broken(self):
        """Makes the next scenario install everything again."""
        self.store = self.store and "broken"

    def remove(self):
        if self.store:
            self.store = None
            run("kubectl", "delete", "namespace", SITE.name, CLOUD.name, "--ignore-not-found")

    def install_agents(self):
        SITE.install("site-1", "warren-agent", AGENT_VALUES)

    def _install_gateway(self, values):
        CLOUD.install("gateway", "warren-gateway", values)
        assign_load_balancer()

    def _install_as_remote_site(self, values):
        """Installs the agents as if they were in another cluster."""
        issuer = json.loads(run("kubectl", "get", "--raw", "/.well-known/openid-configuration"))["issuer"]
        keys = json.loads(run("kubectl", "get", "--raw", "/openid/v1/jwks"))
        group = {**GROUP, "service_accounts": [{"namespace": SITE.name, "name": AGENTS, "issuer": issuer, "keys": keys}]}
        self._install_gateway({**values, "publicUrl": URL, "apply": {"document": {"groups": {"site-1": group}}}})
        self.wait_for_gateway()
        fingerprint = re.search("sha256:[0-9a-f]*", CLOUD.kubectl("logs", self.workload))[0]
        SITE_KEY.write_text(run(BINARY, "site-key", "new"))
        values = {**AGENT_VALUES, "ca": {"fingerprint": fingerprint}, "siteKey": {"value": SITE_KEY.read_text()}}
        SITE.install("site-1", "warren-agent", values)

    def _install_with_token(self):
        service = {"name": "site-1-db", "port": 5432, "targetPort": 15432}
        self._install_gateway({"publicUrl": URL, "callers": {"services": [service]}})
        self.wait_for_gateway()
        self.cli("groups", "create", "site-1")
        token = self.cli_json("tokens", "create", "--group", "site-1")["token"]
        values = {**AGENT_VALUES, "token": {"value": token}, "ca": {"pem": self.cli("ca")}}
        SITE.install("site-1", "warren-agent", values, "--wait")
        self.cli("resources", "create", "db", "--group", "site-1", "--target", "db.internal:5432", "--listen", "0.0.0.0:15432")

    def create_postgres_resource(self):
        """Exposes the node's PostgreSQL as a `postgres` resource, and returns a caller's connection string."""
        target, password = "db.internal:5433", secrets.token_hex(16)
        run("psql", "-h", "10.99.0.1", "-p", 5433, "-U", "postgres", "-c", f"alter role app password '{password}'")
        public_key = json.loads(run(BINARY, "site-key", "show", SITE_KEY, "--output", "json"))["public_key"]
        self.cli("secrets", "set", "orders", "--group", "site-1", "--for", target, "--site-key", public_key, stdin=password)
        login = "user=app,password=secret:orders,database=postgres"
        self.cli("resources", "create", "orders", "--group", "site-1", "--target", target, "--listen", 15432, "--postgres", login)
        token = self.cli_json("callers", "create", "pool", "--allow", "site-1/orders")["token"]
        CLOUD.kubectl("expose", f"service/{GATEWAY}", "--name", "orders", "--port", 5432, "--target-port", 15432)
        host, port = CLOUD.service_address("orders")
        return f"host={host} port={port} user=pool dbname=postgres password={token} sslmode=require connect_timeout=10"

    def cli(self, *args, stdin=None):
        flags = ["--stdin"] if stdin else []
        return CLOUD.kubectl("exec", *flags, self.workload, "--", "warren", *args, stdin=stdin)

    def cli_json(self, *args):
        return json.loads(self.cli(*args, "--output", "json"))

    def status(self):
        return self.cli_json("groups", "status", "site-1")

    def caller(self, label, **options):
        return Caller(CLOUD.service_address("site-1-db"), label, **options)

    def upgrade_gateway(self, values=None):
        CLOUD.upgrade("gateway", "warren-gateway", values or new_revision())
        self.wait_for_gateway()

    def upgrade_agents(self, values=None, replicas=3):
        SITE.upgrade("site-1", "warren-agent", {"replicas": replicas, **(new_revision() if values is None else values)})
        self.wait_for_agents(replicas)

    def wait_for_gateway(self):
        CLOUD.kubectl("rollout", "status", self.workload, "--timeout", "5m")
        wait_for_pods(CLOUD, "gateway", 2 if self.store == "postgres" else 1)

    def wait_for_agents(self, count):
        """Waits until the group has exactly one voting member for each pod, and serves."""
        SITE.kubectl("rollout", "status", f"statefulset/{AGENTS}", "--timeout", "8m")
        wait_for_pods(SITE, "site-1", count)

        def is_complete():
            status = self.status()
            members = [(member["name"], member["role"]) for member in status["members"]]
            voters = sorted(name for name, role in members if role in ("leader", "voter"))
            if len(members) != count or voters != [f"{AGENTS}-{n}" for n in range(count)] or not status["quorum"]:
                raise LookupError(members)
            return True

        eventually("the group's members are the pods", is_complete)
        eventually("a query succeeds", lambda: query(CLOUD.service_address("site-1-db")))


def assign_load_balancer():
    """Plays a cloud's load balancer. CoreDNS has this address, and kube-proxy routes it."""
    status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": "10.99.0.100"}]}}})
    CLOUD.kubectl("patch", "service", GATEWAY, "--subresource", "status", "--type", "merge", "--patch", status)


def new_revision():
    """Values that replace every pod."""
    return {"podAnnotations": {"revision": str(time.time())}}


def wait_for_pods(namespace, release, count):
    def are_ready():
        pods = namespace.pods(release)
        return len(pods) == count and all(
            "deletionTimestamp" not in pod["metadata"] and pod["status"]["containerStatuses"][0]["ready"] for pod in pods
        )

    eventually(f"{release} has {count} ready pods", are_ready, timeout=180)
    assert_no_restarts(namespace, release)


def assert_no_restarts(namespace, release):
    for pod in namespace.pods(release):
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0, f"{pod['metadata']['name']} has restarted"


def start_postgres():
    """Starts PostgreSQL on port 5433 of the node, unless it is running."""
    data, tools = WORK / "postgres", sorted(WORK.joinpath("/usr/lib/postgresql").glob("*/bin"))[-1]
    as_postgres = ("setpriv", "--reuid", "postgres", "--regid", "postgres", "--clear-groups", "env", "--chdir=/")
    if not data.exists():
        run("install", "-d", "-o", "postgres", data)
        run(*as_postgres, tools / "initdb", "--no-sync", "--auth", "trust", data)
        (data / "pg_hba.conf").write_text("host all app all scram-sha-256\nhost all all all trust\n")
        options = "-h 10.99.0.1 -p 5433 -k '' -F"
        run(*as_postgres, tools / "pg_ctl", "start", "-D", data, "-l", data / "server.log", "-o", options)
        run(tools / "createuser", "-h", "10.99.0.1", "-p", 5433, "-U", "postgres", "app")


def postgres_values():
    """Creates a new PostgreSQL database on the node, and returns the values for two gateways that use it."""
    start_postgres()
    key = run("openssl", "rand", "-base64", 32).strip()
    CLOUD.secret("keys", **{"operator-key": key, "token": f"wrn_{secrets.token_hex(32)}"})
    return {
        "replicas": 2,
        "store": create_store(),
        "operatorKey": {"secret": "keys"},
        "adminToken": {"secret": "keys"},
    }


def create_store(backup=""):
    """Creates a database from the SQL in `backup`, and returns the chart's `store` values for it."""
    database = f"warren_{secrets.token_hex(4)}"
    run("createdb", "-h", "10.99.0.1", "-p", 5433, "-U", "postgres", database)
    url = f"postgres://postgres@10.99.0.1:5433/{database}?sslmode=disable"
    run("psql", url, stdin=backup)
    return {"type": "postgres", "postgres": {"url": url}}


def render(chart, values):
    namespace, release = (CLOUD, "gateway") if chart == "warren-gateway" else (SITE, "site-1")
    return namespace.helm("template", release, f"{CHARTS}/{chart}", "--values", "-", stdin=json.dumps(values))
