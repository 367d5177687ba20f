"""Times a quiet customer's operations, first alone and then beside customers that are at their quotas."""
import collections
import contextlib
import http.client
import itertools
import json
import math
import random
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from callers import TLS
from deployment import API_PORT
from fleet import Customer, Fleet, poll, reach_by_token
from system import PORTS, Failure, clock, require, start_thread
from targets import Server, frozen, web

OPERATIONS = ["enroll an agent", "create a resource", "take a lease", "remove a caller", "be notified of an outage"]
TIMEOUT = 60
MAX_RESOURCES_PER_GROUP = 1000
FLAP_SECONDS = 30
READERS = 2


class QuietCustomer(Customer):
    def __init__(self, fleet):
        super().__init__(fleet, "quiet")
        self.events, self.site_numbers = [], itertools.count(1)
        self.api("POST", "webhooks", {"url": f"http://127.0.0.1:{Server(self.receive_event).port}/"})

    def receive_event(self, connection):
        stream = connection.makefile("rb")
        if stream.readline():
            self.events.append(json.loads(stream.read(int(http.client.parse_headers(stream)["Content-Length"]))))
            connection.sendall(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")

    def has_event(self, site, type, severity):
        return any(event["type"] == type and event["data"]["group"]["name"] == site
                   and event["data"]["severity"] == severity for event in self.events)

    def measure(self, samples):
        """Returns each operation's times in seconds. A failure counts as infinity, and ends its sample."""
        times = collections.defaultdict(list)

        @contextlib.contextmanager
        def timed(operation):
            started = time.monotonic()
            times[operation].append(math.inf)
            yield
            times[operation][-1] = time.monotonic() - started

        for _ in range(samples):
            try:
                self.run_operations(f"quiet-{next(self.site_numbers)}", timed)
            except (Failure, OSError) as failure:
                print(clock(), f"neighbors: a sample failed: {failure}")
                self.agent.stop()
        return times

    def run_operations(self, site, timed):
        with timed("enroll an agent"):
            self.enroll(site)
        with timed("create a resource"):
            self.wait_until_reachable(self.create_resource("db"), TIMEOUT)
        with timed("take a lease"):
            self.wait_until_reachable(self.take_lease("db")[0], TIMEOUT)

        resource = f"{self.group}/db"
        caller = self.api("POST", "callers", {"name": site, "allow": [resource]})
        for host in self.fleet.hosts:
            poll("the new token", lambda: reach_by_token(host, caller["token"], resource)[1] == self.name, TIMEOUT)
        with timed("remove a caller"):
            self.api("DELETE", f"callers/{caller['caller']['id']}")
            for host in self.fleet.hosts:
                poll("a refusal", lambda: reach_by_token(host, caller["token"], resource)[0] == 407, TIMEOUT)

        # A site that has never been reported as working has no outage. If events are stuck, the next step shows it.
        with contextlib.suppress(Failure):
            poll("the first event", lambda: self.has_event(site, "warren.resource.up", "info"), TIMEOUT / 2)
        with timed("be notified of an outage"):
            self.agent.stop()
            poll("the webhook", lambda: self.has_event(site, "warren.group.state_changed", "critical"), TIMEOUT)


class Neighbor(Customer):
    """Fills its quotas, and then keeps changing and failing what it has."""

    def __init__(self, fleet, name, webhooks):
        super().__init__(fleet, name)
        self.outcomes, self.thread_state, self.is_stopped = collections.Counter(), threading.local(), False
        self.targets = [f"127.0.0.1:{self.target.port}", f"127.0.0.1:{next(PORTS)}"]
        for server in webhooks:
            self.api("POST", "webhooks", {"url": f"http://127.0.0.1:{server.port}/"})
        # Real sites do not share the gateways' CPU.
        self.enroll(f"{name}-site", niceness=8)

    def send(self, method, path, body=None):
        """Sends a request on a keep-alive connection until the API quotas admit it. Returns the response's body."""
        connections = vars(self.thread_state)
        while not self.is_stopped:
            host = random.choice(self.fleet.hosts)
            if host not in connections:
                connections[host] = http.client.HTTPSConnection(host, API_PORT, timeout=120, context=TLS)
            try:
                headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
                connections[host].request(method, f"/v1/{path}", body and json.dumps(body).encode(), headers)
                response = connections[host].getresponse()
                answer = json.loads(response.read() or "{}")
            except (OSError, http.client.HTTPException):
                self.outcomes["reconnects"] += 1
                connections.pop(host).close()
                time.sleep(1)
                continue

            if response.status < 300:
                self.outcomes["reads" if method == "GET" else "changes"] += 1
                return answer
            # The gateway delays these refusals itself.
            is_throttled = response.status == 429 or "quota `api_" in answer.get("detail", "")
            self.outcomes["throttled" if is_throttled else answer.get("reason")] += 1
            time.sleep(float(response.getheader("Retry-After", 0)))
            require(is_throttled, f"{self.name}: {method} {path}: {answer}")
        raise Failure("stopped")

    def apply(self, **document):
        """Without an owner, a document deletes nothing. An interrupted run is completed by the next."""
        request = {"document": json.dumps(document)}
        answer = poll(f"{self.name}'s setup", lambda: self.send("POST", "apply", request), 600, 2)
        require(not answer.get("errors"), f"{self.name}: {answer.get('errors')}")

    def fill(self, arguments):
        """Returns how many groups, resources and callers it has created."""
        quotas = {quota["name"]: int(quota["limit"]) for quota in self.send("GET", f"customers/{self.name}")["quotas"]}
        limits = {"resources": arguments.resources} | quotas
        counts = {name: math.ceil(limits[name] * arguments.scale) for name in ["groups", "resources", "callers"]}

        groups = [self.group] + [f"{self.name}/idle-{n}" for n in range(1, counts["groups"])]
        self.apply(groups={group: {} for group in groups})
        self.callers = [f"caller-{n}" for n in range(counts["callers"])]
        self.apply(callers={f"{self.name}/{name}": {"allow": [f"{self.group}/*"]} for name in self.callers})

        # The group that has the agent is filled first.
        resources = [(f"r{n}", {"target": self.targets[n % 2], "callers": "token"}) for n in range(counts["resources"])]
        self.live_resources = [name for name, _ in resources[:MAX_RESOURCES_PER_GROUP]]
        for group, start in zip(groups, range(0, len(resources), MAX_RESOURCES_PER_GROUP)):
            self.apply(groups={group: {"resources": dict(resources[start:start + MAX_RESOURCES_PER_GROUP])}})
        return counts

    def start_load(self):
        def repeat(action, pause):
            while not self.is_stopped:
                # `outcomes` has the failures.
                with contextlib.suppress(Failure):
                    action()
                time.sleep(pause)

        for action, pause in [(self.read, 0)] * READERS + [(self.browse, 3), (self.edit, 3), (self.churn, 3)]:
            start_thread(repeat, action, pause)
        start_thread(repeat, self.flap, 0)

    def read(self):
        """The cheapest request, so that a small machine can reach the rate limit."""
        self.send("GET", "whoami")

    def browse(self):
        self.send("GET", random.choice(["groups", "callers", "resources"]) + "?page_size=20")

    def edit(self):
        change = {"target": random.choice(self.targets), "description": clock()}
        self.send("PATCH", f"{self.group_path}/resources/{random.choice(self.live_resources)}", change)

    def churn(self):
        """A lease counts as a caller, so it takes the slot of a caller that is then created again."""
        name = random.choice(self.callers)
        try:
            self.send("DELETE", f"callers/{name}")
            request = {"resource": f"{self.group}/r0", "ttl": "60s", "dedicated_port": True}
            self.send("DELETE", f"leases/{self.send('POST', 'leases', request)['caller']['id']}")
        finally:
            self.send("POST", "callers", {"name": name, "allow": [f"{self.group}/*"]})

    def flap(self):
        """All neighbors' targets change at the same time, which gives the largest backlog of events."""
        for switch in self.target.stop, self.target.start:
            switch()
            time.sleep(FLAP_SECONDS)


def run(directory, arguments):
    """Returns the failures."""
    with contextlib.closing(Fleet(directory)) as fleet:
        print(clock(), f"neighbors: the store is {fleet.measure_store_rtt_ms():.1f} ms away")
        customer = QuietCustomer(fleet)
        quiet = customer.measure(arguments.samples)

        webhooks = [Server(frozen), Server(web(500))]
        neighbors = [Neighbor(fleet, f"neighbor-{n}", webhooks) for n in range(arguments.customers)]
        with ThreadPoolExecutor(len(neighbors)) as pool:
            counts = list(pool.map(lambda neighbor: neighbor.fill(arguments), neighbors))
        print(clock(), f"neighbors: each of {len(neighbors)} has {format_counts(counts[0])}")

        started, events_before = time.monotonic(), int(fleet.store.query("select count(*) from events"))
        for neighbor in neighbors:
            neighbor.outcomes.clear()
            neighbor.start_load()
        # This uses up the bursts of the API quotas, and lets the first failures be reported.
        time.sleep(0 if arguments.quick else FLAP_SECONDS)
        loaded = customer.measure(arguments.samples)

        for neighbor in neighbors:
            neighbor.is_stopped = True
        outcomes = sum((neighbor.outcomes for neighbor in neighbors), collections.Counter())
        outcomes["events recorded"] = int(fleet.store.query("select count(*) from events")) - events_before
        print(clock(), f"neighbors: the load of {time.monotonic() - started:.0f} s: {format_counts(outcomes)}")
        if not arguments.quick and not all(neighbor.outcomes["throttled"] for neighbor in neighbors):
            print(clock(), "neighbors: warning: the machine or the build is too slow for all to reach their API quotas")
    return compare(quiet, loaded, arguments.quick)


def format_counts(counts):
    return ", ".join(f"{count} {name}" for name, count in counts.items())


def compare(quiet, loaded, is_quick):
    failures, rows = [], [f"{'seconds':26}{'quiet':>8}{'loaded':>8}{'limit':>8}  loaded samples"]
    for operation in OPERATIONS:
        before, after = (statistics.median(times[operation] or [math.inf]) for times in (quiet, loaded))
        limit = max(3 * before, before + 2)
        samples = " ".join(f"{seconds:.2f}" for seconds in loaded[operation])
        rows.append(f"{operation:26}{before:8.2f}{after:8.2f}{limit:8.2f}  {samples}")

        if math.inf in [before, after, *quiet[operation], *loaded[operation]]:
            failures.append(f"could not always {operation}")
        elif after > limit and not is_quick:
            failures.append(f"took {after:.2f} s to {operation}, and the limit is {limit:.2f} s")
    print("\n".join(rows))
    return failures
