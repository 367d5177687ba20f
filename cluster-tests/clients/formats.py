"""Texts with a grammar of their own, for schemathesis: what `format` stands for in /v1/openapi.json."""

import base64
import json
import pathlib
import uuid

import schemathesis
from hypothesis import strategies as st

names = st.from_regex(r"\A[a-z][a-z0-9-]{0,9}[a-z0-9]\Z")
ports = st.integers(1, 65_535)
targets = st.builds("{}:{}".format, st.one_of(names, st.ip_addresses(v=4)), ports)
networks = st.builds("{}/{}".format, st.ip_addresses(v=4), st.integers(0, 32))


def sealed(body):
    """A structurally valid sealed secret, which no key decrypts."""
    fields = [b'{"for":["db.corp:5432"],"use":["database"]}', body]
    encoded = [base64.urlsafe_b64encode(field).decode().rstrip("=") for field in fields]
    return ".".join(["warren-secret-1", "-".join(["0000"] * 8), *encoded])


FORMATS = {
    "target": targets,
    "listen": st.sampled_from(["", "0", "127.0.0.1:0"]),
    "network": networks,
    "sealed": st.binary(min_size=49, max_size=80).map(sealed),
    "right": st.builds("{}/{}".format, st.one_of(st.just("site-1"), names), st.one_of(st.just("*"), names)),
    "webhook-url": st.builds("https://localhost/{}".format, names),
    "event-type": st.sampled_from(["warren.agent.connected", "warren.resource.down"]),
    "seconds": st.builds("{}s".format, st.integers(0, 300)),
    "date-time": st.builds("{}-01-31T08:00:00Z".format, st.integers(1970, 9999)),
    "cursor": st.one_of(st.just(""), st.builds("gwy-0k3v9m2xqd.{}.{}".format, ports, ports)),
    "page-token": st.just(""),
    "group-id": st.just("grp-n5wqaahkx0"),
    "config": st.one_of(
        st.just("{}"),
        st.builds("resources:\n  {}:\n    target: {}\n".format, names, targets),
    ),
}
for name, strategy in FORMATS.items():
    schemathesis.openapi.format(name, strategy)

# The fuzzer's own user is among these.
SPARED = {user[field] for user in json.loads(pathlib.Path("users.json").read_text())["users"] for field in ("id", "name")}
ACCOUNT = {"user": "app", "password": {"secret": "db"}}
SETTINGS = {"postgres": ACCOUNT, "mysql": ACCOUNT, "sqlserver": ACCOUNT, "http": {}, "folder": {"name": "a"}, "commands": {"name": "a"}}


def reconcile(body):
    """Applies the rules between a resource's fields, which the OpenAPI document states only in prose."""
    blocks = [name for name in SETTINGS if name in body]
    kind = body.get("type", blocks[0] if blocks else "tcp")
    if not isinstance(kind, str) or not all(isinstance(body[name], dict) for name in blocks):
        return
    for name in blocks:
        del body[name]
    if kind in SETTINGS:
        body[kind] = SETTINGS[kind]
    if kind in ("folder", "commands"):
        if isinstance(body.get("target"), str):
            del body["target"]
    else:
        body.setdefault("target", "db.corp:5432")
    if kind in ("http", "folder", "commands") and body.get("proxy_protocol", True) is True:
        body["proxy_protocol"] = False
    if isinstance(body.get("fallback_targets"), list):
        body["fallback_targets"] = [] if kind in ("folder", "commands") else ["standby.corp:5432"]
        if kind == "http":
            body["target"] = "web.corp:80"
    if isinstance(body.get("agents"), dict):
        body["agents"] = {"names": ["agent-1"], "labels": ["zone=dmz"]}
    if isinstance(body.get("resume_timeout"), str):
        body["resume_timeout"] = "0s"
    if isinstance(body.get("health_check"), dict):
        body["health_check"] = {"interval": "30s"}
    if body.get("callers") in ("auto", "open", "token") and isinstance(body.get("allowed_networks"), list):
        del body["allowed_networks"]
    if "callers" not in body and body.get("allowed_networks") == []:
        del body["allowed_networks"]
    if body.get("callers") == "networks" and body.get("allowed_networks", []) == []:
        body["allowed_networks"] = ["10.0.0.0/8"]


@schemathesis.hook
def map_body(context, body):
    """Removes fields that exclude each other, which the OpenAPI document does not express."""
    if isinstance(body, dict):
        for several in (("group", "customer"), ("org_only", "customer")):
            for name in [name for name in several if body.get(name)][1:]:
                del body[name]
    return body


@schemathesis.hook
def before_call(context, case, kwargs):
    """Bodies of the phase that goes through the document's examples and bounds have not come by `map_body`."""
    map_body(context, case.body)
    is_resource = case.operation.path.endswith(("/resources", "/resources/{name}"))
    if is_resource and isinstance(case.body, dict) and case.meta and case.meta.generation.mode.is_positive:
        reconcile(case.body)
    if case.operation.path.endswith("/callers") and isinstance(case.body, dict) and case.meta and case.meta.generation.mode.is_positive:
        # Source networks apply only to dedicated ports, which cannot be granted with a wildcard.
        if not case.body.get("dedicated_port"):
            case.body.pop("allowed_networks", None)
        elif isinstance(case.body.get("allow"), list):
            case.body["allow"] = [str(grant).replace("/*", "/db") for grant in case.body["allow"]]
    if case.method.upper() != "GET" and str((case.path_parameters or {}).get("user")) in SPARED:
        case.path_parameters["user"] = "nobody"
    # A key is for one change. With the few that are drawn again and again, most changes would not be tried.
    key = (case.headers or {}).get("Idempotency-Key")
    if key and isinstance(key, str):
        case.headers["Idempotency-Key"] = f"{key}{uuid.uuid4()}"
