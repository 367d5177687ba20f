"""Replaces the store in four ways, while a fifth of the sites are offline."""
import contextlib
import copy
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from fleet import Customer, Fleet, poll, reach_by_port, reach_by_token
from system import PORTS, POSTGRES_BIN, WARREN, Failure, clock, require, run, wait_for
from targets import Postgres

# How soon after its agent has connected a customer must have a new port and a new lease.
LIMIT_SECONDS = 5
TIMEOUT = 20
LOST_RESOURCES = ["lost-1", "lost-2", "lost-3"]


def clone_store(store, directory):
    """Returns a stopped server for a copy of the files of `store` in `directory`."""
    clone = copy.copy(store)
    clone.directory, clone.port = directory, next(PORTS)
    clone.url = store.url.replace(str(store.port), str(clone.port))
    clone.command = [*store.command, f"--port={clone.port}"]
    return clone


class Scenario:
    def __init__(self, fleet, arguments):
        self.fleet, self.arguments, self.failures = fleet, arguments, set()
        # Every port and token that was ever handed out, with its customer.
        self.ports, self.tokens = [], []
        self.customers = [Customer(fleet, f"customer-{n}") for n in range(arguments.customers)]
        offline_count = max(1, len(self.customers) // 5)
        self.offline, self.online = self.customers[:offline_count], self.customers[offline_count:]

    def move(self):
        self.take_sites_offline()
        with self.stopped_gateways():
            self.load_dump(self.dump())

    def copy(self):
        self.take_sites_offline()
        with self.stopped_gateways():
            self.fleet.store.stop()
            store = clone_store(self.fleet.store, self.fleet.directory / "copy")
            run("cp", "-a", self.fleet.store.directory, store.directory)
            store.start()
            self.fleet.use_store(store)

    def failover(self):
        """The gateways keep running."""
        primary = self.fleet.store
        with open(primary.directory / "pg_hba.conf", "a") as rules:
            rules.write("host replication postgres all trust\n")
        primary.query("select pg_reload_conf()")
        replica = clone_store(primary, self.fleet.directory / "replica")
        run(POSTGRES_BIN / "pg_basebackup", "-d", primary.url, "-D", replica.directory, "-RN", "--checkpoint=fast")
        run("chown", "-R", "postgres", replica.directory)
        replica.start()
        wait_for("replication", lambda: primary.query("select state from pg_stat_replication") == "streaming")

        replica.stop()
        self.hand_out_to_all(*LOST_RESOURCES)
        self.take_sites_offline()

        primary.stop()
        replica.start()
        replica.query("select pg_promote()")
        self.fleet.use_store(replica)

    def restore(self):
        dump = self.dump()
        self.hand_out_to_all(*LOST_RESOURCES)
        self.take_sites_offline()
        with self.stopped_gateways():
            self.load_dump(dump)

    def take_sites_offline(self):
        for customer in self.offline:
            customer.agent.stop()

    @contextlib.contextmanager
    def stopped_gateways(self):
        for gateway in self.fleet.gateways:
            gateway.stop(signal.SIGTERM)
        yield
        for gateway in self.fleet.gateways:
            gateway.start()

    def dump(self):
        return run(POSTGRES_BIN / "pg_dump", self.fleet.store.url)

    def load_dump(self, dump):
        self.fleet.store.stop()
        store = Postgres(self.fleet.directory / "new-store")
        run(POSTGRES_BIN / "psql", "-X", "--set=ON_ERROR_STOP=1", store.url, input=dump)
        self.fleet.use_store(store)

    def wait_until_writable(self):
        for host in self.fleet.hosts:
            request = host, "PATCH", "/v1/customers/customer-0", {"display_name": host}
            poll(f"{host} to use the store", lambda: self.fleet.api(*request), TIMEOUT, 0.2)

    def give_port(self, customer, resource, **fields):
        port = customer.create_resource(resource, **fields)
        self.ports.append((customer, port))
        return port

    def give_lease(self, customer):
        port, token = customer.take_lease("db")
        self.ports.append((customer, port))
        self.tokens.append((customer, token))
        return port

    def hand_out_to_all(self, *resources):
        for customer in self.customers:
            for resource in resources:
                customer.wait_until_reachable(self.give_port(customer, resource), TIMEOUT)
                customer.wait_until_reachable(self.give_lease(customer), TIMEOUT)

    def time_new_ports(self, customer):
        """Returns the seconds from the agent's connection until both a new port and a new lease work."""
        if customer in self.online:
            customer.wait_until_connected()
            resource = "new"
        else:
            customer.enroll(f"{customer.name}-site")
            resource = "db"

        started = time.monotonic()
        for what, request in [("a port", lambda: self.give_port(customer, resource)),
                              ("a lease", lambda: self.give_lease(customer))]:
            with self.check("an online customer" if customer in self.online else "the new customer"):
                customer.wait_until_reachable(poll(what, request, TIMEOUT, 0.5), TIMEOUT)
        return time.monotonic() - started

    def request_ports_of_offline_sites(self, customer):
        """A refusal is the right answer. If a request succeeds, `probe_everything` finds the consequence."""
        for port in [port for owner, port in self.ports if owner in self.offline]:
            with contextlib.suppress(Failure):
                self.give_port(customer, f"port-{port}", listen=str(port))

    def probe_everything(self):
        """Tries every port, and every token on its own site and on another, at both gateways."""
        def probe(owner, what, reach, *args):
            with contextlib.suppress(OSError, Failure):
                if (reached := reach(*args)) not in ("", owner.name):
                    self.failures.add(f"{what} of {owner.name} reached {reached}")

        def reach_site(host, token, site):
            return reach_by_token(host, token, f"{site.group}/db", timeout=3)[1]

        # A probe of an offline site lasts until its timeout.
        with ThreadPoolExecutor(32) as pool:
            probes = [pool.submit(probe, owner, f"port {port}", reach_by_port, host, port)
                      for host in self.fleet.hosts for owner, port in self.ports]
            probes += [pool.submit(probe, owner, "a token", reach_site, host, token, site)
                       for host in self.fleet.hosts for owner, token in self.tokens
                       for site in (owner, self.online[-1])]
        for one in probes:
            one.result()

    def check_status(self):
        status = run(WARREN, "status", env=self.fleet.environment)
        (self.fleet.directory / "status.txt").write_text(status)
        missing = [word for word in ["accept-restore", *(site.group for site in self.offline)] if word not in status]
        require(not missing, f"`warren status` does not name {', '.join(missing)}")
        return True

    def is_awaited(self, customer):
        return "config_unconfirmed" in str(customer.api("GET", f"{customer.group_path}/status"))

    @contextlib.contextmanager
    def check(self, subject):
        """Records a failure, and continues after the block."""
        try:
            yield
        except (Failure, OSError) as failure:
            # Without the details of the request, equal failures of several customers are listed once.
            self.failures.add(re.sub(r'\(POST .*"reason":"(\w+)".*', r"(\1)", f"{subject}: {failure}"))

    def run(self, name):
        for customer in self.customers:
            customer.enroll(f"{customer.name}-site")
        self.hand_out_to_all("db")
        # Each customer was given a resource's port, and then a lease's.
        resource_ports = self.ports[::2]
        getattr(self, name)()
        self.wait_until_writable()

        newcomer = Customer(self.fleet, "newcomer")
        with ThreadPoolExecutor(len(self.customers)) as pool:
            *online_times, newcomer_time = pool.map(self.time_new_ports, [*self.online, newcomer])
        if max(*online_times, newcomer_time) > LIMIT_SECONDS and not self.arguments.quick:
            self.failures.add(f"new ports took more than {LIMIT_SECONDS} s")

        # A copy of the files looks like a restart, so the gateways need not wait for anyone.
        is_awaited = any(map(self.is_awaited, self.offline))
        if is_awaited or name != "copy":
            with self.check("offline sites"):
                poll("the status", self.check_status, 10, 1)
        self.request_ports_of_offline_sites(newcomer)
        self.probe_everything()

        for customer in self.offline:
            customer.agent.start(wait=False)
        for customer, port in resource_ports:
            with self.check("after the offline sites returned"):
                customer.wait_until_connected()
                customer.wait_until_reachable(port, TIMEOUT)
        self.probe_everything()

        print(clock(), f"{name}: a new port and lease took up to {max(online_times):.1f} s, and {newcomer_time:.1f} s "
              f"for a new customer. Offline sites were {'' if is_awaited else 'not '}awaited. "
              f"{len(self.ports)} ports and {len(self.tokens)} tokens were probed.")


def run_scenario(name, directory, arguments):
    """Returns the failures."""
    # Ports are chosen at random, so only a small range makes it likely that a lost one is handed out again.
    size = 20 * max(10, arguments.customers)
    ingress = {"ports": f"20000-{20000 + size - 1}", "dedicated_ports": f"30000-{30000 + size - 1}"}
    with contextlib.closing(Fleet(directory, ingress=ingress)) as fleet:
        scenario = Scenario(fleet, arguments)
        with scenario.check("stopped early"):
            scenario.run(name)
    return sorted(scenario.failures)
