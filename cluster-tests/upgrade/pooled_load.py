"""Runs transactions through a connection pool and new connections on each port, until it gets SIGTERM.

Usage: pooled_load.py PORT...

Fails if a query fails, or if a pooled connection is replaced.
"""

import signal
import sys
import threading

import psycopg
import psycopg_pool

POOL_SIZE = 6
stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
backends, connections, errors, threads = [], [], [], []


def repeat(action, target):
    def loop():
        while not stop.wait(0.2):
            try:
                action(target)
            except psycopg.Error as error:
                errors.append(repr(error))

    threads.append(threading.Thread(target=loop))
    threads[-1].start()


def run_transaction(pool):
    with pool.connection() as connection:
        backends.append(connection.execute("select pg_backend_pid(), pg_sleep(0.3)").fetchone()[0])


def connect(database):
    with psycopg.connect(database) as connection:
        connections.append(connection.execute("select 1").fetchone())


for port in sys.argv[1:]:
    database = f"host=127.0.0.1 port={port} user=postgres connect_timeout=20"
    pool = psycopg_pool.ConnectionPool(database, min_size=POOL_SIZE)
    pool.wait(60)
    for _ in range(POOL_SIZE):
        repeat(run_transaction, pool)
    repeat(connect, database)
print("running", flush=True)
for thread in threads:
    thread.join()
resets = len(set(backends)) - POOL_SIZE * len(sys.argv[1:])
print(f"{len(backends)} pooled transactions, {len(connections)} new connections, {resets} resets, errors: {errors[:3]}")
sys.exit(1 if resets or errors else 0)
