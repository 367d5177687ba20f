"""The target and the caller."""

import itertools
import socket
import socketserver
import threading
import time
from collections import Counter

SESSIONS_PER_SECOND = 10
POOLED_CONNECTIONS = 6
TIMEOUT_SECONDS = 10
# The node keeps routing a source port to a deleted pod: for 10 seconds after a reset, and for two minutes after an
# unanswered SYN (findings/conntrack-reset-keeps-backend.sh shows the first). So the caller reuses no port that soon.
SOURCE_PORTS = itertools.cycle(range(20_000, 30_000))


class EchoTarget(socketserver.ThreadingTCPServer):
    """An echo server at db.internal:5432."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = 128

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            try:
                while data := self.request.recv(4096):
                    self.request.sendall(data)
            except OSError:
                pass

    def __init__(self):
        super().__init__(("10.99.0.1", 5432), self.Handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def stop(self):
        self.shutdown()
        self.server_close()


def round_trip(connection):
    connection.sendall(b"q")
    if connection.recv(1) != b"q":
        raise ConnectionAbortedError


def query(address):
    """Opens one session and returns True, or raises OSError."""
    with socket.create_connection(address, TIMEOUT_SECONDS) as connection:
        round_trip(connection)
    return True


class Caller:
    """Opens sessions at a fixed rate and holds pooled connections, for the duration of a `with` block.

    The block ends only after three seconds without a failure. It then fails if any new session has failed,
    unless `outage` is set. The gap is the longest time without a successful new session.
    """

    def __init__(self, address, label, outage=False, pooled=POOLED_CONNECTIONS):
        self.address, self.label, self.outage, self.pooled = address, label, outage, pooled
        self.successes, self.failures, self.cuts, self.threads = [], [], [], []
        self.stopped = threading.Event()

    def __enter__(self):
        self.started = time.monotonic()
        self._spawn(self._open_sessions)
        for _ in range(self.pooled):
            self._spawn(self._hold_connection)
        time.sleep(1)
        return self

    def __exit__(self, error_type, *_):
        deadline = time.monotonic() + 120
        while not error_type and time.monotonic() < deadline:
            failed, succeeded = len(self.failures), len(self.successes)
            time.sleep(3)
            if len(self.failures) == failed and len(self.successes) > succeeded:
                break
        self.stopped.set()
        times = sorted([self.started, *self.successes, time.monotonic()])
        for thread in self.threads:
            thread.join()
        gap, gap_start = max((later - earlier, earlier) for earlier, later in zip(times, times[1:]))
        print(
            f"   {self.label}: {len(self.failures)} of {len(self.failures) + len(self.successes)} new sessions "
            f"failed, gap {gap:.1f} s (at {gap_start - self.started:.0f} s), {len(self.cuts)} pooled connections cut"
        )
        if not error_type:
            assert time.monotonic() < deadline, "sessions did not recover"
            assert self.outage or not self.failures, f"sessions failed: {dict(Counter(self.failures))}"

    def _spawn(self, function):
        thread = threading.Thread(target=function, daemon=True)
        thread.start()
        self.threads.append(thread)

    def _open_sessions(self):
        while not self.stopped.wait(1 / SESSIONS_PER_SECOND):
            self._spawn(self._open_session)

    def _open_session(self):
        opened, step = time.monotonic() - self.started, "connect"
        try:
            with socket.create_connection(self.address, TIMEOUT_SECONDS, ("", next(SOURCE_PORTS))) as connection:
                step = f"round trip from port {connection.getsockname()[1]}"
                round_trip(connection)
            self.successes.append(time.monotonic())
        except OSError as error:
            self.failures.append(f"{type(error).__name__} in {step} at {opened:.0f} s")

    def _hold_connection(self):
        while not self.stopped.wait(0.2):
            was_open = False
            try:
                with socket.create_connection(self.address, TIMEOUT_SECONDS, ("", next(SOURCE_PORTS))) as connection:
                    while not self.stopped.wait(1 if was_open else 0):
                        round_trip(connection)
                        was_open = True
            except OSError:
                if was_open:
                    self.cuts.append(time.monotonic())
