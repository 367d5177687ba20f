"""Prometheus, configured as its operator would for the charts' ServiceMonitors, and the dashboards' queries."""

import json
import os
import re
import subprocess
import time
import urllib.parse
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

from cluster import WORK, eventually, http_get
from deployment import AGENT_VALUES, GATEWAY_VALUES, render

VARIABLES = {"$__rate_interval": "30s", "$__range": "10m", '="$group"': '=~".+"', "$instance": ".*"}


@contextmanager
def prometheus():
    """Runs Prometheus, and yields a function that returns the labels of an expression's series since its start."""
    config = {
        "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
        "rule_files": [str(Path("grafana/alerts/warren.yml").resolve())],
        "scrape_configs": [scrape_config("warren-gateway", GATEWAY_VALUES), scrape_config("warren-agent", AGENT_VALUES)],
    }
    (WORK / "prometheus.yml").write_text(json.dumps(config))
    started = time.time()

    def select(expression):
        parameters = urllib.parse.urlencode({"query": expression, "start": started, "end": time.time(), "step": 1})
        response = json.loads(http_get(f"http://127.0.0.1:9090/api/v1/query_range?{parameters}"))
        assert response["status"] == "success", f"{expression}: {response}"
        return [series["metric"] for series in response["data"]["result"]]

    with open(WORK / "log" / "prometheus.log", "w") as log:
        server = subprocess.Popen(["prometheus", "--storage.tsdb.path=/run/prometheus"], cwd=WORK, stderr=log)
    try:
        eventually("Prometheus is ready", lambda: "is Ready" in http_get("http://127.0.0.1:9090/-/ready"))
        yield select
    finally:
        server.terminate()


def scrape_config(chart, values):
    import yaml  # Not at the top, because `--list` runs before anything is installed.

    enabled = {"metrics": {"serviceMonitor": {"enabled": True}}, "networkPolicy": {"enabled": False}}
    objects = yaml.safe_load_all(render(chart, {**values, **enabled}))
    spec = next(item["spec"] for item in objects if item and item["kind"] == "ServiceMonitor")
    component = spec["selector"]["matchLabels"]["app.kubernetes.io/component"]
    meta = "__meta_kubernetes_"
    rules = [
        {"action": "keep", "source_labels": [f"{meta}service_label_app_kubernetes_io_component"], "regex": component},
        {"action": "keep", "source_labels": [f"{meta}endpoint_port_name"], "regex": "metrics"},
        {"source_labels": [f"{meta}namespace"], "target_label": "namespace"},
        {"source_labels": [f"{meta}pod_name"], "target_label": "pod"},
    ]
    for rule in spec["endpoints"][0]["relabelings"]:
        rules.append({key.replace("Label", "_label"): value for key, value in rule.items()})
    discovery = {"role": "endpoints", "kubeconfig_file": os.environ["KUBECONFIG"]}
    return {"job_name": chart, "kubernetes_sd_configs": [discovery], "relabel_configs": rules}


def duplicate_legends(select):
    """Runs every panel's queries, and returns the legend entries that one query has more than once."""
    duplicates = []
    for path in sorted(Path("grafana/dashboards").glob("*.json")):
        for panel in json.loads(path.read_text())["panels"]:
            for target in panel.get("targets", []):
                expression = target["expr"]
                for variable, value in VARIABLES.items():
                    expression = expression.replace(variable, value)
                all_series, legend = select(expression), target.get("legendFormat", "")
                # An instant query shows only the current series.
                if legend not in ("", "__auto") and not target.get("instant"):
                    entries = (re.sub(r"{{(\w+)}}", lambda name: labels.get(name[1], ""), legend) for labels in all_series)
                    repeated = (entry for entry, count in Counter(entries).items() if count > 1)
                    duplicates += [f"{path.stem}, {panel['title']}: {entry}" for entry in repeated]
    return duplicates
