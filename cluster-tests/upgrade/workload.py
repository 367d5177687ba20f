"""Runs a shell command while real clients use Warren, and fails if any of them notices.

Usage: workload.py HOST COMMAND, on the machine that packaging/systemd/test-upgrade has set up.

The load is a psycopg pool of 30, a HikariCP pool of 10, five streams (LISTEN, pg_recvlogical, pg_dump, sftp and a
WebSocket), and ten new sessions a second.
"""

import asyncio
import collections
import os
import pathlib
import subprocess
import sys
import threading
import time

import psycopg
import psycopg_pool
import websockets

HOST, COMMAND = sys.argv[1:]
DATABASE = f"host={HOST} port=15432 user=app dbname=app sslmode=require connect_timeout=10"
DIRECT = "host=127.0.0.1 port=5433 user=postgres dbname=app"
REPLICATION = f"host={HOST} port=15433 user=postgres dbname=app"
JARS = ":".join(f"/usr/share/java/{name}.jar" for name in ["HikariCP", "postgresql", "slf4j-api", "slf4j-nop"])
POOL_SIZE = 30
# Longer than an old gateway process accepts requests on the connections that it has.
SETTLE_SECONDS = 8

os.environ["PGPASSWORD"] = pathlib.Path("/srv/caller.token").read_text().strip()
done = collections.Counter()
errors = collections.defaultdict(list)
backends = set()


def attempt(name, action):
    try:
        action()
        done[name] += 1
    except Exception as error:
        errors[name].append(repr(error))


def repeat(name, action, pause=0.1):
    def loop():
        while True:
            attempt(name, action)
            time.sleep(pause)

    threading.Thread(target=loop, daemon=True).start()


def stream(name, *command):
    """Starts a program that must keep running. Its output is read slowly, so that it never finishes."""
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)

    def read():
        if not process.stdout.read1(16384):
            raise EOFError(f"exited with {process.wait()}")

    repeat(name, read)
    return process


def run_transaction():
    with pool.connection() as connection:
        backends.add(connection.execute("select pg_backend_pid(), pg_sleep(0.5)").fetchone()[0])


def open_session():
    with psycopg.connect(DATABASE) as connection:
        connection.execute("select 1")


async def exchange_websocket_messages():
    async def echo(socket):
        async for message in socket:
            await socket.send(message)

    async with websockets.serve(echo, "127.0.0.1", 8765):
        # The port refuses connections until a health check has found this server.
        for _ in range(300):
            try:
                socket = await websockets.connect(f"ws://{HOST}:18765")
                break
            except (OSError, websockets.InvalidMessage):
                await asyncio.sleep(0.1)
        while True:
            await socket.send("ping")
            await socket.recv()
            done["websocket"] += 1
            await asyncio.sleep(0.1)


def wait_for_progress():
    names = ["psycopg", "listen", "pg_recvlogical", "pg_dump", "sftp", "websocket", "new sessions"]
    before = done.copy()
    deadline = time.monotonic() + 60
    while stalled := [name for name in names if done[name] <= before[name] and not errors[name]]:
        if time.monotonic() > deadline:
            errors["stalled"] = stalled
            return
        time.sleep(0.1)


def start_session():
    threading.Thread(target=attempt, args=("new sessions", open_session), daemon=True).start()


def download():
    size = os.path.getsize("/tmp/download") if os.path.exists("/tmp/download") else 0
    time.sleep(1)
    while not os.path.exists("/tmp/download") or os.path.getsize("/tmp/download") == size:
        if sftp.poll() is not None:
            raise EOFError(f"exited with {sftp.returncode}")
        time.sleep(0.1)


direct = psycopg.connect(DIRECT, autocommit=True)
direct.execute("select pg_drop_replication_slot(slot_name) from pg_replication_slots")
direct.execute("select pg_create_logical_replication_slot('workload', 'test_decoding')")
repeat("writer", lambda: direct.execute("insert into events values (1); notify events"))

hikari = subprocess.Popen(
    ["java", "-cp", JARS, pathlib.Path(__file__).with_name("HikariWorkload.java"), f"jdbc:postgresql://{HOST}:15432/app?sslmode=require"],
    stdin=subprocess.PIPE,
    stdout=subprocess.PIPE,
    text=True,
)
hikari.stdout.readline()
pool = psycopg_pool.ConnectionPool(DATABASE, min_size=POOL_SIZE)
pool.wait(60)
for _ in range(POOL_SIZE):
    repeat("psycopg", run_transaction)
listener = psycopg.connect(DATABASE, autocommit=True)
listener.execute("listen events")
notifications = listener.notifies()
repeat("listen", lambda: next(notifications), pause=0.01)
pathlib.Path("/tmp/download").unlink(missing_ok=True)
sftp_options = ["-q", "-l", "800", "-i", "/srv/ssh.key", "-o", "StrictHostKeyChecking=no", "-P", "12222"]
sftp = subprocess.Popen(["sftp", *sftp_options, f"root@{HOST}:/srv/large", "/tmp/download"], stdout=subprocess.DEVNULL)
repeat("sftp", download)
programs = [
    sftp,
    stream("pg_recvlogical", "pg_recvlogical", "-d", REPLICATION, "--slot", "workload", "--start", "--no-loop", "-f", "-"),
    stream("pg_dump", "pg_dump", "--table", "big", DATABASE),
]
repeat("websocket", lambda: asyncio.run(exchange_websocket_messages()), pause=60)
repeat("starter", start_session)
wait_for_progress()

started = time.monotonic()
result = subprocess.run(COMMAND, shell=True, capture_output=True, text=True)
seconds = time.monotonic() - started
time.sleep(SETTLE_SECONDS)
wait_for_progress()

# The dump's data may all have been in buffers, so ask the server about its session.
dump = programs.pop()
if direct.execute("select count(*) from pg_stat_activity where query like 'COPY public.big%'").fetchone()[0] != 1:
    errors["pg_dump"].append("its session has ended")
hikari_backends, done["hikari"], hikari_errors = map(int, hikari.communicate("")[0].split())
resets = len(backends) - POOL_SIZE + hikari_backends - 10
failures = {name: (len(messages), messages[0]) for name, messages in errors.items() if messages}
print(f"{seconds:.1f} s, {resets} pooled connections reset, {hikari_errors} HikariCP errors, other errors: {failures or 'none'}")
print(f"{done['psycopg']} + {done['hikari']} pooled queries, {done['new sessions']} new sessions")
if result.returncode:
    print(result.stdout, result.stderr)
sys.stdout.flush()
for program in [*programs, dump]:
    program.kill()
# The threads never end.
os._exit(1 if resets > 0 or hikari_errors or failures or result.returncode else 0)
