"""A multi-tenant application that queries each customer's private database. See docs/guides/embed.md."""

import json
import sys
from pathlib import Path

import psycopg
from warren_sdk import SiteKey, Warren

warren = Warren()  # Reads WARREN_API, WARREN_TOKEN and WARREN_CA.


def sign_up(tenant: str) -> None:
    customer = warren.customers.create(name=tenant)
    group = warren.groups.create(name="site", customer=customer["id"], expected_agents=1)
    token = warren.tokens.create(group=group["id"], max_uses=1, site_key_placeholder=True)
    site_key = SiteKey.generate()
    # This file stands for a row in your database. It holds no secret.
    row = {"customer": customer["id"], "group": group["id"], "public_key": site_key.public_key}
    Path(f"{tenant}.json").write_text(json.dumps(row))
    install = token["install"]["linux"]
    print(install["instructions"], install["command"].replace("<SITE_KEY>", site_key.text), sep="\n", flush=True)
    warren.wait_for_agent(group["id"])
    print("Agent connected.")


def add_database(tenant: str, target: str, database: str, user: str) -> None:
    row, password = json.loads(Path(f"{tenant}.json").read_text()), input()
    warren.set_secret(
        row["group"], "db", password, public_key=row["public_key"], policy={"for": [target], "use": ["database"]}
    )
    warren.resources.create(
        row["group"],
        name="db",
        type="postgres",
        target=target,
        postgres={"user": user, "password": {"secret": "db"}, "database": database},
    )
    for probe in warren.resources.test(row["group"], "db")["results"]:
        print("Connection test:", probe["message"] or probe["result"])


def execute(tenant: str, query: str) -> None:
    row = json.loads(Path(f"{tenant}.json").read_text())
    with warren.lease(f"{row['group']}/db", customer=row["customer"], ttl=60) as lease:
        with psycopg.connect(lease.url, sslrootcert=warren.ca_bundle) as connection:
            print(json.dumps(connection.execute(query).fetchall(), default=str))


match sys.argv[1:]:
    case ["sign-up", tenant]:
        sign_up(tenant)
    case ["add-database", tenant, target, database, user]:
        add_database(tenant, target, database, user)
    case ["execute", tenant, query]:
        execute(tenant, query)
    case _:
        sys.exit("usage: sign-up TENANT | add-database TENANT HOST:PORT DATABASE USER <PASSWORD | execute TENANT QUERY")
