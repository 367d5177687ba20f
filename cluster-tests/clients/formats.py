"""Texts with a grammar of their own, for schemathesis: what `format` stands for in /v1/openapi.json."""

import json
import pathlib
import uuid

import schemathesis
from hypothesis import strategies as st

names = st.from_regex(r"\A[a-z][a-z0-9-]{0,9}[a-z0-9]\Z")
ports = st.integers(1, 65_535)
targets = st.builds("{}:{}".format, st.one_of(names, st.ip_addresses(v=4)), ports)
networks = st.builds("{}/{}".format, st.ip_addresses(v=4), st.integers(0, 32))
logins = st.builds("user={},password=secret:{}".format, names, names)

FORMATS = {
    "target": targets,
    "listen": st.sampled_from(["", "0", "127.0.0.1:0"]),
    "probe": st.one_of(st.sampled_from(["", "default", "off"]), st.builds("{}s".format, st.integers(1, 86_400))),
    "callers": st.one_of(st.sampled_from(["", "open", "token"]), networks),
    "postgres": logins,
    "mysql": logins,
    "sqlserver": logins,
    "http": st.sampled_from(["on", "tls=on", "host=shop.corp"]),
    "right": st.builds("{}/{}".format, st.one_of(st.just("site-1"), names), st.one_of(st.just("*"), names)),
    "cursor": st.one_of(st.just(""), st.builds("gwy-0k3v9m2xqd.{}.{}".format, ports, ports)),
    "config": st.one_of(
        st.just("{}"),
        st.builds("resources:\n  {}:\n    target: {}\n".format, names, targets),
    ),
}
for name, strategy in FORMATS.items():
    schemathesis.openapi.format(name, strategy)

# The fuzzer's own user is among these.
SPARED = {user[field] for user in json.loads(pathlib.Path("users.json").read_text())["users"] for field in ("id", "name")}
PROTOCOLS = ("postgres", "mysql", "sqlserver", "http")


@schemathesis.hook
def map_body(context, body):
    """A target speaks one protocol, and a user belongs to one thing. The document has no words for that."""
    if isinstance(body, dict):
        for several in (PROTOCOLS, ("group", "customer"), ("org_only", "customer")):
            for name in [name for name in several if body.get(name)][1:]:
                del body[name]
    return body


@schemathesis.hook
def before_call(context, case, kwargs):
    """Bodies of the phase that goes through the document's examples and bounds have not come by `map_body`."""
    map_body(context, case.body)
    if case.method.upper() != "GET" and str((case.path_parameters or {}).get("user")) in SPARED:
        case.path_parameters["user"] = "nobody"
    # A key is for one change. With the few that are drawn again and again, most changes would not be tried.
    key = (case.headers or {}).get("Idempotency-Key")
    if key and isinstance(key, str):
        case.headers["Idempotency-Key"] = f"{key}{uuid.uuid4()}"
