"""Workloads that work. None may page, raise a ticket that it does not allow, or lower its group's availability."""
import signal
import time

import targets
from callers import (Endpoint, aborted_upload, busy_connection, fails, get, listen, port_probe, postgres_client, query,
                     send, websocket)
from case import (HTTP, POSTGRES, RESOURCE_ERRORS, RESOURCE_WARNING, SITE_AT_RISK, SITE_DEGRADED, SITE_NEEDS_ATTENTION,
                  TCP, Case, Service)
from system import WARREN, minutes, require, run, start_thread

CASES = []


def workload(name=None, **options):
    """Adds a script twice: with one long-lived caller token, and with a lease per request."""
    def add(script):
        base = name or script.__name__.replace("_", "-")
        CASES.append(Case(base, script, is_outage=False, **options))
        CASES.append(Case(f"{base}-leased", script, is_outage=False, access="lease", **options))
    return add


def steady(name, service, *requests, every=3, flags=(), **options):
    """Adds a workload that sends the requests in turn."""
    @workload(name, **options)
    def script(case):
        case.publish(service, *flags)
        case.caller.repeat(*requests or [service.request], every=every)


def site_event(agents=1, has_uplink=False, **options):
    """Adds something that happens to a whole site while it serves traffic."""
    def add(event):
        def script(case):
            case.serve(TCP)
            event(case)
        CASES.append(Case(event.__name__.replace("_", "-"), script, is_outage=False, access="open",
                          own_site={"agents": agents, "has_uplink": has_uplink}, **options))
    return add


# The application's own errors. SOAP 1.1 reports "no such customer" as 500.
steady("soap-faults", HTTP, get(500), get(200), get(200), quick=True)
steady("one-broken-url", HTTP, get(200), get(500), get(200), every=10)
steady("one-bad-upstream", HTTP, get(502), get(200), get(200), get(504), get(200), get(200))
steady("not-found", HTTP, get(404))
steady("rate-limited", HTTP, get(429), get(429), get(429), get(200))
steady("missing-database", POSTGRES, query(), query(PGDATABASE="gone", says="does not exist"), every=4)

# Slow answers and impatient callers. The durations are real at any speed, because Warren's timers are.
# From outside, a poll that never has news looks like a frozen server, and may get the same ticket.
steady("quiet-long-poll", HTTP, get(200, delay=60, give_up=25), every=25, allows=[RESOURCE_ERRORS])
steady("short-long-poll", HTTP, get(200, delay=60, give_up=2), every=2, allows=[RESOURCE_ERRORS])
steady("cancelled-requests", HTTP, get(200, delay=5, give_up=1), get(200), get(200), get(200))
steady("aborted-uploads", HTTP, aborted_upload, allows=[RESOURCE_ERRORS])
steady("blocking-pop", TCP, send("BLPOP 65", wait=75), every=20)
steady("abandoned-pop", TCP, send("BLPOP 600", answer=None, wait=5), every=5, allows=[RESOURCE_ERRORS], quick=True)
steady("report-over-tcp", TCP, send("REPORT 70", wait=80), every=15)
steady("report-over-http", HTTP, get(200, delay=70), every=15)
steady("long-query", POSTGRES, query("select pg_sleep(70)"), every=30)

# Clients that are not the application.
steady("port-probes", TCP, port_probe)
steady("pg-isready", POSTGRES, postgres_client("pg_isready", says="accepting connections"), every=4)
steady("scanner-at-http", HTTP, get(200), send("\x16\x03 junk", b"HTTP/1.1 400"), port_probe)
steady("scanner-at-tcp", TCP, send("PING"), send("CRASH", answer=b""), port_probe)
steady("wrong-token", HTTP, get(200), get(401, token="wrong"), get(401, token="wrong"))
steady("wrong-password", POSTGRES, query(), query(PGPASSWORD="wrong", says="FATAL"), every=4)

# Protocols that are not one request and one answer.
LOG_LINE = "<14>backup finished"
steady("syslog", Service("tcp", targets.commands, send(LOG_LINE, answer=None, wait=1)))
steady("syslog-idle-timeout", Service("tcp", targets.with_idle_timeout, send(LOG_LINE, answer=b"", wait=20)))
steady("idle-connections", TCP._replace(handler=targets.with_idle_timeout), listen(b""))
steady("half-close", TCP, send("REPORT 5", half_close=True))
steady("reset-after-answer", TCP, send("QUIT"))
steady("ssh-greeting", Service("tcp", targets.greets(b"SSH-2.0-OpenSSH_9.2\r\n"), listen(b"SSH-2.0")))
steady("smtp-greeting", Service("tcp", targets.greets(b"220 mail ESMTP\r\n"), listen(b"220")))
steady("websocket", HTTP, websocket, every=5)


@workload()
def job_retries_bad_record(case):
    case.publish(HTTP)
    case.caller.repeat(get(200), every=minutes(2))
    for attempt in range(8):
        case.caller.call(get(500))
        time.sleep(minutes(2**attempt / 60))


@workload(quick=True)
def one_failed_session(case):
    case.publish(TCP)
    case.caller.call(send("CRASH", answer=b""))


@workload(own_site={}, interrupts=True)
def burst_of_503_then_silence(case):
    case.publish(HTTP)
    # While the other cases start, requests are slow, and the burst would last longer than it should.
    time.sleep(minutes(3))
    case.caller.repeat(get(503), every=0.5)
    time.sleep(6)
    case.caller.is_stopped = True


@workload()
def junk_beside_busy_connection(case):
    def stay_connected():
        while True:
            case.caller.call(busy_connection)
            time.sleep(1)

    case.publish(TCP)
    start_thread(stay_connected)
    case.caller.repeat(send("CRASH", answer=b""))


@workload()
def at_max_sessions(case):
    case.publish(TCP, "--max-sessions=1")
    turned_away = fails(send("PING", wait=1))
    case.caller.repeat(send("REPORT 12", wait=20), *[turned_away] * 4, port_probe, port_probe, port_probe)


@workload(own_site={}, interrupts=True)
def database_restart(case):
    case.serve(POSTGRES, target=targets.Postgres(case.deployment.directory / case.name))
    case.target.stop()
    time.sleep(minutes(1))
    case.target.start()
    require(not all(case.caller.results), "no query failed")


@workload(allows=[RESOURCE_WARNING])
def secret_not_set_yet(case):
    case.publish(POSTGRES, works=False)
    case.caller.repeat(fails(POSTGRES.request), every=4)


@workload(allows=[RESOURCE_WARNING])
def target_not_started_yet(case):
    target = targets.Server(targets.web())
    target.stop()
    case.publish(HTTP, target=target, works=False)
    case.caller.repeat(fails(HTTP.request))


@workload(own_site={}, allows=[RESOURCE_WARNING, SITE_AT_RISK, SITE_DEGRADED, SITE_NEEDS_ATTENTION], interrupts=True)
def setup_abandoned(case):
    case.publish(POSTGRES, works=False)
    case.caller.repeat(fails(POSTGRES.request), every=10)
    time.sleep(minutes(1))
    case.site.kill(1)


@workload()
def opted_out(case):
    case.serve(TCP, "--label=alerts=none")
    case.target.switch(targets.resets)
    case.caller.change_to(fails(TCP.request))


@workload()
def unused_token_expires(case):
    case.serve(HTTP, every=10)
    case.deployment.cli("callers", "create", f"{case.name}-spare", f"--allow={case.caller.resource}", "--expires=2d")
    case.deployment.backdate("callers", "created_s", f"name = '{case.name}-spare'")


@site_event(agents=2)
def rolling_restart(case):
    for agent in case.site.agents:
        agent.stop(signal.SIGTERM)
        agent.start()
        time.sleep(minutes(0.5))


@site_event(has_uplink=True)
def tunnels_cut_once(case):
    for relay in case.site.uplink:
        relay.disconnect()


@site_event(agents=2)
def peer_link_down(case):
    port = case.site.agents[0].peer_port
    run("nft", f"add table ip peers {{ chain in {{ type filter hook input priority 0; tcp dport {port} drop; }}; }}")


@site_event(customer="initech", allows=[RESOURCE_ERRORS])
def at_session_quota(case):
    case.caller.change_to(fails(TCP.request))
    case.deployment.cli("customers", "update", "initech", "--quota=sessions=1")
    # The quota applies to each gateway.
    for host in case.deployment.hosts * 2:
        start_thread(fails(busy_connection), Endpoint(host, case.caller.port, token=None, uses_tls=False))
        time.sleep(1)
    case.caller.results.clear()


@site_event()
def paused(case):
    run(WARREN, "agent", "pause", "--data-dir", case.site.agents[0].data)
    case.caller.change_to(fails(TCP.request))


@site_event()
def locked(case):
    case.deployment.cli("lock", "group", case.site.group)
    case.caller.change_to(fails(TCP.request))


@site_event()
def drained(case):
    case.deployment.cli("agents", "drain", case.site.agents[0].id, "--force")
    case.caller.change_to(fails(TCP.request))
