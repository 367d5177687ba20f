"""The scenarios of helm/test-on-kubernetes. Each leaves three agents running, and all failures are reported."""

import json
import os
import subprocess
import sys
import threading
import time
import traceback
import urllib.parse
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import cluster
from cluster import WORK, CommandError, Namespace, eventually, failure_of, run
from deployment import (
    AGENT_VALUES, AGENTS, CLOUD, GATEWAY, GATEWAY_VALUES, SITE, Deployment, assert_no_restarts, render, wait_for_pods,
)
from load import EchoTarget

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
    warren.cli("resources", "create", "scratch", "--group", "site-1", "--target", "db.internal:5432")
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


def http_get(url):
    try:
        return urllib.request.urlopen(url, timeout=10).read().decode()
    except urllib.error.HTTPError as response:
        return response.read().decode()


def readiness(namespace, pod):
    return http_get(f"http://{namespace.get('pod', pod)['status']['podIP']}:9100/readyz")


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
        CLOUD.kubectl("delete", "pod", CLOUD.pods("gateway")[0]["metadata"]["name"])
        warren.wait_for_gateway()


@scenario()
def scale():
    """The agents scale from 3 to 5 to 1 to 3. Removed ones leave the group."""
    for replicas in (5, 1, 3):
        with warren.caller(f"to {replicas}"):
            warren.upgrade_agents({}, replicas)


@scenario()
def agent_upgrade():
    """The agents are upgraded while the config changes."""
    with warren.caller("upgrade"), config_changes():
        warren.upgrade_agents()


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
    """Agents with an expired token, or of another namespace, account or audience, stay up but cannot join."""
    other = Namespace("other")
    expired = warren.cli_json("tokens", "create", "--group", "site-1", "--expires", "1s")["token"]
    own_account = {"create": False, "name": AGENTS}
    cases = {
        "expired": (other, "token_expired", {"token": {"value": expired}}),
        "namespace": (other, "unknown_service_account", {"serviceAccount": {"name": AGENTS}}),
        "account": (SITE, "unknown_service_account", {}),
        "audience": (SITE, "token_wrong_audience", {"serviceAccount": own_account, "token": {"audience": "other"}}),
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
    for entry in (f"other/{AGENTS}", "site/account-warren-agent", "does not have the audience"):
        assert entry in audit, audit
    warren.wait_for_agents(3)


@contextmanager
def prometheus():
    """Runs Prometheus as its operator would for the ServiceMonitors, and yields a function that queries it."""
    import yaml

    enabled = {"metrics": {"serviceMonitor": {"enabled": True}}, "networkPolicy": {"enabled": False}}
    jobs = []
    for chart, values in (("warren-gateway", GATEWAY_VALUES), ("warren-agent", AGENT_VALUES)):
        objects = yaml.safe_load_all(render(chart, {**values, **enabled}))
        spec = next(item["spec"] for item in objects if item and item["kind"] == "ServiceMonitor")
        component = spec["selector"]["matchLabels"]["app.kubernetes.io/component"]
        meta = "__meta_kubernetes_"
        rules = [
            {"action": "keep", "source_labels": [f"{meta}service_label_app_kubernetes_io_component"], "regex": component},
            {"action": "keep", "source_labels": [f"{meta}endpoint_port_name"], "regex": "metrics"},
            {"source_labels": [f"{meta}namespace"], "target_label": "namespace"},
            {"source_labels": [f"{meta}pod_name"], "target_label": "pod"},
            {"source_labels": [f"{meta}service_label_app_kubernetes_io_part_of"], "target_label": "job"},
        ]
        for rule in spec["endpoints"][0]["relabelings"]:
            rules.append({key.replace("Label", "_label"): value for key, value in rule.items()})
        discovery = {"role": "endpoints", "kubeconfig_file": os.environ["KUBECONFIG"]}
        jobs.append({"job_name": chart, "kubernetes_sd_configs": [discovery], "relabel_configs": rules})
    config = {
        "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
        "rule_files": [str(Path("grafana/alerts/warren.yml").resolve())],
        "scrape_configs": jobs,
    }
    (WORK / "prometheus.yml").write_text(json.dumps(config))
    started = time.time()

    def query(expression):
        parameters = urllib.parse.urlencode({"query": expression, "start": started, "end": time.time(), "step": 1})
        response = json.loads(http_get(f"http://127.0.0.1:9090/api/v1/query_range?{parameters}"))
        assert response["status"] == "success", f"{expression}: {response}"
        return [series["metric"] for series in response["data"]["result"]]

    with open(WORK / "log" / "prometheus.log", "w") as log:
        server = subprocess.Popen(["prometheus", "--storage.tsdb.path=/run/prometheus"], cwd=WORK, stderr=log)
    try:
        eventually("Prometheus is ready", lambda: "is Ready" in http_get("http://127.0.0.1:9090/-/ready"))
        yield query
    finally:
        server.terminate()


@scenario()
def monitoring():
    """Replaced pods keep their scrape targets' labels, restarts show, and a replaced member is visible."""
    with prometheus() as query:
        eventually("all pods are scraped", lambda: len(query("up == 1")) == 4)
        SITE.kubectl("delete", f"pvc/data-{AGENTS}-2", f"pod/{AGENTS}-2", f"pod/{AGENTS}-1")
        warren.wait_for_agents(3)
        warren.upgrade_gateway()
        eventually("the restarts show", lambda: len(query("changes(process_start_time_seconds[5m]) > 0")) == 3)
        assert len(query("up")) == 4, query("up")
        assert len(query(f'warren_agent_info{{agent="{AGENTS}-2"}}')) == 2
        assert "Evaluating rule failed" not in (WORK / "log" / "prometheus.log").read_text()


@scenario(store="postgres")
def postgres():
    """Two gateways on PostgreSQL are upgraded, and one is deleted. The admin token works in every pod."""
    with warren.caller("upgrade"):
        warren.upgrade_gateway()
    with warren.caller("delete"):
        CLOUD.kubectl("delete", "pod", CLOUD.pods("gateway")[0]["metadata"]["name"])
        wait_for_pods(CLOUD, "gateway", 2)
    for pod in CLOUD.pods("gateway"):
        CLOUD.kubectl("exec", pod["metadata"]["name"], "--", "warren", "groups", "list")
    helm_tests()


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
    print(f"charts on Kubernetes: {len(names or SCENARIOS) - len(failed)} passed, {len(failed)} failed", *failed)
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
