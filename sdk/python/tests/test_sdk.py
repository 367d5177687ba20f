"""Tests against a real gateway. `sdk/tests/run` has signed up the customer `python` with the example."""

import base64
import contextlib
import http.server
import json
import os
import queue
import socket
import threading
import time
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import httpx
import psycopg
import warren_sdk as sdk
from pyhpke import KEMKey, KEMKeyPair
from warren_sdk import Lease, LocalPort, Warren
from warren_sdk._secrets import SUITE, seal_json

CUSTOMER, GROUP, ECHO = "python", "python/site", "python/site/echo"
PROXY = os.environ["TEST_PROXY"]
TIMEOUT = 60
BEFORE_ALL_EVENTS = "evt_" + "0" * 32

warren = Warren()


def setUpModule() -> None:
    for name in ("echo", "greeter"):
        warren.resources.create(GROUP, name=name, target=os.environ[f"TEST_{name.upper()}"], callers="token")


def control(command: str) -> int:
    return int(httpx.get(f"{os.environ['TEST_CONTROL']}/{command}", verify=False).text)


def connect(endpoint: Lease | LocalPort) -> socket.socket:
    return socket.create_connection((endpoint.host, endpoint.port), TIMEOUT)


def read_all(connection: socket.socket) -> bytes:
    return b"".join(iter(lambda: connection.recv(1 << 16), b""))


def echo(connection: socket.socket) -> bytes:
    connection.sendall(b"x")
    return connection.recv(1)


def eventually(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


def create_and_delete_group(name: str, customer: str = CUSTOMER) -> None:
    warren.groups.delete(warren.groups.create(name=name, customer=customer)["id"])


def seal_vector(vectors: dict[str, str], vector: dict[str, str]) -> str:
    private = SUITE.kem.deserialize_private_key(bytes.fromhex(vector["ephemeral_private_key"]))
    ephemeral = KEMKeyPair(private, KEMKey.from_pyca_cryptography_key(private.raw.public_key()))
    return seal_json(vectors["public_key"], vectors["group_id"], vector["name"], vector["value"], vector["policy"], ephemeral)


class SdkTest(unittest.TestCase):
    def tearDown(self) -> None:
        control("pass")

    def proxied(self, *, max_retries: int = 3, timeout: float = TIMEOUT) -> Warren:
        with mock.patch.dict(os.environ, HTTPS_PROXY=PROXY):
            return self.enterContext(Warren(max_retries=max_retries, timeout=timeout))

    def test_sealing_reproduces_the_published_vectors(self) -> None:
        vectors = json.loads(os.environ["TEST_VECTORS"])
        key = sdk.SiteKey(f" {vectors['site_key']}\n")
        self.assertEqual((key.public_key, sdk.fingerprint(key.public_key)), (vectors["public_key"], vectors["fingerprint"]))
        self.assertNotIn(key.text, repr(key))
        self.assertTrue(vectors["valid"])
        for vector in vectors["valid"]:
            self.assertEqual(seal_vector(vectors, vector), vector["sealed"])

    def test_sealing_cannot_produce_the_invalid_vectors(self) -> None:
        vectors = json.loads(os.environ["TEST_VECTORS"])
        self.assertTrue(vectors["invalid"])
        for invalid in vectors["invalid"]:
            header, _, ciphertext = invalid["sealed"].rpartition(".")
            policy = base64.urlsafe_b64decode(header.rpartition(".")[2] + "==").decode()
            claimed = {"name": invalid["name"], "policy": policy}
            # Each vector either misuses a valid ciphertext, or has an invalid policy.
            if original := next((valid for valid in vectors["valid"] if valid["sealed"].endswith(ciphertext)), None):
                sealed = seal_vector(vectors, original | claimed)
                self.assertTrue(sealed.startswith(f"{header}.") and sealed != invalid["sealed"], invalid["reason"])
            else:
                self.assertRaisesRegex(ValueError, "policy", seal_vector, vectors, vectors["valid"][0] | claimed)

    def test_sealing_is_randomized_and_needs_the_right_key(self) -> None:
        key = sdk.SiteKey.generate()
        policy: sdk.Policy = {"for": ["db:1"], "use": ["database"]}
        self.assertEqual(len({sdk.seal(key.public_key, "grp-1", "a", "b", policy) for _ in range(2)}), 2)
        self.assertRaises(ValueError, sdk.seal, key.text, "grp-1", "a", "b", policy)
        self.assertRaises(ValueError, sdk.seal, key.public_key, "grp-1", "a", "", policy)
        with self.assertRaises(sdk.InvalidRequestError) as raised:
            warren.set_secret(GROUP, "other", "b", public_key=key.public_key, policy=policy)
        self.assertEqual(raised.exception.reason, "unknown_site_key")

    def test_errors_are_typed(self) -> None:
        with self.assertRaises(sdk.NotFoundError) as missing:
            warren.groups.get("no/where")
        self.assertEqual((missing.exception.reason, missing.exception.maybe_applied), ("unknown_group", False))
        with self.assertRaises(sdk.InvalidRequestError) as invalid:
            warren.callers.create(name="a", allow=[ECHO], ttl="soon")
        self.assertEqual(invalid.exception.field, "ttl")
        self.assertRaises(sdk.ConflictError, warren.resources.update, GROUP, "echo", description="a", expected_revision=1)
        self.assertRaises(ValueError, warren.resources.delete, GROUP, "..")
        self.assertRaises(sdk.AuthenticationError, self.enterContext(Warren(token="wrong")).users.whoami)

    def test_untrusted_gateway_is_refused(self) -> None:
        with mock.patch.dict(os.environ, SSL_CERT_FILE=os.environ["WARREN_CA"]), Warren(max_retries=0) as client:
            self.assertRaisesRegex(sdk.TransportError, "certificate", client.users.whoami)
            self.assertRaisesRegex(sdk.TransportError, "certificate", next, client.events(after=BEFORE_ALL_EVENTS))
            with client.forward(ECHO) as local:
                self.assert_reset(local)
                self.assertIn("certificate", str(local.last_error))

    def test_change_is_applied_once_if_its_response_is_lost(self) -> None:
        client, lost = self.proxied(max_retries=8), control("lost-responses")
        client.users.whoami()
        control("lose")
        self.assertEqual(client.groups.create(name="once", customer=CUSTOMER)["name"], "once")
        self.assertEqual(control("lost-responses"), lost + 1)

    def test_waits_time_out(self) -> None:
        group = warren.groups.create(name="empty", customer=CUSTOMER)
        self.assertRaises(sdk.WaitTimeoutError, warren.wait_for_agent, group["id"], timeout=0)
        control("stall")
        self.assertRaisesRegex(sdk.TransportError, "timed out", self.proxied(max_retries=0, timeout=0.1).users.whoami)

    def test_pagination_returns_every_item(self) -> None:
        names = [resource["name"] for resource in warren.resources.list_all(group=GROUP, page_size=2)]
        self.assertEqual(names, ["db", "echo", "greeter"])

    def test_lease_is_released_when_the_block_fails(self) -> None:
        for local_port in (False, True):
            with self.assertRaises(ZeroDivisionError), warren.lease(ECHO, local_port=local_port) as lease:
                connection = self.enterContext(connect(lease))
                self.assertEqual(echo(connection), b"x")
                self.assertNotIn(lease.password, repr(lease))
                raise ZeroDivisionError
            self.assertRaises(sdk.NotFoundError, warren.callers.get, lease.caller)
            self.assertRaises(ConnectionResetError, connection.recv, 1)

    def test_failed_lease_leaves_no_caller(self) -> None:
        warren.customers.create(name="python-other")
        for local_port in (False, True):
            with self.assertRaises(sdk.NotFoundError), warren.lease(f"{GROUP}/none", name="py-failed", local_port=local_port):
                pass
        with self.assertRaises(sdk.ApiError), warren.lease(ECHO, name="py-failed", customer="python-other"):
            pass
        with self.assertRaises(ValueError), warren.lease(ECHO, name="py-failed", customer=""):
            pass
        self.assertEqual(warren.callers.list(search="py-failed")["callers"], [])

    def test_empty_token_or_scope_is_rejected(self) -> None:
        self.assertRaises(ValueError, sdk.Warren, token="")
        self.assertRaises(sdk.ApiError, warren.users.create, name="py-unscoped", role="admin", customer="")

    def test_failed_release_is_logged(self) -> None:
        with self.assertLogs("warren_sdk") as logs, self.proxied(max_retries=0).lease(ECHO):
            control("down")
        self.assertIn("failed to release lease", logs.output[0])

    def test_query_runs_through_a_local_port_and_a_proxy(self) -> None:
        with self.proxied().lease(f"{GROUP}/db", local_port=True) as lease:
            with psycopg.connect(host=lease.host, port=lease.port, user=lease.user, dbname=lease.database) as connection:
                self.assertEqual(connection.execute("SELECT current_user").fetchall(), [("app",)])

    def test_local_port_applies_backpressure_and_forwards_half_close(self) -> None:
        block, sent = os.urandom(1 << 20), 0
        with warren.lease(ECHO, local_port=True) as lease, connect(lease) as connection:
            self.assertEqual(echo(connection), b"x")
            connection.settimeout(0.3)
            with contextlib.suppress(TimeoutError):
                while True:
                    sent += connection.send(block[sent % len(block) :])
                    self.assertLess(sent, 256 << 20)
            connection.settimeout(TIMEOUT)
            connection.shutdown(socket.SHUT_WR)
            self.assertTrue(read_all(connection) == (block * (sent // len(block) + 1))[:sent])

    def test_client_can_send_after_the_target_half_closes(self) -> None:
        with warren.lease(f"{GROUP}/greeter", local_port=True) as lease, connect(lease) as connection:
            self.assertEqual(read_all(connection), b"hello")
            connection.sendall(bytes(300_000))
            connection.shutdown(socket.SHUT_WR)
            eventually(lambda: control("uploaded") == 300_000)

    def test_interrupted_tunnel_resets_the_client(self) -> None:
        with self.proxied().forward(ECHO) as local, connect(local) as connection, self.assertLogs("warren_sdk"):
            self.assertEqual(echo(connection), b"x")
            control("down")
            self.assertRaises(ConnectionResetError, connection.recv, 1)
            self.assertIn("interrupted", str(local.last_error))
            self.assert_reset(local)
            self.assertIn("the proxy responded to CONNECT with 503", str(local.last_error))

    def test_dead_host_resets_waiting_and_sending_clients(self) -> None:
        with self.proxied().forward(ECHO) as local, connect(local) as waiting, connect(local) as sending:
            self.assertEqual(echo(waiting) + echo(sending), b"xx")
            control("silent")
            self.assertRaises(ConnectionResetError, echo, sending)
            self.assertRaises(ConnectionResetError, waiting.recv, 1)

    def test_rejection_is_explained_and_token_file_is_reread(self) -> None:
        token = Path("caller.token")
        token.write_text("wrong")
        with self.assertRaises(KeyError) as raised, Warren(token=f"@{token}") as client, client.forward(ECHO) as local:
            self.assert_reset(local)
            self.assertEqual(local.last_error and local.last_error.reason, "invalid_token")
            token.write_text(warren.callers.create(name="py-file", allow=[ECHO])["token"] + "\n")
            self.assertEqual(echo(self.enterContext(connect(local))), b"x")
            raise KeyError
        self.assertIn("invalid token", raised.exception.__notes__[0])

    def test_events_end_when_the_token_is_revoked(self) -> None:
        token = warren.users.create(name="python-reader", role="viewer")["token"]
        with Warren(token=token) as reader, self.assertRaises(sdk.ApiError) as raised:
            stream = reader.events(after=BEFORE_ALL_EVENTS)
            next(stream)
            warren.users.delete("python-reader")
            list(stream)
        self.assertEqual(raised.exception.status, 401)

    def test_events_resume_without_loss_or_repetition(self) -> None:
        owner = warren.customers.create(name="python-events")["name"]
        stream = self.proxied(max_retries=0).events(customer=owner, type="warren.group.deleted", after=BEFORE_ALL_EVENTS)
        with ThreadPoolExecutor() as pool, self.assertLogs("warren_sdk", "WARNING") as logs:
            create_and_delete_group("first", owner)
            self.assertEqual(next(stream)["data"]["group"]["name"], "first")
            control("down")
            second = pool.submit(next, stream)
            create_and_delete_group("second", owner)
            # The filter must not depend on the name.
            warren.customers.delete(owner)
            eventually(lambda: bool(logs.output))
            control("pass")
            self.assertEqual(second.result()["data"]["group"]["name"], "second")
        # Without `after`, earlier events are skipped.
        create_and_delete_group("earlier")
        eventually(lambda: bool(warren.lifecycle_events.list(customer=CUSTOMER, type="warren.group.deleted")["events"]))
        with ThreadPoolExecutor() as pool, contextlib.closing(warren.events(customer=CUSTOMER, type="warren.group.deleted")) as new:
            event = pool.submit(next, new)
            while not event.done():
                create_and_delete_group("third")
                time.sleep(0.2)
            self.assertEqual(event.result()["data"]["group"]["name"], "third")

    def test_webhook_from_the_gateway_verifies_unless_changed(self) -> None:
        requests: queue.Queue[tuple[bytes, dict[str, str]]] = queue.Queue()

        class Receiver(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                requests.put((self.rfile.read(int(self.headers["Content-Length"])), dict(self.headers)))
                self.wfile.write(b"HTTP/1.0 204 No Content\r\n\r\n")

        with http.server.HTTPServer(("127.0.0.1", 0), Receiver) as server:
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            created = warren.webhooks.create(url=f"http://127.0.0.1:{server.server_port}/", customer=CUSTOMER)
            warren.webhooks.test(created["webhook"]["id"])
            warren.webhooks.delete(created["webhook"]["id"])
            server.shutdown()
        body, headers = requests.get_nowait()
        self.assertRegex(sdk.verify_webhook(created["secret"], body, headers)["type"], "^warren[.]")
        self.assertRaises(sdk.WebhookVerificationError, sdk.verify_webhook, created["secret"], body + b" ", headers)
        self.assertRaises(sdk.WebhookVerificationError, sdk.verify_webhook, created["secret"], body, {})

    def assert_reset(self, local: LocalPort) -> None:
        with self.assertLogs("warren_sdk"), self.assertRaises(ConnectionResetError), connect(local) as connection:
            connection.recv(1)


if __name__ == "__main__":
    unittest.main()
