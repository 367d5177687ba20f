"""Follows docs/guides/kubernetes.md, and compares the output of its commands with what it shows."""

import os
import re
import subprocess
import sys
import textwrap
from contextlib import contextmanager
from pathlib import Path

from cluster import CHARTS, WORK, CommandError, eventually, failure_of, run
from deployment import CLOUD, GATEWAY, assign_load_balancer, create_store, start_postgres, wait_for_pods

sys.path.append("cluster-tests/guides")
from guide import Mismatch, Page  # noqa: E402

REPLACEMENTS = {
    "registry.example.com/warren": "warren",
    # The node's port 5432 is the echo target.
    "db.internal:5432": "db.internal:5433",
    # The one cluster also plays the site's.
    " --context site": "",
    " --kube-context site": "",
}


class Reader:
    """Runs the guide's blocks in one directory. Each is named by a part of its text."""

    def __init__(self):
        self.page = Page("docs/guides/kubernetes.md", REPLACEMENTS)
        self.functions = ""
        self.directory = WORK / "guide"
        self.directory.mkdir()
        (self.directory / "helm").symlink_to(Path(CHARTS).resolve())

    def write(self, name, text):
        (self.directory / name).write_text(text)

    def shell(self, commands):
        return run("bash", "-ec", f"cd {self.directory}\n{self.functions}\n{commands}")

    def follow(self, marker):
        commands = self.page.block(marker)
        self.functions += "".join(re.findall(r"^\w+\(\) \{.*\n", commands, re.MULTILINE))
        self.page.check(marker, self.shell(commands))

    def wait_for(self, marker):
        def matches():
            try:
                self.follow(marker)
            except Mismatch as mismatch:
                raise CommandError(mismatch) from None
            return True

        eventually(f"`{marker}` prints what the guide shows", matches, timeout=60)


@contextmanager
def port_forward(command):
    with subprocess.Popen(command.split(), stdout=subprocess.PIPE) as forwarding:
        try:
            assert b"Forwarding" in forwarding.stdout.readline()
            yield
        finally:
            forwarding.terminate()


def follow_guide():
    reader = Reader()
    page = reader.page
    start_postgres()
    sql = ("-c", "alter role app password 'of-the-site'", "-c", "create database shop")
    run("psql", "-h", "10.99.0.1", "-p", 5433, "-U", "postgres", *sql)
    # The node cannot pull the throwaway database's image.
    reader.shell(page.block("kubectl run").strip() + " --dry-run=server")
    reader.write("db.password", "of-the-site")

    values = page.block("publicUrl")
    reader.write("gateway.yaml", values)
    reader.write("site-1.yaml", page.block("publishedConfigMap"))
    reader.follow("helm install gateway")
    reader.wait_for("warren status")
    reader.follow("helm install site-1")
    reader.wait_for("warren status#2")
    sign_up_with_sdk(reader)

    # Each connection needs its own, because kubectl exits when one is reset.
    forward = page.block("port-forward").removesuffix("&\n")
    login = page.block("psql")
    with port_forward(forward):
        reader.follow("psql")
    for host in ("site-1-db.warren.svc", "site-1-db.warren.svc.cluster.local"):
        with port_forward(forward):
            page.check("psql", reader.shell(login.replace("site-1-db.warren", host)))

    values = values[: values.index("      etl: ")]
    reader.write("gateway.yaml", values)
    reader.follow("helm upgrade gateway")
    with port_forward(forward):
        assert "FATAL" in failure_of(reader.shell, login)
    assert "signed-up" in reader.shell("warren customers list")

    reader.write("site-1.yaml", page.block("publishedConfigMap") + "replicas: 5\n")
    reader.follow("helm upgrade site-1")
    reader.wait_for("warren status#3")
    values = add_remote_site(reader, values)

    store = create_store()["postgres"]["url"]
    reader.write("store.password", "unused")
    reader.write("gateway.yaml", values + re.sub('postgres://[^"]*', store, page.block("operatorKey")))
    reader.follow("generic gateway-keys")
    reader.follow("moveFromSqlite")
    reader.wait_for("statefulset/")
    reader.follow("delete namespace")
    page.assert_complete()


def add_remote_site(reader, values):
    """Returns the gateway's new values."""
    page = reader.page
    values = re.sub("publicUrl: .*\nservice: .*\n", page.block("type: LoadBalancer"), values)
    issuer, keys = reader.shell(page.block("openid-configuration")).splitlines()
    group = re.sub("issuer: .*", f"issuer: {issuer}", page.block("site-2:"))
    group = re.sub("keys: .*", f"keys: {keys}", group)
    values = values.replace("    groups:\n", "    groups:\n" + textwrap.indent(group, " " * 6))

    reader.write("gateway.yaml", values)
    reader.follow("get service")
    assign_load_balancer()
    CLOUD.kubectl("rollout", "status", f"deployment/{GATEWAY}")
    wait_for_pods(CLOUD, "gateway", 1)

    reader.follow("warren ca")
    fingerprint = reader.shell(page.block("warren ca")).strip()
    reader.write("site-2.yaml", re.sub("sha256:[0-9a-f]*", fingerprint, page.block("ca: {fingerprint")))
    reader.follow("helm install site-2")
    reader.wait_for("warren status#4")
    return values


def sign_up_with_sdk(reader):
    """Creates a customer that is not in the chart's document."""
    token = reader.shell("warren users create app --role admin").strip()
    reader.write("ca.pem", reader.shell("warren ca"))
    settings = ("WARREN_API=https://localhost:8443", f"WARREN_CA={reader.directory}/ca.pem", f"WARREN_TOKEN={token}")
    program = "from warren_sdk import Warren; Warren().customers.create(name='signed-up')"

    with port_forward(f"kubectl port-forward --namespace warren service/{GATEWAY} 8443:443"):
        run("env", *settings, os.environ["SDK_PYTHON"], "-c", program)
