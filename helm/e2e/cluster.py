"""Prepares the node that `with-node` has started, and wraps kubectl and helm."""

import hashlib
import io
import json
import os
import subprocess
import tarfile
import threading
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path

WORK = Path(os.environ.get("WORK", ""))
IS_RELEASE = bool(os.environ.get("RELEASE"))
CHARTS = os.environ.get("CHARTS", WORK / "charts" if IS_RELEASE else "helm")
IMAGE_CONFIG = {
    "Entrypoint": ["warren"],
    "User": "65532:65532",
    "WorkingDir": "/var/lib/warren",
    "Env": ["PATH=/usr/bin", "TMPDIR=/var/lib/warren", "WARREN_METRICS=127.0.0.1:9100"],
}


class CommandError(Exception):
    pass


def run(*command, stdin=None):
    """Returns the command's output, or raises CommandError."""
    command = [str(word) for word in command]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=600, check=False)
    if done.returncode or "would violate PodSecurity" in done.stderr:
        errors = [line for line in done.stderr.splitlines() if "symbolic link" not in line]
        raise CommandError("\n".join([" ".join(command), done.stdout, *errors]))
    return done.stdout


def failure_of(function, *args):
    """Returns the error of a command that must fail."""
    try:
        output = function(*args)
    except CommandError as error:
        return str(error)
    raise AssertionError(f"{args} succeeded: {output}")


def eventually(what, check, timeout=120):
    """Returns the first true result of `check`. An error counts as false."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if result := check():
                return result
        except (CommandError, OSError, LookupError) as error:
            result = error
        assert time.monotonic() < deadline, f"timed out waiting until {what}: {result}"
        time.sleep(1)


def http_get(url):
    """Returns the response's body, whatever its status."""
    try:
        return urllib.request.urlopen(url, timeout=30).read().decode()
    except urllib.error.HTTPError as response:
        return response.read().decode()


@contextmanager
def without_dns_cache():
    """Turns off CoreDNS's cache, as kubeadm does for the cluster domain."""
    corefile, log = WORK / "Corefile", WORK / "log" / "coredns.log"
    original, reloads = corefile.read_text(), log.read_text().count("Reloading complete")
    corefile.write_text(original.replace("cache 30", ""))
    try:
        eventually("CoreDNS has reloaded", lambda: log.read_text().count("Reloading complete") > reloads)
        yield
    finally:
        corefile.write_text(original)


class Namespace:
    """A namespace that enforces the restricted Pod Security Standard."""

    def __init__(self, name):
        self.name = name

    def create(self):
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.name, "labels": labels}})

    def kubectl(self, *args, stdin=None):
        return run("kubectl", "--namespace", self.name, *args, stdin=stdin)

    def helm(self, *args, stdin=None):
        return run("helm", "--namespace", self.name, *args, stdin=stdin)

    def get(self, *args):
        return json.loads(self.kubectl("get", "--output", "json", *args))

    def pods(self, release):
        """Returns a release's pods, including terminating ones, but not that of `helm test`."""
        pods = self.get("pods", "--selector", f"app.kubernetes.io/instance={release}")["items"]
        return [pod for pod in pods if "helm.sh/hook" not in pod["metadata"].get("annotations", {})]

    def install(self, release, chart, values, *flags):
        self.create()
        self.helm("install", release, f"{CHARTS}/{chart}", "--values", "-", *flags, stdin=json.dumps(values))

    def upgrade(self, release, chart, values):
        flags = ("--reuse-values", "--values", "-")
        self.helm("upgrade", release, f"{CHARTS}/{chart}", *flags, stdin=json.dumps(values))

    def uninstall(self, release):
        self.helm("uninstall", release)
        eventually(f"the pods of {release} are gone", lambda: not self.pods(release))

    def secret(self, name, **data):
        self.create()
        metadata = {"name": name, "namespace": self.name}
        apply({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data})

    def service_address(self, name):
        spec = self.get("service", name)["spec"]
        return spec["clusterIP"], spec["ports"][0]["port"]

    def volume_path(self, claim):
        return WORK / "volumes" / self.get("pvc", claim)["spec"]["volumeName"]


def apply(*objects):
    run("kubectl", "apply", "--filename", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def prepare():
    build_image(["localhost/pause:1"], "pause", {"Entrypoint": ["/pause"], "User": "65535:65535"})
    if not IS_RELEASE:
        version = run("helm", "show", "chart", f"{CHARTS}/warren-agent").split("appVersion: ")[1].split()[0]
        build_image([f"docker.io/library/warren:{version}"], "warren", IMAGE_CONFIG)
    for name in ("pause", "warren"):
        run("ctr", "--namespace", "k8s.io", "images", "import", WORK / "images" / f"{name}.tar")
    create_volumes()
    eventually("the node is ready", lambda: run("kubectl", "wait", "--for", "condition=Ready", "node/node1"))
    threading.Thread(target=keep_logs, daemon=True).start()


def build_image(tags, directory, config):
    """Writes a directory as an image with one layer, in the `docker save` format."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.add(WORK / "images" / directory, ".")
    layer = buffer.getvalue()
    rootfs = {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256(layer).hexdigest()]}
    architecture = run("dpkg", "--print-architecture").strip()
    config = {"architecture": architecture, "os": "linux", "config": config, "rootfs": rootfs}
    manifest = [{"Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar"]}]
    files = {"layer.tar": layer, "config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    path = WORK / "images" / f"{directory}.tar"
    with tarfile.open(path, "w") as archive:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))


def create_volumes():
    """Creates local volumes. A released one is not reused, so a deleted claim loses its data."""
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    objects = [{
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": default},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }]
    any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    for number in range(80):
        path = WORK / "volumes" / f"pv-{number}"
        path.mkdir(parents=True)
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "2Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
        }
        objects.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec})
    apply(*objects)


def keep_logs():
    """Links the pods' logs into the log directory, because the kubelet deletes them with their pod."""
    while True:
        try:
            for log in (WORK / "varlog" / "pods").glob("*/*/*.log"):
                link = WORK / "log" / f"{log.parent.parent.name}-{log.name}"
                if not link.exists():
                    os.link(log, link)
        except OSError:
            pass
        time.sleep(1)
