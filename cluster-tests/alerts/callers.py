"""What callers send. A request is a function of an Endpoint that returns whether it got the expected answer.

It may also raise a Failure that says what it got instead.
"""
import contextlib
import http.client
import itertools
import socket
import ssl
import subprocess
import time
from collections import namedtuple

from system import POSTGRES_BIN, Failure, require, start_thread

TIMEOUT = 10
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TLS.check_hostname, TLS.verify_mode = False, ssl.CERT_NONE


class Endpoint(namedtuple("Endpoint", "host port token uses_tls")):
    def connect(self, timeout=TIMEOUT):
        connection = socket.create_connection((self.host, self.port), TIMEOUT)
        if self.uses_tls:
            connection = TLS.wrap_socket(connection)
        connection.settimeout(timeout)
        return connection


class Caller:
    """Sends requests to one resource, and records their results.

    `access` is "token" for one long-lived token, "lease" for a lease per request, or "open" for no credential.
    A plain TCP connection cannot carry a token, so there the token or lease has a dedicated port.
    """
    lease_seconds = 3600

    def __init__(self, deployment, resource, kind, port, access):
        self.deployment, self.resource, self.kind, self.port, self.access = deployment, resource, kind, port, access
        self.name = resource.split("/")[-1]
        self.results, self.errors, self.is_stopped, self.interval = [], [], False, None
        self.grant = self.create_token() if access == "token" else {}

    def create_token(self, *flags):
        if self.kind == "tcp":
            flags += ("--dedicated-port",)
        return self.deployment.cli("callers", "create", self.name, "--allow", self.resource, *flags)

    @contextlib.contextmanager
    def lease(self, host):
        request = {"resource": self.resource, "ttl": f"{self.lease_seconds}s", "dedicated_port": self.kind == "tcp"}
        lease = self.deployment.api(host, "POST", "/v1/leases", request)
        try:
            yield lease
        finally:
            self.deployment.api(host, "DELETE", f"/v1/leases/{lease['caller']['id']}")

    def call(self, request):
        host = self.deployment.pick_gateway()
        try:
            with self.lease(host) if self.access == "lease" else contextlib.nullcontext(self.grant) as grant:
                dedicated = grant.get("caller", {}).get("dedicated_ports")
                port = dedicated[0]["port"] if dedicated else self.port
                require(request(Endpoint(host, port, grant.get("token"), self.kind == "http")), "unexpected answer")
            is_expected = True
        except (OSError, Failure, http.client.HTTPException) as error:
            self.errors.append((time.time(), f"through {host}: {error!r}"))
            is_expected = False
        self.results.append(is_expected)
        return is_expected

    def repeat(self, *requests, every=2):
        """Starts the requests in turn until `is_stopped` is set. A slow request does not delay the next."""
        def loop():
            while not self.is_stopped and not self.deployment.is_closed:
                start_thread(self.call, next(self.requests))
                time.sleep(self.interval)

        self.requests, self.interval = itertools.cycle(requests), every
        start_thread(loop)

    def change_to(self, *requests):
        """Replaces the repeated requests, and forgets the results of the old ones."""
        self.requests = itertools.cycle(requests)
        time.sleep(TIMEOUT)
        self.results.clear()


def fails(request):
    """Expects that `request` does not get its answer."""
    def opposite(endpoint):
        try:
            return not request(endpoint)
        except (OSError, Failure):
            return True
    return opposite


def send(line, answer=b"+OK", wait=TIMEOUT, half_close=False):
    """Sends a line, and expects the answer to start with `answer`. Pass b"" for a close, or None for silence."""
    def request(endpoint):
        with endpoint.connect(wait) as connection:
            connection.sendall(line.format(token=endpoint.token).encode() + b"\r\n")
            if half_close:
                connection.shutdown(socket.SHUT_WR)

            try:
                received = connection.recv(4096)
            except TimeoutError:
                require(answer is None, f"no answer within {wait} s")
                return True
            except ConnectionResetError:
                received = b""
            require(received.startswith(answer) if answer else received == answer, f"received {received}")
            return True
    return request


def get(status, delay=0, give_up=None, token="{token}"):
    """Asks the application for `status` after `delay` seconds. With `give_up`, the caller leaves before that."""
    head = f"GET /{status}/{delay} HTTP/1.1\r\nHost: app\r\nAuthorization: Bearer {token}\r\n"
    if give_up:
        return send(head, None, give_up)
    return send(head, f"HTTP/1.1 {status}".encode(), delay + TIMEOUT)


def websocket(endpoint):
    with endpoint.connect() as connection:
        connection.sendall(f"GET /101/0 HTTP/1.1\r\nHost: app\r\nAuthorization: Bearer {endpoint.token}\r\n"
                           "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n".encode())
        is_upgraded = connection.recv(4096).startswith(b"HTTP/1.1 101")
        time.sleep(5)
        connection.sendall(b"PING\r\n")
        return is_upgraded and connection.recv(4096).startswith(b"+OK")


def aborted_upload(endpoint):
    head = "PUT / HTTP/1.1\r\nHost: app\r\nAuthorization: Bearer {token}\r\nContent-Length: 100000\r\n\r\n"
    return send(head + "the first line", answer=None, wait=1)(endpoint)


def busy_connection(endpoint):
    """Uses one connection until that fails."""
    with endpoint.connect() as connection:
        while connection.send(b"PING\r\n") and connection.recv(4096):
            time.sleep(1)
    return False


def listen(answer):
    """Connects and sends nothing. Expects a greeting that starts with `answer`, or a close for b""."""
    def request(endpoint):
        with endpoint.connect(2 * TIMEOUT) as connection:
            received = connection.recv(4096)
            return received.startswith(answer) if answer else not received
    return request


def port_probe(endpoint):
    socket.create_connection((endpoint.host, endpoint.port), TIMEOUT).close()
    return True


def postgres_client(program, *args, says, **environment):
    def request(endpoint):
        login = {"PGHOST": endpoint.host, "PGPORT": str(endpoint.port), "PGUSER": "app", "PGPASSWORD": endpoint.token,
                 "PGDATABASE": "postgres", "PGSSLMODE": "require", "PGCONNECT_TIMEOUT": str(TIMEOUT)}
        done = subprocess.run([POSTGRES_BIN / program, *args], env=login | environment, capture_output=True, text=True)
        require(says in done.stdout + done.stderr, f"{program} printed: {done.stdout}{done.stderr}")
        return True
    return request


def query(sql="select 1", says="(1 row)", **environment):
    return postgres_client("psql", "-Xc", sql, says=says, **environment)
