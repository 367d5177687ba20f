"""A caller that uses a PostgreSQL connection pool."""

import logging
import threading
import time
from collections import Counter

import psycopg
from psycopg_pool import ConnectionPool

from cluster import eventually
from load import TIMEOUT_SECONDS

CONNECTIONS = 20


def is_shutdown(error):
    # If psycopg reads the end of the connection along with the error, it keeps the message but not the SQLSTATE.
    return error.sqlstate == "57P01" or "closing the connection between transactions" in str(error)


class BusyPool:
    """Runs transactions back to back on every connection of a psycopg pool, for the duration of a `with` block.

    The block fails on any error, except for 57P01 in response to BEGIN, which is safe to retry.
    """

    def __init__(self, conninfo, label):
        # The pool warns about every connection that it replaces.
        logging.getLogger("psycopg.pool").setLevel(logging.ERROR)
        self.label, self.stopped = label, threading.Event()
        self.commits, self.replaced, self.retries, self.cuts, self.errors = [], [], [], [], []
        self.threads = [threading.Thread(target=self._work, daemon=True) for _ in range(CONNECTIONS)]
        self.pool = ConnectionPool(
            conninfo,
            # Otherwise psycopg sends BEGIN along with the first statement, and an error could belong to either.
            kwargs={"autocommit": True},
            min_size=CONNECTIONS,
            timeout=TIMEOUT_SECONDS,
            open=False,
        )

    def __enter__(self):
        eventually("a login succeeds", self._log_in)
        self.pool.open(wait=True)
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, error_type, *_):
        self.stopped.set()
        for thread in self.threads:
            thread.join()
        failed_logins = self.pool.get_stats().get("connections_errors", 0)
        self.pool.close()
        print(
            f"   {self.label}: {len(self.commits)} transactions committed, {len(self.cuts)} cut, "
            f"{len(self.retries)} refused at BEGIN with 57P01, {len(self.errors)} other errors, "
            f"{failed_logins} failed logins, replaced after validation: {dict(Counter(self.replaced))}"
        )
        if not error_type:
            assert not self.cuts, f"transactions were cut: {dict(Counter(self.cuts))}"
            assert not self.errors, f"transactions could not begin: {dict(Counter(self.errors))}"
            assert not failed_logins, "logins failed"
            assert self.commits, "no transaction was committed"

    def _log_in(self):
        try:
            psycopg.connect(self.pool.conninfo).close()
        except psycopg.OperationalError as error:
            raise ConnectionError(error) from error
        return True

    def _work(self):
        while not self.stopped.is_set():
            has_begun = False
            try:
                with self.pool.connection() as connection:
                    if not self._validate(connection):
                        continue
                    connection.execute("begin")
                    has_begun = True
                    for statement in ("select pg_current_xact_id()", "select pg_sleep(0.2)", "commit"):
                        connection.execute(statement)
                self.commits.append(time.monotonic())
            except psycopg.Error as error:
                outcomes = self.cuts if has_begun else self.retries if is_shutdown(error) else self.errors
                outcomes.append(repr(error))

    def _validate(self, connection):
        """Does what `check=ConnectionPool.check_connection` does. Debian 12's psycopg-pool predates that option."""
        try:
            connection.execute("")
        except psycopg.OperationalError as error:
            self.replaced.append("57P01" if is_shutdown(error) else str(error))
        return not connection.closed
