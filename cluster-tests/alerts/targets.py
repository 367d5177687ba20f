"""The servers at a site. A handler is a function that serves one connection."""
import contextlib
import http.client
import re
import select
import shutil
import signal
import socket
import struct
import time

from system import PORTS, POSTGRES_BIN, Process, run, start_thread, wait_for

PASSWORD = "first-password"


class Server:
    """A TCP server with a thread for each connection."""

    def __init__(self, handler, port=None):
        self.handler, self.port, self.connections = handler, port or next(PORTS), set()
        self.start()

    def start(self):
        self.listener = socket.create_server(("127.0.0.1", self.port))
        start_thread(self.accept, self.listener)

    def stop(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.disconnect()

    def disconnect(self):
        for connection in list(self.connections):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def switch(self, handler):
        """Restarts with another handler, which also ends the connections that an agent keeps in its pool."""
        self.handler = handler
        self.disconnect()

    def accept(self, listener):
        with contextlib.suppress(OSError):
            while True:
                start_thread(self.serve, listener.accept()[0])

    def serve(self, connection):
        self.connections.add(connection)
        with connection, contextlib.suppress(OSError):
            self.handler(connection)
        self.connections.discard(connection)


def reset_on_close(connection):
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def client_leaves_within(connection, seconds):
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(seconds * 1000))


def commands(connection):
    """A line protocol in the style of Redis. It ignores the lines that it does not know."""
    for line in connection.makefile("rb"):
        match line.split():
            case [b"PING"]:
                connection.sendall(b"+OK\r\n")
            case [b"BLPOP", seconds]:
                if client_leaves_within(connection, int(seconds)):
                    return
                connection.sendall(b"+OK\r\n")
            case [b"REPORT", seconds]:
                time.sleep(int(seconds))
                connection.sendall(b"+OK\r\n")
            case [b"QUIT"]:
                connection.sendall(b"+OK\r\n")
                time.sleep(0.2)
                return reset_on_close(connection)
            case [b"CRASH"]:
                return reset_on_close(connection)


def web(status=None):
    """An HTTP server. It answers /STATUS/DELAY with that status after that delay, unless `status` overrides it."""
    def handler(connection):
        stream = connection.makefile("rb")
        while request := stream.readline().decode():
            body_length = int(http.client.parse_headers(stream).get("Content-Length", 0))
            path = re.search(r" /(\d+)/(\d+)", request)
            requested_status, delay = path.groups() if path else ("200", 0)
            if len(stream.read(body_length)) < body_length or client_leaves_within(connection, int(delay)):
                return

            if requested_status == "101":
                connection.sendall(b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
                return commands(connection)
            connection.sendall(f"HTTP/1.1 {status or requested_status} -\r\nContent-Length: 2\r\n\r\nok".encode())
    return handler


def greets(greeting, then=commands):
    def handler(connection):
        connection.sendall(greeting)
        then(connection)
    return handler


def with_idle_timeout(connection):
    connection.settimeout(3)
    commands(connection)


def resets(connection):
    """Waits for a request first, so that a health check that only connects still passes."""
    if connection.recv(4096):
        reset_on_close(connection)


def closes(connection):
    connection.recv(4096)


def frozen(connection):
    """Neither answers nor closes, even after the client has."""
    time.sleep(120)


def relay(address):
    def copy(source, destination):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                destination.sendall(data)
        with contextlib.suppress(OSError):
            destination.shutdown(socket.SHUT_RDWR)

    def handler(connection):
        with socket.create_connection(address) as upstream:
            start_thread(copy, upstream, connection)
            copy(connection, upstream)
    return handler


class Postgres(Process):
    """A server that trusts the user `postgres`. The user `app` needs PASSWORD."""

    def __init__(self, directory):
        self.port = next(PORTS)
        self.url = f"postgres://postgres@127.0.0.1:{self.port}/postgres?sslmode=disable"
        super().__init__(directory, POSTGRES_BIN / "postgres", "-D", ".", f"--port={self.port}", "--fsync=off",
                         "--unix-socket-directories=", user="postgres")

        shutil.chown(directory, "postgres")
        run(POSTGRES_BIN / "initdb", "--no-sync", "--auth=trust", "--encoding=UTF8", directory, user="postgres")
        (directory / "pg_hba.conf").write_text("host all postgres all trust\nhost all app all scram-sha-256\n")
        self.start()
        self.query(f"create role app login password '{PASSWORD}'")

    def start(self):
        super().start()
        wait_for("PostgreSQL", lambda: self.query("select 1"))

    def stop(self):
        super().stop(signal.SIGINT)

    def query(self, *statements, check=True):
        return run(POSTGRES_BIN / "psql", "-XAt", self.url, *(f"--command={sql}" for sql in statements), check=check)
