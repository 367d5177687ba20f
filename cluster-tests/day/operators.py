"""What operators do, in rounds. Each round has every action, in an order that the seed determines."""
import itertools
import json
import random
import secrets
import signal
import time
from collections import Counter

import targets
from callers import Caller, get, send
from estate import CERTIFICATE_SECONDS, CustomerSite, Plan
from system import PORTS, WARREN, require, run, start_thread

# A person or a deployment takes at least this long to act on a command's result.
REACTION_SECONDS = 2


class Operators:
    """One operator works through the actions, while another rotates the CA."""

    def __init__(self, estate, databases, processes, pools, sidecar, seed):
        self.estate, self.databases, self.processes, self.sidecar = estate, databases, processes, sidecar
        self.random, self.serials = random.Random(seed), itertools.count(1)
        self.done, self.errors, self.history = Counter(), [], open("operators.txt", "w", buffering=1)
        self.tcp_target, self.web_target = targets.Server(targets.commands), targets.Server(targets.web())

        # Taking turns bounds the life of each session, so that no more old processes linger than Warren allows.
        self.pools = self.take_turns(pools)
        self.restarted_sites = self.take_turns(site for site in estate.customer_sites if not site.plan.is_steady)
        self.replaced_callers = []

        self.actions = [self.edit_resource, self.update_busy_resources, self.apply_file, self.onboard_customer,
                        self.read_status, self.restart_gateway, *[self.restart_site] * 3, self.rotate_passwords,
                        self.replace_caller_tokens, self.redeploy_pools, self.rotate_sidecar_token,
                        self.rotate_api_token, self.rotate_registration_tokens]
        self.names = {action.__name__ for action in [*self.actions, self.rotate_ca, self.rotate_operator_key]}

    def take_turns(self, items):
        items = list(items)
        return itertools.cycle(self.random.sample(items, len(items)))

    def work(self, requests, seconds, rounds):
        self.token_callers = self.take_turns(one.caller for one in requests if one.caller.access == "token")
        started, length = time.monotonic(), seconds / rounds
        for number in range(rounds):
            actions = self.random.sample(self.actions, len(self.actions))
            if number == 0:
                # It restarts both gateways, and the first must then run undisturbed.
                actions.insert(self.random.randrange(len(actions) // 2), self.rotate_operator_key)
            ca_slot = self.random.randrange(len(actions) // 2)

            for slot, action in enumerate(actions):
                time.sleep(max(0, started + (number + slot / len(actions)) * length - time.monotonic()))
                if slot == ca_slot:
                    ca_rotation = start_thread(self.perform, self.rotate_ca)
                self.perform(action)
            ca_rotation.join()

    def perform(self, action):
        self.note(action.__name__)
        try:
            action()
            self.done[action.__name__] += 1
        except Exception as error:
            self.errors.append((time.time(), f"{action.__name__}: {error!r}"))

    def note(self, text):
        print(time.strftime("%T"), text, file=self.history)

    def use_once(self, resource, kind, port, request):
        """Creates a caller, sends a request, and deletes the caller."""
        caller = Caller(self.estate, resource, kind, port, "token")
        time.sleep(REACTION_SECONDS)
        caller.call(request)
        self.estate.cli("callers", "delete", caller.grant["caller"]["id"])
        require(not caller.errors, f"{resource}: {caller.errors}")

    def edit_resource(self):
        site, name, port = self.random.choice(self.estate.customer_sites), f"trial-{next(self.serials)}", next(PORTS)
        site.cli("resources", "create", name, f"--target=127.0.0.1:{self.web_target.port}", f"--listen={port}",
                 "--http=on", "--callers=token")
        site.cli("resources", "update", name, "--health-check=path=/200/0", "--label=team=web")
        self.use_once(f"{site.group}/{name}", "http", port, get(200))
        site.cli("resources", "delete", name)

    def update_busy_resources(self):
        policy = self.random.choice(["p2c", "round_robin", "least_sessions"])
        for site in self.estate.customer_sites:
            name = self.random.choice(["postgres", "mysql"]) if site in self.databases.accounts else "console"
            site.cli("resources", "update", name, f"--policy={policy}")
            self.estate.cli("agents", "weight", self.random.choice(site.agents).id, self.random.randint(50, 150))

    def apply_file(self):
        """The file declares new objects each time, so the previous ones are deleted."""
        site, name = self.random.choice(self.estate.customer_sites), f"declared-{next(self.serials)}"
        groups = {one.group: {} for one in self.estate.customer_sites}
        groups[site.group] = {"resources": {name: {"target": f"127.0.0.1:{self.tcp_target.port}", "callers": "token"}}}
        path = self.estate.directory / "setup.yaml"
        path.write_text(json.dumps({"owner": "platform", "groups": groups,
                                    "callers": {name: {"allow": [f"{site.group}/{name}"]}}}))

        self.estate.cli("apply", f"--file={path}")
        self.estate.cli("apply", f"--file={path}", "--dry-run", "--exit-code")

    def onboard_customer(self):
        """A prospect enrolls an agent, tries it, and leaves."""
        name = f"prospect-{next(self.serials)}"
        site = CustomerSite(self.estate, Plan(f"{name}/{name}", 1, "requests"))
        self.estate.work["prospects"] += 1
        site.cli("resources", "create", "demo", f"--target=127.0.0.1:{self.tcp_target.port}", "--callers=token")
        self.use_once(f"{site.group}/demo", "tcp", None, send("PING"))

        site.cli("resources", "delete", "demo")
        agent, = site.agents
        agent.stop(signal.SIGTERM)
        require(agent.child.returncode == 0, f"{agent.name} exited with code {agent.child.returncode}")
        self.estate.cli("groups", "delete", site.group, "--force")
        self.estate.cli("customers", "delete", name)

    def read_status(self):
        self.estate.cli("status")
        for noun in "customers", "groups", "agents", "gateways", "resources", "callers", "sessions", "events", "audit":
            self.estate.cli(noun, "list")
        for site in self.estate.customer_sites:
            status = self.estate.cli("groups", "status", site.group)
            require(status["quorum"] and len(status["members"]) == len(site.agents), f"{site.group}: {status}")

    def hot_restart(self, role, node):
        self.note(f"  hot restart of {node.name}")
        self.estate.work["restarts"] += 1
        with self.processes.replacing(node):
            run(WARREN, role, "upgrade", f"--data-dir={node.data}", timeout=120)

    def restart_gateway(self):
        self.hot_restart("gateway", self.estate.gateways[1])

    def restart_site(self):
        for agent in next(self.restarted_sites).agents:
            self.hot_restart("agent", agent)
            time.sleep(REACTION_SECONDS)

    def rotate_passwords(self):
        password = secrets.token_hex()
        for site in self.databases.accounts:
            self.databases.seal_password(site, password)
        # Callers log in meanwhile, with the previous password.
        time.sleep(3 * REACTION_SECONDS)
        for site in self.databases.accounts:
            self.databases.change_password(site, password)

    def replace_caller_tokens(self):
        """`callers rotate` would end the open sessions, so each application gets a second caller first."""
        # The longest request takes 80 seconds.
        while self.replaced_callers and self.replaced_callers[0][0] < time.monotonic() - 90:
            self.estate.cli("callers", "delete", self.replaced_callers.pop(0)[1])

        grants = {}
        for caller in itertools.islice(self.token_callers, 5):
            caller.name = f"{caller.resource.split('/')[-1]}-{next(self.serials)}"
            grants[caller] = caller.create_token()
        time.sleep(REACTION_SECONDS)

        for caller, grant in grants.items():
            self.replaced_callers.append((time.monotonic(), caller.grant["caller"]["id"]))
            caller.grant = grant

    def redeploy_pools(self):
        for pool in itertools.islice(self.pools, 4):
            pool.redeploy()

    def rotate_sidecar_token(self):
        with open(self.sidecar.token_file, "w") as file:
            file.write(self.estate.cli("callers", "rotate", self.sidecar.caller_id)["token"])

    def rotate_api_token(self):
        """The leases use this token too."""
        self.estate.environment["WARREN_TOKEN"] = self.estate.cli("users", "renew", "backend", "--overlap=1m")["token"]

    def rotate_registration_tokens(self):
        self.random.choice(self.estate.customer_sites).cli("tokens", "rotate")

    def rotate_operator_key(self):
        key = self.estate.directory / "operator-2.key"
        key.touch(0o600)
        key.write_text(run("openssl", "rand", "-base64", "32"))
        self.estate.maintain(f"--add-operator-key={key}")

        self.estate.configure_gateways(operator_key_file=str(key))
        for gateway in self.estate.gateways:
            self.hot_restart("gateway", gateway)
        self.estate.maintain("--drop-other-operator-keys")

    def rotate_ca(self):
        self.estate.maintain("--rotate-ca=begin")
        time.sleep(REACTION_SECONDS)
        self.estate.distribute_ca()

        # The guide says that this takes about one certificate lifetime.
        time.sleep(CERTIFICATE_SECONDS)
        self.note(self.estate.maintain("--rotate-ca=status"))
        self.estate.maintain("--rotate-ca=finish")
        self.note("  CA rotation finished")
