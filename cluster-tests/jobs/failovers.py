"""How long a dead host's sessions keep their locks, and the events that must not be mistaken for a death."""
import math
import time
from functools import partial

from hosts import GATEWAYS, Deployment, cut, psql, repair, spawn
from system import WARREN, require, run

CUTOFF_SECONDS = 70
# The longest wait in seconds, and as a share of the baseline's. Only a confirmed death can end a wait for a gateway
# within the resume timeout, which is 30 seconds.
LIMITS = {"failovers/gateway-killed": (30, 0.45), "failovers/forwarding-gateway-killed": (30, 0.45),
          "failovers/gateway-silent": (30, 0.5), "failovers/forwarding-gateway-silent": (30, 0.5),
          "failovers/agent-silent": (60, math.inf)}


def time_failover(node, fault, _, is_forwarded=False):
    """Returns the seconds until another session can update a row that the failed node's session had locked."""
    site = Deployment(agents=2 if node == "agent-1" else 1, is_forwarded=is_forwarded)
    site.postgres.query("create table account as select 0 as balance")
    first = psql(site.dsn())
    first.query("begin; update account set balance = 1")
    site.require_route()
    # The agent's host delays its ACK of the answer. Until that arrives, the server retransmits instead of sending
    # keepalives, which is the slower case that docs/reference/databases.md describes.
    time.sleep(0.5)

    started = time.monotonic()
    if fault == "killed":
        site.nodes[node].kill()
    else:
        cut(node)
    while time.monotonic() < started + CUTOFF_SECONDS:
        if run("psql", "-XAtq", f"{site.dsn(site.entries[1])} connect_timeout=10", check=False,
               input="set lock_timeout = '5s'; update account set balance = 2 returning balance") == "2":
            return time.monotonic() - started
        time.sleep(0.1)
    return math.inf


def keeps_sessions(event, _):
    site = Deployment(agents=1)
    idle, in_transaction = psql(site.dsn()), psql(site.dsn())
    idle.query("select 1")
    in_transaction.query("begin")
    event()
    # A wrong verdict may take effect only after the event.
    time.sleep(15)
    idle.query("select 1")
    in_transaction.query("commit")


def break_link(seconds, host, *peers):
    cut(host, *peers)
    time.sleep(seconds)
    repair()


def hot_restarts():
    for role in "gateway", "agent":
        run(WARREN, role, "upgrade", f"--data-dir={role}-1/data")
        time.sleep(15)


def break_while_draining(_):
    site = Deployment(drain_seconds=120)
    session = psql(site.dsn())
    session.query("begin")
    site.require_route()
    site.nodes["agent-1"].terminate()
    time.sleep(3)
    break_link(12, "agent-1", *GATEWAYS)
    session.query("commit")


def partition():
    """The agent can reach only gateway-2, which cannot reach gateway-1 either. The store still gets its heartbeats."""
    cut("gateway-1", "gateway-2")
    time.sleep(15)
    break_link(20, "agent-1", "gateway-1")


def stalled_reader(_):
    site = Deployment(agents=1)
    query = "copy (select repeat('x', 999) from generate_series(1, 100000)) to stdout"
    reader = spawn("psql", "-XAtq", site.dsn(), f"--command={query}")
    time.sleep(120)
    is_blocked = site.postgres.query("select 1 from pg_stat_activity where wait_event = 'ClientWrite'")

    output = reader.communicate()[0]
    require(len(output) == 100_000_000, f"the result is incomplete: {output[-300:].lstrip('x')}")
    require(is_blocked, "the result fit in the buffers, so the server never had to wait")


CASES = {
    "stalled-reader": stalled_reader,
    "agent-silent": partial(time_failover, "agent-1", "silent"),
    "gateway-killed": partial(time_failover, "gateway-1", "killed"),
    "gateway-silent": partial(time_failover, "gateway-1", "silent"),
    "forwarding-gateway-killed": partial(time_failover, "gateway-1", "killed", is_forwarded=True),
    "forwarding-gateway-silent": partial(time_failover, "gateway-1", "silent", is_forwarded=True),
    "uplink-break": partial(keeps_sessions, partial(break_link, 25, "agent-1", *GATEWAYS)),
    "uplink-break-while-draining": break_while_draining,
    "database-break": partial(keeps_sessions, partial(break_link, 20, "agent-1", "local")),
    "hot-restarts": partial(keeps_sessions, hot_restarts),
    "partition": partial(keeps_sessions, partition),
}
