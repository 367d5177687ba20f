"""The scenarios of helm/test-on-kubernetes. Each leaves three agents running, and all failures are reported."""

import base64
import copy
import json
import os
import re
import signal
import sys
import threading
import time
import traceback
from contextlib import contextmanager
from datetime import datetime

import cluster
from cluster import CHARTS, WORK, CommandError, Namespace, eventually, failure_of, http_get, run
from deployment import (
    AGENT_VALUES, AGENTS, CLOUD, GATEWAY, GATEWAY_VALUES, SITE, Deployment, assert_no_restarts, create_store,
    postgres_values, render, wait_for_pods,
)
from kubernetes_guide import follow_guide
from load import EchoTarget, query
from monitoring import duplicate_legends, prometheus

# As in the agent chart. Kubernetes allows no less.
SERVICE_ACCOUNT_TOKEN_SECONDS = 600
# What OpenShift assigns.
OTHER_IDS = {"podSecurityContext": {"runAsUser": 1000680000, "runAsGroup": 0, "fsGroup": 1000680000}}
SCENARIOS = {}
warren = Deployment()


def scenario(store="sqlite"):
    """Registers a scenario that needs the shared deployment with this store, or none."""

    def register(function):
        SCENARIOS[function.__name__.replace("_", "-")] = (function, store)

    return register


@contextmanager
def config_changes():
    """Changes the group's config once a second, and fails if any change fails."""
    warren.cli("resources", "create", "scratch", "--group", "site-1", "--target", "db.internal:5432", "--callers", "open")
    stopped, results = threading.Event(), []

    def edit():
        while not stopped.wait(1):
            try:
                warren.cli("resources", "update", "scratch", "--group", "site-1", "--description", len(results))
                results.append(None)
            except CommandError as error:
                results.append(str(error))

    thread = threading.Thread(target=edit)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
        warren.cli("resources", "delete", "scratch", "--group", "site-1", "--force")
    failures = list(filter(None, results))
    print(f"   {len(failures)} of {len(results)} config changes failed")
    assert not failures, failures


def helm_tests():
    CLOUD.helm("test", "gateway", "--logs")
    SITE.helm("test", "site-1", "--logs")


def member_ids():
    return {member["id"] for member in warren.status()["members"]}


def readiness(namespace, pod):
    return http_get(f"http://{namespace.get('pod', pod)['status']['podIP']}:9100/readyz")


def gateway_pod():
    return CLOUD.pods("gateway")[0]["metadata"]["name"]


def assert_no_permission_warnings(namespace, release):
    for pod in namespace.pods(release):
        log = namespace.kubectl("logs", pod["metadata"]["name"])
        assert not re.search("accessible to other|ermission denied|not permitted", log), log


def print_shutdown(pod):
    """Prints when a deleted pod has logged each step of its shutdown, relative to SIGTERM."""
    log = next((WORK / "log").glob(f"*_{pod['metadata']['uid']}-0.log")).read_text()
    steps = re.findall(r'^(\S+) .*"message":"(draining before shutdown|draining"|\w+ stopped")', log, re.MULTILINE)
    seconds = {step.strip('"'): datetime.fromisoformat(stamp).timestamp() for stamp, step in steps}
    sigterm = seconds.pop("draining before shutdown")
    print(f"   {pod['metadata']['name']}:", ", ".join(f"{step} at {at - sigterm:.1f} s" for step, at in seconds.items()))


def token_of_another_cluster():
    """Returns a token that is valid in every respect, except that another key has signed it."""
    claims = SITE.kubectl("create", "token", AGENTS, "--audience", "warren").rsplit(".", 1)[0]
    key, signature = WORK / "pki" / "other.key", WORK / "pki" / "other.signature"
    run("openssl", "genrsa", "-out", key, 2048)
    run("openssl", "dgst", "-sha256", "-sign", key, "-out", signature, stdin=claims)
    return f"{claims}.{base64.urlsafe_b64encode(signature.read_bytes()).decode().rstrip('=')}"


def evict(pod):
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    path = f"/api/v1/namespaces/{SITE.name}/pods/{pod}/eviction"
    return SITE.kubectl("create", "--raw", path, "--filename", "-", stdin=json.dumps(eviction))


@scenario(store=None)
def demo():
    """One `helm install` leads to a successful query."""
    namespace = Namespace("demo")
    namespace.install("demo", "warren-demo", {}, "--wait")
    url = "http://{}:{}/".format(*namespace.service_address("hello"))
    eventually("the sample target responds", lambda: "Hello" in http_get(url))
    namespace.helm("test", "demo", "--logs")
    assert_no_restarts(namespace, "demo")
    run("kubectl", "delete", "namespace", namespace.name)


@scenario()
def install():
    """Values files are enough, rendering is repeatable, and the pods have few permissions."""
    for chart, values in (("warren-gateway", GATEWAY_VALUES), ("warren-agent", AGENT_VALUES)):
        assert render(chart, values) == render(chart, values), chart
    helm_tests()
    agent, gateway = (f"system:serviceaccount:{name}" for name in (f"site:{AGENTS}", f"warren:{GATEWAY}"))
    for namespace, account, verb, target in (
        (SITE, agent, "patch", f"statefulsets/{AGENTS}"),
        (SITE, agent, "get", "secrets"),
        (CLOUD, agent, "patch", f"configmaps/{GATEWAY}-ca"),
        (CLOUD, gateway, "patch", f"configmaps/{GATEWAY}"),
        (CLOUD, gateway, "get", "secrets"),
    ):
        assert "\nno" in failure_of(namespace.kubectl, "auth", "can-i", verb, target, "--as", account)


@scenario()
def gateway_upgrade():
    """The single SQLite gateway is upgraded."""
    with warren.caller("upgrade", outage=True):
        warren.upgrade_gateway()


@scenario()
def gateway_delete():
    """The single SQLite gateway's pod is deleted."""
    with warren.caller("delete", outage=True):
        CLOUD.kubectl("delete", "pod", gateway_pod())
        warren.wait_for_gateway()


@scenario()
def gateway_pause():
    """The single gateway is paused three times for 3 seconds, and stays in its Services."""
    pid = int(run("pgrep", "--full", "--exact", "warren gateway"))
    with warren.caller("pause"):
        for _ in range(3):
            os.kill(pid, signal.SIGSTOP)
            time.sleep(3)
            os.kill(pid, signal.SIGCONT)
            time.sleep(3)


@scenario()
def gateway_user():
    """The SQLite gateway gets another user ID, then another fsGroup too. Then its volume's root changes owner."""
    for label, values in (("user", {"podSecurityContext": {"runAsUser": 1000}}), ("user and group", OTHER_IDS)):
        with warren.caller(label, outage=True):
            warren.upgrade_gateway(values)
        assert_no_permission_warnings(CLOUD, "gateway")
    CLOUD.upgrade("gateway", "warren-gateway", {"replicas": 0})
    wait_for_pods(CLOUD, "gateway", 0)
    os.chown(CLOUD.volume_path(GATEWAY), 0, 0)
    os.chmod(CLOUD.volume_path(GATEWAY), 0o755)
    warren.upgrade_gateway({"replicas": 1})
    with config_changes():
        warren.wait_for_agents(3)


@scenario()
def apply():
    """Ten wrong documents fail the release and name their key. A valid one is applied without a restart."""

    def declare(document):
        flags = ("--values", "-")
        values = copy.deepcopy(GATEWAY_VALUES)
        site = values["apply"]["document"]["groups"]["site-1"]
        site["resources"] |= document.pop("resources", {})
        values["apply"]["document"] |= document
        # A change to the pod makes the kubelet update its volumes now, and not within 90 seconds.
        timer = threading.Timer(8, CLOUD.kubectl, ("annotate", "pod", pod, "--overwrite", f"sync={time.time()}"))
        timer.start()
        try:
            CLOUD.helm("upgrade", "gateway", f"{CHARTS}/warren-gateway", *flags, stdin=json.dumps(values))
        finally:
            timer.cancel()

    # Undoes the values of earlier scenarios, which may replace the pod.
    pod = gateway_pod()
    declare({})
    warren.wait_for_gateway()
    pod, before = gateway_pod(), warren.cli("config", "get", "--group", "site-1")
    valid = {"target": "db.internal:5432", "listen": 6000, "callers": "open"}
    # The chart's schema rejects the first five, and the gateway the others.
    wrong = {
        "taget": {"resources": {"bad": {"taget": "db.internal:1"}}},
        "policy": {"resources": {"bad": {**valid, "policy": "fastest"}}},
        "password": {"resources": {"bad": {**valid, "postgres": {"user": "app", "password": "plain"}}}},
        "calers": {"calers": {}},
        "role": {"users": {"ann": {"role": "root", "token": {"env": "ANN"}}}},
        "bad.target": {"resources": {"added": valid, "bad": {"target": "no-port"}}},
        "bad.listen": {"resources": {"bad": {**valid, "listen": 5432}}},
        "etl.allow[0]": {"callers": {"etl": {"allow": ["site-1/missing"]}}},
        "etl.token": {"callers": {"etl": {"allow": ["site-1/db"], "token": {"file": "/etc/warren/tokens/etl"}}}},
        "ops.secret": {"webhooks": {"ops": {"url": "https://example.com", "secret": {"env": "UNSET"}}}},
    }
    with warren.caller("apply"):
        for key, document in wrong.items():
            error = failure_of(declare, document)
            assert key in error, error
        assert warren.cli("config", "get", "--group", "site-1") == before
        declare({"resources": {"added": valid}})
    assert query(CLOUD.service_address("site-1-added")) and gateway_pod() == pod


@scenario(store=None)
def guide():
    """The Kubernetes guide's commands print what it shows. A removed caller is refused, and an SDK's customer stays."""
    warren.remove()
    warren.store = "broken"
    follow_guide()


@scenario()
def dedicated_port():
    """A caller's dedicated port is reachable under the host name in its endpoint."""
    endpoints = warren.cli_json("callers", "create", "job", "--allow", "site-1/db", "--dedicated-port")["endpoints"]
    endpoint = next(endpoint for endpoint in endpoints if endpoint["port"] >= 30000)
    # Only a pod uses the cluster's DNS.
    address = f"{endpoint['host']}:{endpoint['port']}"
    CLOUD.kubectl("exec", gateway_pod(), "--", "warren", "probe", "--connect", address, "--wait", "60s")


@scenario()
def scale():
    """The agents scale from 3 to 5 to 1 to 3. Removed ones leave the group."""
    for replicas in (5, 1, 3):
        with warren.caller(f"to {replicas}"):
            warren.upgrade_agents({}, replicas)


@scenario()
def agent_upgrade():
    """The agents are upgraded to other user and group IDs and rolled back, while the config changes."""
    before = member_ids()
    with warren.caller("upgrade"), config_changes():
        warren.upgrade_agents(OTHER_IDS)
    assert_no_permission_warnings(SITE, "site-1")
    with warren.caller("rollback"), config_changes():
        SITE.helm("rollback", "site-1")
        warren.wait_for_agents(3)
    assert member_ids() == before


@scenario()
def agent_restart():
    """The agents are restarted with kubectl while the config changes, and cluster DNS does not cache."""
    with cluster.without_dns_cache(), warren.caller("restart"), config_changes():
        SITE.kubectl("rollout", "restart", f"statefulset/{AGENTS}")
        warren.wait_for_agents(3)


@scenario()
def agent_delete():
    """An agent's pod is deleted, and then another one by force. No replacement crashes on the lock."""
    for label, number, flags in (("delete", 0, ()), ("force", 1, ("--force", "--grace-period", 0))):
        with warren.caller(label):
            SITE.kubectl("delete", "pod", f"{AGENTS}-{number}", *flags)
            warren.wait_for_agents(3)


@scenario()
def agent_delete_all():
    """All agent pods are deleted at once: first while one has no sessions, then while all have some."""
    for pooled in (2, 12):
        with warren.caller(f"{pooled} pooled connections", outage=True, pooled=pooled):
            SITE.kubectl("delete", "pod", *(f"{AGENTS}-{number}" for number in range(3)))
            warren.wait_for_agents(3)


@scenario()
def agent_evict():
    """One agent can be evicted, but not a second one."""
    with warren.caller("evict"):
        eventually("the budget allows an eviction", lambda: evict(f"{AGENTS}-0"))
        assert "disruption budget" in failure_of(evict, f"{AGENTS}-1")
        warren.wait_for_agents(3)


@scenario()
def lost_volume():
    """An agent loses its volume, and a new one replaces it in the group."""
    before = member_ids()
    with warren.caller("lose a volume"):
        SITE.kubectl("delete", f"pvc/data-{AGENTS}-2", f"pod/{AGENTS}-2")
        warren.wait_for_agents(3)
    assert len(member_ids() - before) == 1


@scenario()
def late_replica():
    """Replicas are added after every token of the install has expired, then removed along with their claims."""
    time.sleep(max(0, warren.installed_at + SERVICE_ACCOUNT_TOKEN_SECONDS - time.monotonic()))
    SITE.kubectl("delete", "pvc", f"data-{AGENTS}-3", f"data-{AGENTS}-4", "--ignore-not-found")
    with warren.caller("to 5"):
        warren.upgrade_agents({"persistence": {"whenScaled": "Delete"}}, 5)
    with warren.caller("to 3"):
        warren.upgrade_agents({}, 3)
    eventually("their claims are deleted", lambda: len(SITE.get("pvc")["items"]) == 3)


@scenario()
def reinstall():
    """The agents are reinstalled with their volumes, and then without. `helm test` fails in between."""
    before = member_ids()
    SITE.uninstall("site-1")
    assert "no_agents_serving" in failure_of(CLOUD.helm, "test", "gateway", "--logs")
    with warren.caller("with volumes", outage=True):
        warren.install_agents()
        warren.wait_for_agents(3)
    assert member_ids() == before
    SITE.uninstall("site-1")
    SITE.kubectl("delete", "pvc", "--all")
    with warren.caller("without volumes", outage=True):
        warren.install_agents()
        warren.wait_for_agents(3)
    assert not member_ids() & before
    helm_tests()


@scenario()
def target_down():
    """Both `helm test`s fail while the target is down."""
    global target
    target.stop()
    try:
        eventually("the target is down", lambda: "target_down" in json.dumps(warren.status()))
        for namespace, release in ((CLOUD, "gateway"), (SITE, "site-1")):
            assert "target_down" in failure_of(namespace.helm, "test", release, "--logs")
    finally:
        target = EchoTarget()


@scenario()
def foreign_tokens():
    """Agents with an expired token, or of another namespace, account, audience or cluster, stay up but cannot join."""
    other = Namespace("other")
    expired = warren.cli_json("tokens", "create", "--group", "site-1", "--expires", "1s")["token"]
    own_account = {"create": False, "name": AGENTS}
    cases = {
        "expired": (other, "token_expired", {"token": {"value": expired}}),
        "namespace": (other, "unknown_service_account", {"serviceAccount": {"name": AGENTS}}),
        "account": (SITE, "unknown_service_account", {}),
        "audience": (SITE, "token_wrong_audience", {"serviceAccount": own_account, "token": {"audience": "other"}}),
        "cluster": (other, "unknown_cluster", {"token": {"value": token_of_another_cluster()}}),
    }
    with warren.caller("refused agents"):
        for case, (namespace, _, values) in cases.items():
            values = {**AGENT_VALUES, **values, "replicas": 1, "persistence": {"enabled": False}}
            namespace.install(case, "warren-agent", {**values, "test": {"waitSeconds": 1}})
        for case, (namespace, reason, _) in cases.items():
            pod = f"{case}-warren-agent-0"
            eventually(f"{pod} is refused", lambda: reason in readiness(namespace, pod), timeout=60)
            assert_no_restarts(namespace, case)
        assert "not_enrolled" in failure_of(SITE.helm, "test", "account", "--logs")
    audit = warren.cli("audit", "list", "--output", "json")
    for case, (namespace, *_) in cases.items():
        namespace.uninstall(case)
    for entry in (f"other/{AGENTS}", "site/account-warren-agent", "does not have the audience", "not issued by a cluster"):
        assert entry in audit, audit
    warren.wait_for_agents(3)


@scenario()
def monitoring():
    """A rollout duplicates no series in the dashboards, restarts show, and a replaced member is visible."""
    with prometheus() as select:
        eventually("all pods are scraped", lambda: len(select("up == 1")) == 4)
        warren.upgrade_agents()
        warren.upgrade_gateway()
        eventually("the restarts show", lambda: len(select("changes(process_start_time_seconds[10m]) > 0")) == 4)
        assert len(select("up")) == 4, select("up")
        duplicates = duplicate_legends(select)
        assert not duplicates, duplicates
        SITE.kubectl("delete", f"pvc/data-{AGENTS}-2", f"pod/{AGENTS}-2")
        warren.wait_for_agents(3)
        for metric in ("warren_agent_info", "warren_gateway_agent_status"):
            ids = f'group by (id) ({metric}{{agent="{AGENTS}-2"}})'
            eventually(f"{metric} has both IDs", lambda: len(select(ids)) == 2)
        # The replaced member has two IDs now, but every query must still work.
        duplicate_legends(select)
        assert "Evaluating rule failed" not in (WORK / "log" / "prometheus.log").read_text()


@scenario(store=None)
def custom_resources():
    """The API server accepts the TLSRoute and the Certificate, with the definitions of their projects."""
    run("kubectl", "apply", "--server-side", "--filename", os.environ["CRDS"])
    run("kubectl", "wait", "--for", "condition=Established", "customresourcedefinitions", "--all")
    manifests = run("helm", "template", f"{CHARTS}/warren-gateway", "--values", "helm/warren-gateway/ci/declared.yaml")
    created = run("kubectl", "create", "--dry-run=server", "--validate=strict", "--filename", "-", stdin=manifests)
    assert "tlsroute" in created and "certificate" in created, created


@scenario()
def move_store():
    """The store moves to PostgreSQL, wrong stores are refused, and a revocation survives a restore."""
    before, values = member_ids(), postgres_values()
    warren.cli("callers", "create", "leaked", "--allow", "site-1/db")
    assert "store.moveFromSqlite" in failure_of(warren.upgrade_gateway, values)
    with warren.caller("move", outage=True):
        warren.store = "postgres"
        warren.upgrade_gateway({**values, "store": {**values["store"], "moveFromSqlite": True}})
        warren.wait_for_agents(3)
    assert member_ids() == before

    other = create_store()
    with warren.caller("wrong stores"):
        assert "the store is empty" in failure_of(warren.upgrade_gateway, {"store": other})
        foreign = {**values, "publicUrl": "https://other.example.com", "replicas": 1, "store": other}
        CLOUD.install("other", "warren-gateway", {**foreign, "service": {"type": "ClusterIP"}}, "--wait")
        CLOUD.uninstall("other")
        assert "belongs to another deployment" in failure_of(warren.upgrade_gateway, {"store": other})

    backup = run("pg_dump", values["store"]["postgres"]["url"])
    warren.cli("callers", "delete", "leaked")
    CLOUD.upgrade("gateway", "warren-gateway", {"replicas": 0})
    wait_for_pods(CLOUD, "gateway", 0)
    warren.upgrade_gateway({"replicas": 2, "store": create_store(backup)})
    eventually("the caller is deleted again", lambda: "leaked" not in warren.cli("callers", "list"))
    assert "revocations.reapply" in warren.cli("audit", "list")
    warren.wait_for_agents(3)
    # The other scenarios on PostgreSQL need agents with a site key.
    warren.mark_broken()


@scenario(store="postgres")
def postgres():
    """Two gateways on PostgreSQL, whose agents enroll as if from another cluster, are upgraded, and one is deleted."""
    with warren.caller("upgrade"):
        warren.upgrade_gateway()
    with warren.caller("delete"):
        CLOUD.kubectl("delete", "pod", gateway_pod())
        wait_for_pods(CLOUD, "gateway", 2)
    for pod in CLOUD.pods("gateway"):
        CLOUD.kubectl("exec", pod["metadata"]["name"], "--", "warren", "groups", "list")
    helm_tests()


@scenario(store="postgres")
def busy_pool():
    """The agents and then two gateways are upgraded under a busy PostgreSQL pool, and no transaction is cut."""
    from busy_pool import BusyPool  # Imported here, so that --list works without psycopg.

    conninfo = warren.create_postgres_resource()
    for namespace, release, upgrade in ((SITE, "site-1", warren.upgrade_agents), (CLOUD, "gateway", warren.upgrade_gateway)):
        pods = namespace.pods(release)
        with BusyPool(conninfo, f"upgrade {release}"):
            upgrade()
            for pod in pods:
                print_shutdown(pod)


def main(names):
    global target
    if names == ["--list"]:
        for name, (function, _) in SCENARIOS.items():
            print(f"{name:22} {function.__doc__}")
        return 0
    if unknown := set(names) - set(SCENARIOS):
        sys.exit(f"unknown scenarios: {', '.join(unknown)}; see --list")
    cluster.prepare()
    target, failed = EchoTarget(), []
    for name in names or SCENARIOS:
        (function, store), started = SCENARIOS[name], time.monotonic()
        print(f"== {name} ({time.strftime('%T')})")
        try:
            if store:
                warren.ensure(store)
            function()
            print(f"   passed in {time.monotonic() - started:.0f} s")
        except Exception:
            failed.append(name)
            print(traceback.format_exc(), run("kubectl", "get", "pods", "--all-namespaces"))
            events = run("kubectl", "get", "events", "--all-namespaces", "--sort-by", ".lastTimestamp")
            (WORK / "log" / f"events-{name}.log").write_text(events)
            warren.mark_broken()
    print(f"charts on Kubernetes: {len(names or SCENARIOS) - len(failed)} passed, {len(failed)} failed", *failed)
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
