"""Outages. Each script breaks something that works, expects its alert, and repairs it. The alert must then resolve."""
import signal
import threading
import time

import targets
from callers import listen, send
from case import (GATEWAY_CRITICAL, GATEWAY_NOT_SCRAPED, GATEWAY_WARNING, HTTP, LOG_ENTRIES_DROPPED, NO_GATEWAY,
                  NOTIFICATIONS_FAILING, POSTGRES, RESOURCE_DOWN, RESOURCE_ERRORS, RESOURCE_WARNING, SITE_AT_RISK,
                  SITE_DEGRADED, SITE_DOWN, SITE_NEEDS_ATTENTION, STORE_UNAVAILABLE, TCP, TOKEN_EXPIRING, Case, Service)
from monitoring import Prometheus
from system import PORTS, fill_disk, free_disk, minutes, mount_disk, require, start_thread

CASES = []
SMTP = Service("tcp", targets.greets(b"220 mail ESMTP\r\n"), listen(b"220"))


def outage(name=None, **options):
    def add(script):
        CASES.append(Case(name or script.__name__.replace("_", "-"), script, is_outage=True, **options))
    return add


def bad_target(name, service, handler, alert, says="", flags=(), every=2, **options):
    """Adds an outage in which the target keeps accepting connections, but serves them with `handler`."""
    @outage(name, **options)
    def script(case):
        case.serve(service, *flags, every=every)
        case.target.switch(handler)
        case.expect_through_restart(alert, says, callers_fail=True)
        case.target.switch(service.handler)


def service_outage(settings=lambda _: {}, **options):
    """Adds an outage that affects every site. `settings` returns extra gateway settings."""
    return outage(own_deployment=settings, own_site={}, **options)


# One resource.

bad_target("target-resets", TCP, targets.resets, RESOURCE_DOWN, says="reset", quick=True)
bad_target("target-resets-leased", TCP, targets.resets, RESOURCE_DOWN, says="reset", access="lease")
bad_target("target-resets-rare-calls", TCP, targets.resets, RESOURCE_DOWN, says="reset", every=12)
bad_target("target-closes", TCP, targets.closes, RESOURCE_DOWN, access="open")
bad_target("greeting-refuses", SMTP, targets.greets(b"421 too busy\r\n", then=lambda _: None), RESOURCE_DOWN)
bad_target("http-502", HTTP, targets.web(502), RESOURCE_DOWN, says="502")
bad_target("http-503-leased", HTTP, targets.web(503), RESOURCE_DOWN, says="503", access="lease")
bad_target("http-resets", HTTP, targets.resets, RESOURCE_DOWN)
bad_target("http-check-fails", HTTP, targets.web(500), RESOURCE_DOWN, "500", flags=["--health-check=3s,path=/200/0"])
bad_target("frozen-with-check", TCP, targets.frozen, RESOURCE_DOWN, flags=[r"--health-check=3s,send=PING\n,expect=+OK"])
bad_target("frozen-without-check", TCP, targets.frozen, RESOURCE_ERRORS)
bad_target("http-500", HTTP, targets.web(500), RESOURCE_ERRORS)
bad_target("api-key-changed", HTTP._replace(flags=["--http=bearer=secret:{name}"]), targets.web(401), RESOURCE_DOWN,
           says="login")
bad_target("http-403", HTTP, targets.web(403), RESOURCE_ERRORS, says="403")


@outage(access="open", quick=True)
def target_stopped(case):
    # The resource's labels reach the alert, but cannot override its customer's plan.
    case.serve(TCP, "--label=team=dba", "--label=plan=platinum")
    case.target.stop()
    case.expect_through_restart(RESOURCE_DOWN, says=f"127.0.0.1:{case.target.port}", team="dba")
    case.target.start()


@outage()
def target_stopped_without_check(case):
    case.serve(TCP, "--health-check=off")
    case.target.stop()
    case.expect_through_restart(RESOURCE_DOWN, says="refused")
    case.target.start()


@outage()
def idle_target_stopped(case):
    case.serve(TCP, every=1)
    case.caller.is_stopped = True
    case.target.stop()
    for _ in range(3):
        case.caller.call(TCP.request)
    case.expect_through_restart(RESOURCE_DOWN, says="refused")
    case.target.start()


@outage()
def crash_loop(case):
    def crash_repeatedly():
        while not is_repaired.is_set():
            case.target.stop()
            is_repaired.wait(minutes(1.5))
            case.target.start()
            is_repaired.wait(minutes(0.5))

    case.serve(TCP, "--health-check=3s")
    is_repaired = threading.Event()
    start_thread(crash_repeatedly)
    case.expect_through_restart(RESOURCE_DOWN._replace(minutes=5))
    is_repaired.set()


@outage()
def database_password_changed(case):
    case.serve(POSTGRES, target=targets.Postgres(case.deployment.directory / case.name), every=4)
    case.target.query("alter role app password 'second-password'")
    case.expect_through_restart(RESOURCE_DOWN, says="password")
    case.site.set_secret(case.resource, "second-password", case.target)


@outage(quick=True)
def callers_give_up(case):
    case.serve(TCP)
    case.target.switch(targets.resets)
    case.expect(RESOURCE_DOWN)

    # Silence is no evidence of recovery.
    case.caller.is_stopped = True
    case.expect_restart_changes_nothing()
    case.target.switch(TCP.handler)
    case.site.cli("resources", "test", case.resource)


@outage()
def failed_test_is_no_recovery(case):
    case.serve(HTTP)
    case.target.switch(targets.web(503))
    case.expect(RESOURCE_DOWN, says="503")

    case.caller.is_stopped = True
    time.sleep(minutes(1))
    require(not case.site.passes_test(case.resource), "the test of the broken resource passed")
    case.site.cli("resources", "update", case.resource, "--compression=zstd")
    case.expect_restart_changes_nothing()

    case.target.switch(HTTP.handler)
    require(case.site.passes_test(case.resource), "the test of the repaired resource failed")


@outage()
def broken_then_locked(case):
    case.serve(TCP)
    case.target.switch(targets.resets)
    case.expect_through_restart(RESOURCE_DOWN)
    case.caller.is_stopped = True
    case.deployment.cli("lock", "resource", case.caller.resource)


@outage()
def broken_then_deleted(case):
    case.serve(TCP)
    case.target.stop()
    case.expect_through_restart(RESOURCE_DOWN)
    case.caller.is_stopped = True
    case.site.cli("resources", "delete", case.resource)


@outage()
def most_sessions_fail(case):
    case.serve(TCP, every=1)
    case.caller.change_to(send("CRASH"), send("CRASH"), send("CRASH"), send("PING"))
    case.expect_through_restart(RESOURCE_WARNING, callers_fail=True)
    case.caller.change_to(send("PING"))


@outage()
def one_of_two_targets_down(case):
    fallback = targets.Server(TCP.handler)
    case.serve(TCP, f"--target=127.0.0.1:{fallback.port}")
    case.target.stop()
    case.expect_through_restart(RESOURCE_WARNING, says=case.target.port)
    case.target.start()


# Tokens.

@outage()
def caller_token_expired(case):
    case.serve(HTTP)
    case.caller.grant = case.deployment.cli("callers", "rotate", case.name, "--expires=5s")
    case.expect_through_restart(RESOURCE_ERRORS, callers_fail=True)
    case.caller.grant = case.deployment.cli("callers", "rotate", case.name, "--expires=1h")


@outage()
def caller_deleted(case):
    case.serve(POSTGRES, every=4)
    case.deployment.cli("callers", "delete", case.name)
    case.expect_through_restart(RESOURCE_ERRORS, callers_fail=True)
    case.caller.grant = case.caller.create_token()


@outage()
def caller_token_expiring(case):
    case.serve(HTTP)
    case.caller.grant = case.deployment.cli("callers", "rotate", case.name, "--expires=2d")
    case.deployment.backdate("callers", "created_s", f"name = '{case.name}'")
    case.expect_through_restart(TOKEN_EXPIRING, kind="caller", name=case.name)
    case.caller.grant = case.deployment.cli("callers", "rotate", case.name, "--expires=90d")


@outage()
def user_token_expiring(case):
    case.serve(TCP)
    token = case.deployment.cli("users", "create", case.name, "--expires=2d")["token"]
    case.deployment.backdate("users", "token_created_s", f"name = '{case.name}'")
    case.caller.change_to(lambda to: bool(case.deployment.api(to.host, "GET", "/v1/customers", token=token)))
    case.expect_through_restart(TOKEN_EXPIRING, kind="user", name=case.name)
    token = case.deployment.cli("users", "renew", case.name, "--expires=90d")["token"]


@outage(own_site={"token_flags": ["--ephemeral", "--expires=2d"]})
def registration_token_expiring(case):
    case.serve(TCP)
    token_id = case.site.token["info"]["id"]
    case.deployment.backdate("tokens", "created_s", f"id = '{token_id}'")
    case.expect_through_restart(TOKEN_EXPIRING, kind="registration", name=token_id)
    case.site.cli("tokens", "rotate")


# One site.

def killed_agents(name, killed, of, alert, **options):
    @outage(name, own_site={"agents": of}, **options)
    def script(case):
        case.serve(TCP)
        case.site.kill(killed)
        case.expect_through_restart(alert)
        case.site.start_killed_agents()


killed_agents("only-agent-killed", 1, 1, SITE_DOWN, quick=True)
killed_agents("both-agents-killed", 2, 2, SITE_DOWN, access="open")
killed_agents("one-of-two-killed", 1, 2, SITE_AT_RISK)
killed_agents("two-of-three-killed", 2, 3, SITE_DEGRADED)


def lost_uplink(name, agents, alert):
    @outage(name, own_site={"agents": agents, "has_uplink": True})
    def script(case):
        case.serve(TCP)
        for relay in case.site.uplink:
            relay.stop()
        case.expect_through_restart(alert)
        for relay in case.site.uplink:
            relay.start()


lost_uplink("site-offline", 1, SITE_DOWN)
lost_uplink("one-of-two-offline", 2, SITE_AT_RISK)


@outage(own_site={})
def agent_frozen(case):
    case.serve(TCP)
    case.site.agents[0].child.send_signal(signal.SIGSTOP)
    case.expect_through_restart(SITE_DOWN)
    case.site.agents[0].child.send_signal(signal.SIGCONT)


@outage(own_site={"agents": 3})
def one_of_three_killed(case):
    """The dashboards show this group. A short drain gives the site's dashboard a condition to show."""
    case.deployment.agents_prometheus = Prometheus(case.deployment.directory / "agents-prometheus", case.site.agents)
    case.serve(TCP)
    case.deployment.cli("agents", "drain", case.site.agents[0].id)
    time.sleep(minutes(0.5))
    case.deployment.cli("agents", "enable", case.site.agents[0].id)

    case.site.kill(1)
    case.expect_through_restart(SITE_AT_RISK)
    case.site.start_killed_agents()


@outage(own_site={})
def agent_disk_full(case):
    case.serve(TCP)
    fill_disk(case.site.agents[0].data)
    case.expect_through_restart(SITE_NEEDS_ATTENTION)
    free_disk(case.site.agents[0].data)


@outage(own_site={})
def resource_down_then_site_down(case):
    case.serve(TCP)
    case.target.stop()
    case.expect(RESOURCE_DOWN)

    case.site.kill(1)
    case.expect_through_restart(SITE_DOWN)
    case.target.start()
    case.site.start_killed_agents()


@outage(own_site={"agents": 3})
def redundancy_lost_then_quorum(case):
    case.serve(TCP)
    case.site.kill(1)
    case.expect(SITE_AT_RISK)

    case.site.kill(1)
    case.expect_through_restart(SITE_DEGRADED)
    case.site.start_killed_agents()


# The service. The slowest cases come first, because only a few deployments run at a time.

@service_outage(lambda deployment: {"access_log": f"{mount_disk(deployment.directory / 'logs')}/access.log"})
def access_log_disk_full(case):
    case.serve(TCP, every=0.5)
    fill_disk(case.deployment.directory / "logs")
    case.expect_through_restart(LOG_ENTRIES_DROPPED)
    free_disk(case.deployment.directory / "logs")


RECEIVER_PORT = next(PORTS)


@service_outage(lambda _: {"notify": [{"name": "ops", "webhook": {"url": f"http://127.0.0.1:{RECEIVER_PORT}"}}]})
def receiver_down(case):
    receiver = targets.Server(targets.web(), RECEIVER_PORT)
    case.serve(TCP)
    case.deployment.cli("notifications", "test", "ops")

    # The target's outage gives the gateways something to send.
    receiver.stop()
    case.target.stop()
    case.expect(RESOURCE_DOWN)
    case.expect_through_restart(NOTIFICATIONS_FAILING, callers_fail=True)
    receiver.start()
    case.target.start()


@service_outage()
def gateways_die(case):
    """An earlier page must outlast this, although nothing reports its resource meanwhile."""
    first, second = case.deployment.gateways
    case.serve(TCP)
    case.target.stop()
    case.expect(RESOURCE_DOWN)

    second.stop()
    case.expect(GATEWAY_WARNING, callers_fail=True, condition="peer_gateway_offline")
    first.stop()
    case.expect(NO_GATEWAY)

    # Service discovery drops a pod that is gone.
    case.deployment.prometheus.scrape([])
    time.sleep(minutes(3))
    case.expect_still_firing()
    case.deployment.prometheus.scrape([first, second])
    first.start()
    second.start()
    case.target.start()


@service_outage(access="lease")
def store_down(case):
    """An earlier page must outlast this, although its evidence is in the store."""
    case.serve(TCP)
    case.target.switch(targets.resets)
    case.expect(RESOURCE_DOWN)

    case.deployment.store.stop()
    case.expect_through_restart(STORE_UNAVAILABLE)
    case.deployment.store.start()
    case.target.switch(TCP.handler)


@service_outage(access="lease")
def store_down_then_site_down(case):
    case.serve(HTTP)
    case.deployment.store.stop()
    case.expect(STORE_UNAVAILABLE)

    case.site.kill(1)
    case.expect_through_restart(SITE_DOWN)
    case.deployment.store.start()
    case.site.start_killed_agents()


@service_outage(access="lease")
def store_read_only(case):
    store = case.deployment.store
    case.serve(HTTP)
    store.stop()
    (store.directory / "standby.signal").touch()
    store.start()
    case.expect_through_restart(STORE_UNAVAILABLE)
    store.query("select pg_promote()")


@service_outage(access="lease")
def store_stalled(case):
    store = case.deployment.store
    case.serve(HTTP)
    store.query("alter system set synchronous_standby_names = 'gone'", "select pg_reload_conf()")
    case.expect_through_restart(STORE_UNAVAILABLE)
    store.query("alter system reset synchronous_standby_names", "select pg_reload_conf()")


# With the default quota, the customer would be refused before it has used up the gateway's ports.
@service_outage(lambda _: {"ingress": {"dedicated_ports": "30000-30009"}, "quotas": {"dedicated_ports": 100}},
                access="lease")
def lease_ports_exhausted(case):
    case.serve(TCP)
    # Twice as many as there are ports, because a port that was just released cannot be taken yet.
    leaked = [f"leak-{number}" for number in range(20)]
    for name in leaked:
        case.deployment.cli("callers", "create", name, "--allow", case.caller.resource, "--dedicated-port", check=False)
        time.sleep(0.5)

    case.expect_through_restart(GATEWAY_CRITICAL, condition="leases_failing")
    for name in leaked:
        case.deployment.cli("callers", "delete", name, check=False)


@service_outage()
def events_table_locked(case):
    store = case.deployment.store
    case.serve(TCP)
    start_thread(lambda: store.query("begin", "lock events in exclusive mode", "select pg_sleep(9999)", check=False))

    # The target's outage gives the gateways something to record.
    case.target.stop()
    case.expect(RESOURCE_DOWN)
    case.expect_through_restart(GATEWAY_CRITICAL, condition="events_delayed")
    store.query("select pg_terminate_backend(pid) from pg_stat_activity where wait_event = 'PgSleep'")
    case.target.start()


@service_outage(lambda deployment: {"caller_cert": deployment.issue_certificate(days=365)})
def certificate_expiring(case):
    case.serve(TCP)
    case.deployment.issue_certificate(days=1)
    case.expect_through_restart(GATEWAY_CRITICAL, callers_fail=False, condition="gateway_certificate_expiring")
    case.deployment.issue_certificate(days=365)


@service_outage()
def gateway_disk_full(case):
    case.serve(TCP)
    fill_disk(case.deployment.gateways[0].data)
    case.expect_through_restart(GATEWAY_WARNING, condition="gateway_disk_unwritable")
    free_disk(case.deployment.gateways[0].data)


@service_outage()
def gateway_not_scraped(case):
    case.serve(TCP)
    case.deployment.prometheus.scrape(case.deployment.gateways[:1])
    case.expect_through_restart(GATEWAY_NOT_SCRAPED)
    case.deployment.prometheus.scrape(case.deployment.gateways)
