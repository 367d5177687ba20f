"""Servers that the tests of both SDKs use: an HTTP proxy that injects faults, and a target that half-closes first."""

import base64
import contextlib
import ctypes
import http.server
import socket
import socketserver
import struct
import threading

LOGIN = "user:p%40ss"
SO_ATTACH_FILTER = 26


class Proxy(http.server.BaseHTTPRequestHandler):
    """Serves CONNECT. `GET /MODE` selects a mode:

    - `pass` relays everything.
    - `down` ends all connections with a FIN, as a crash of the gateway would, and refuses new ones.
    - `lose` closes the next connection on which the gateway responds, and then changes to `pass`.
    - `stall` discards the gateway's responses.
    - `silent` drops every packet of the open connections, as a dead host would.
    """

    mode = "pass"
    sockets = []
    lost_responses = 0

    def do_GET(self):
        if self.path == "/lost-responses":
            return self.respond(200, Proxy.lost_responses)
        if self.path == "/uploaded":
            return self.respond(200, Greeter.uploaded)
        Proxy.mode = self.path[1:]
        while Proxy.mode == "down" and Proxy.sockets:
            end(Proxy.sockets.pop())
        while Proxy.mode == "silent" and Proxy.sockets:
            drop_packets(Proxy.sockets.pop())
        self.respond(200, 0)

    def do_CONNECT(self):
        if self.headers["Proxy-Authorization"] != "Basic " + base64.b64encode(b"user:p@ss").decode():
            return self.respond(407, 0)
        if Proxy.mode == "down":
            return self.respond(503, 0)
        with socket.create_connection(self.path.rsplit(":", 1)) as gateway:
            Proxy.sockets += [gateway, self.connection]
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            upload = threading.Thread(target=relay, args=(self.connection, gateway, False), daemon=True)
            upload.start()
            relay(gateway, self.connection, True)
            upload.join()

    def respond(self, status, number):
        self.send_response(status)
        self.send_header("Content-Length", str(len(str(number))))
        self.end_headers()
        self.wfile.write(str(number).encode())

    def log_message(self, *_):
        pass


def relay(source, sink, is_response):
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            if is_response and Proxy.mode == "lose":
                Proxy.mode = "pass"
                Proxy.lost_responses += 1
                break
            if not (is_response and Proxy.mode == "stall"):
                sink.sendall(data)
    end(sink)


def end(connection):
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_WR)


def drop_packets(connection):
    return_zero = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(return_zero)))


class Greeter(socketserver.StreamRequestHandler):
    """Sends `hello`, half-closes, and counts what it receives."""

    uploaded = 0

    def handle(self):
        with contextlib.suppress(OSError):
            self.wfile.write(b"hello")
            end(self.connection)
            size = len(self.rfile.read())
            Greeter.uploaded += size


def serve(handler):
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_address[1]}"


def start():
    """Returns the servers' addresses as environment variables."""
    proxy = serve(Proxy)
    return {"TEST_PROXY": f"http://{LOGIN}@{proxy}", "TEST_CONTROL": f"http://{proxy}", "TEST_GREETER": serve(Greeter)}
