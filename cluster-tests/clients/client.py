# Uses the API by the client that openapi-python-client has generated: `client.py URL CA TOKEN`

import ssl
import sys

from warren_client import AuthenticatedClient
from warren_client.api.groups import groups_create, groups_get
from warren_client.api.resources import resources_create, resources_get, resources_update
from warren_client.models import BalancingPolicy, GroupsCreateBody, Problem, ResourcesCreateBody, ResourcesUpdateBody

url, ca, token = sys.argv[1:]
with AuthenticatedClient(base_url=url, token=token, verify_ssl=ssl.create_default_context(cafile=ca)) as client:
    group = groups_create.sync(client=client, body=GroupsCreateBody(name="python"))
    assert groups_get.sync(group.id, client=client) == group, group

    resources_create.sync("site", client=client, body=ResourcesCreateBody(name="python", target="127.0.0.1:9"))
    shown = resources_get.sync_detailed("site", "python", client=client)
    assert shown.parsed.target == "127.0.0.1:9", shown
    known = shown.headers["etag"]
    change = ResourcesUpdateBody(description="changed")
    changed = resources_update.sync("site", "python", client=client, body=change, if_match=known)
    assert changed.description == "changed", changed
    stale = resources_update.sync_detailed("site", "python", client=client, body=ResourcesUpdateBody(policy=BalancingPolicy.STICKY), if_match=known)
    assert (stale.status_code, stale.parsed.reason) == (412, "revision_conflict"), stale

    missing = groups_get.sync("nowhere", client=client)
    assert isinstance(missing, Problem) and (missing.status, missing.reason) == (404, "unknown_group"), missing
print("python works")
