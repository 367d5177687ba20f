"""Checks that every query of every dashboard has data. GRAFANA_FRAMES=FILE saves the data for grafana/draw."""
import json
import math
import os
import re
from pathlib import Path

from monitoring import scale
from system import ROOT, require

# The group that the group and site dashboards show.
SHOWN_GROUP = "globex/one-of-three-killed"


def load_queries(board):
    """Yields the panel ID, legend and expression of each query, with variables expanded as Grafana would."""
    text = (ROOT / f"grafana/dashboards/{board}.json").read_text()
    variables = {"$__rate_interval": scale("1m"), "$__range": "1h", "$group": SHOWN_GROUP, "$instance": ".*"}
    for variable, value in variables.items():
        text = text.replace(variable, value)
    dashboard = json.loads(text)

    for panel in dashboard["panels"]:
        for target in panel.get("targets", []):
            yield panel["id"], target.get("legendFormat", ""), target["expr"]
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            yield None, "", re.fullmatch(r"label_values\((.+),.+\)", variable["query"]["query"])[1]


def check(gateways, agents):
    """Takes the Prometheus that scrapes the gateways, and the one that scrapes the agents of SHOWN_GROUP."""
    frames, empty = [], []
    for board, prometheus in ("gateway-fleet", gateways), ("group-status", gateways), ("site", agents):
        for panel, legend, expression in load_queries(board):
            series = []
            for result in prometheus.query(expression, since=prometheus.started):
                samples = [(at, float(value)) for at, value in result["values"] if math.isfinite(float(value))]
                if samples:
                    series.append({"labels": result["metric"], "samples": samples})

            frames.append({"board": board, "panel": panel, "legend": legend, "series": series})
            if not series:
                empty.append(f"{board}: {expression}")

    if path := os.environ.get("GRAFANA_FRAMES"):
        Path(path).write_text(json.dumps(frames))
    require(not empty, "no data for " + "; ".join(empty))
    return f"{len(frames)} queries have data"
