"""The gateways, the ten sites, and the databases at those sites."""
import json
import os
from collections import Counter, namedtuple
from concurrent.futures import ThreadPoolExecutor

import hosts
from callers import Caller
from deployment import API_PORT, PLANS, Deployment, Site
from system import WARREN, run, wait_for
from targets import PASSWORD

CERTIFICATE_SECONDS = 60
SITE_AUDIT_LOG_MIB = 64
# The shortest lifetimes and retentions that Warren accepts. Pools verify the name of their local load balancer.
GATEWAY_SETTINGS = {"certificate_lifetime": f"{CERTIFICATE_SECONDS}s", "audit_retention": "1d",
                    "aliases": ["127.0.0.1"]}
AGENT_SETTINGS = {"audit_log": {"max_size": f"{SITE_AUDIT_LOG_MIB}MiB", "min_age": "1s"}}

# A released lease is remembered until it would have expired, so this sets how soon that table levels off.
Caller.lease_seconds = 300

# A hot restart would hide a leak, so the agents of a steady site are never restarted.
Plan = namedtuple("Plan", "group agents carries is_steady is_relayed", defaults=[False, False])
SITE_PLANS = [
    Plan("acme/plant", 1, "requests", is_steady=True),
    Plan("globex/office", 2, "requests", is_steady=True),
    Plan("initech/lab", 3, "requests", is_steady=True),
    Plan("wayne/depot", 1, "requests", is_steady=True),
    Plan("umbrella/clinic", 2, "requests", is_relayed=True),
    Plan("hooli/campus", 1, "requests"),
    Plan("stark/factory", 2, "requests"),
    Plan("soylent/shop", 3, "pools"),
    Plan("tyrell/kiosk", 1, "pools"),
    Plan("wonka/warehouse", 2, "jobs"),
]


class CustomerSite(Site):
    # At a lower priority, other work on the machine would be an injected fault.
    niceness = 0

    def __init__(self, estate, plan):
        self.plan = plan
        customer = plan.group.split("/")[0]
        if customer not in PLANS:
            estate.cli("customers", "create", customer)

        if plan.is_relayed:
            super().__init__(estate, plan.group, plan.agents, token_flags=["--allow-relay"],
                             settings=AGENT_SETTINGS | {"peer_listen": "off"})
        else:
            super().__init__(estate, plan.group, plan.agents, settings=AGENT_SETTINGS)


class Estate(Deployment):
    """Counts in `work` what it is asked to do, which bounds the tables that keep a history."""

    def __init__(self, directory):
        self.work = Counter()
        super().__init__(directory, lambda _: GATEWAY_SETTINGS)
        self.environment["WARREN_TOKEN"] = self.cli("users", "create", "backend", "--role=admin")["token"]

        with ThreadPoolExecutor(3) as pool:
            self.customer_sites = list(pool.map(lambda plan: CustomerSite(self, plan), SITE_PLANS))
        self.agents = [agent for site in self.customer_sites for agent in site.agents]

    def start_gateways(self, settings):
        # Each old gateway process keeps its own connections to the store.
        self.store.query("alter system set max_connections = 300")
        self.store.stop()
        self.store.start()
        super().start_gateways(settings)

    def sites_with(self, workload):
        return [site for site in self.customer_sites if site.plan.carries == workload]

    def cli(self, *args, **options):
        """Uses either gateway, as behind a load balancer."""
        self.work["commands"] += 1
        return super().cli(*args, f"--api=https://{self.pick_gateway()}:{API_PORT}", timeout=120, **options)

    def api(self, host, method, path, body=None, token=None):
        if (method, path) == ("POST", "/v1/leases"):
            self.work["leases"] += 1
        return super().api(host, method, path, body, token)

    def maintain(self, *flags, **options):
        """Runs `warren gateway` with a maintenance flag on the first gateway's host."""
        self.work["commands"] += 1
        return run(WARREN, "gateway", f"--config={self.gateways[0].directory}/config.yaml",
                   f"--data-dir={self.gateways[0].data}", *flags, timeout=120, **options)

    def configure_gateways(self, **settings):
        for gateway in self.gateways:
            path = gateway.directory / "config.yaml"
            path.write_text(json.dumps(json.loads(path.read_text()) | settings))

    def distribute_ca(self):
        """Replaces the CA file that the CLI and the callers use."""
        path = self.directory / "new-ca.pem"
        path.write_text(run(WARREN, "ca", f"--data-dir={self.gateways[0].data}") + "\n")
        os.rename(path, self.environment["WARREN_CA"])


class Databases(hosts.Deployment):
    """The PostgreSQL and MariaDB servers of the job tests, in the current directory. Each site has its own account."""

    def __init__(self, estate):
        self.entries, self.accounts = estate.hosts, {}
        self.start_postgres()
        self.postgres.query("create database app")
        self.ports = {"postgres": self.postgres.port, "mysql": self.start_mariadb("127.0.0.1")}

    def publish(self, site, user, ports):
        """Creates the resources `postgres` and `mysql`, which listen on `ports`."""
        self.accounts[site] = user
        if user != "app":
            self.postgres.query(f"create role {user} superuser login password '{PASSWORD}'")
            self.query_mariadb(f"grant all on app.* to {user} identified by '{PASSWORD}'")
            with open("postgres/pg_hba.conf", "a") as rules:
                rules.write(f"host all {user} all scram-sha-256\n")
            self.postgres.query("select pg_reload_conf()")

        self.seal_password(site, PASSWORD)
        for kind, port in self.ports.items():
            site.cli("resources", "create", kind, f"--target=127.0.0.1:{port}", f"--listen={ports[kind]}",
                     f"--{kind}=user={user},password=secret:database,database=app")
            wait_for(f"{site.group}/{kind}", lambda: site.passes_test(kind))

    def seal_password(self, site, password):
        site.cli("secrets", "set", "database", *(f"--for=127.0.0.1:{port}" for port in self.ports.values()),
                 f"--site-key={site.deployment.site_key}", "--min-tls=none", input=password)

    def change_password(self, site, password):
        self.postgres.query(f"alter role {self.accounts[site]} password '{password}'")
        self.query_mariadb(f"alter user {self.accounts[site]} identified by '{password}'")
