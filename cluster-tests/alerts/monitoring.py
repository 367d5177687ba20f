"""Prometheus and Alertmanager with the shipped rules and config, and a webhook that records the notifications."""
import http.server
import json
import re
import time
import urllib.parse
import urllib.request
from collections import namedtuple

from system import PORTS, ROOT, Process, minutes, start_thread, wait_for

RULES = ROOT / "grafana/alerts/warren.yml"
UNIT_MINUTES = {"s": 1 / 60, "m": 1, "h": 60, "d": 1440}

Notification = namedtuple("Notification", "time status receiver labels annotations")


def scale(duration):
    """Divides durations such as `5m` by the speed."""
    return re.sub(r"(\d+)([smhd])\b", lambda m: f"{round(1000 * minutes(int(m[1]) * UNIT_MINUTES[m[2]]))}ms", duration)


def scale_file(path):
    """Returns a config in which every range, offset and waiting period is scaled."""
    return re.sub(r"\[[\w:]+\]|(for:|interval:|wait:|offset) \w+", lambda match: scale(match[0]), path.read_text())


class Prometheus(Process):
    """Evaluates the rules only if it has an Alertmanager."""

    def __init__(self, directory, targets, alertmanager=None):
        self.address, self.started = f"127.0.0.1:{next(PORTS)}", time.time()
        super().__init__(directory, "prometheus", "--config.file=config.yml", "--storage.tsdb.path=data",
                         f"--web.listen-address={self.address}", "--scrape.discovery-reload-interval=1s",
                         f"--rules.alert.resend-delay={scale('1m')}", f"--query.lookback-delta={scale('5m')}")

        config = {"global": {"scrape_interval": scale("15s"), "evaluation_interval": scale("15s")},
                  "scrape_configs": [{"job_name": "warren", "file_sd_configs": [{"files": ["targets.json"]}]}]}
        if alertmanager:
            (directory / "rules.yml").write_text(scale_file(RULES))
            config["rule_files"] = ["rules.yml"]
            config["alerting"] = {"alertmanagers": [{"static_configs": [{"targets": [alertmanager.address]}]}]}
        (directory / "config.yml").write_text(json.dumps(config))

        self.scrape(targets)
        self.start()
        wait_for("the first scrape", lambda: len(self.query("up == 1")) == len(targets))

    def scrape(self, nodes):
        targets = [{"targets": [node.metrics], "labels": {"instance": node.name}} for node in nodes]
        # Renamed into place, so that Prometheus never reads half a file.
        (self.directory / "new.json").write_text(json.dumps(targets))
        (self.directory / "new.json").rename(self.directory / "targets.json")

    def query(self, expression, since=None):
        """Returns the series that the expression has now, or has had since a Unix time."""
        now = time.time()
        form = urllib.parse.urlencode({"query": expression, "start": since or now, "end": now, "step": scale("15s")})
        with urllib.request.urlopen(f"http://{self.address}/api/v1/query_range", form.encode()) as response:
            return json.load(response)["data"]["result"]


class Alertmanager(Process):
    def __init__(self, directory):
        self.address, self.notifications = f"127.0.0.1:{next(PORTS)}", []
        super().__init__(directory, "prometheus-alertmanager", "--config.file=config.yml", "--storage.path=data",
                         f"--web.listen-address={self.address}", "--cluster.listen-address=")

        config = scale_file(ROOT / "grafana/alertmanager.yml")
        (directory / "config.yml").write_text(config.replace("127.0.0.1:5001", self.start_webhook()))
        self.start()

    def start_webhook(self):
        notifications, port = self.notifications, next(PORTS)

        class Webhook(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                for alert in body["alerts"]:
                    fields = alert["status"], body["receiver"], alert["labels"], alert["annotations"]
                    notifications.append(Notification(time.time(), *fields))
                self.send_response_only(204)
                self.end_headers()

        start_thread(http.server.ThreadingHTTPServer(("127.0.0.1", port), Webhook).serve_forever)
        return f"127.0.0.1:{port}"
