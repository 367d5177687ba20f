"""The client: the generated operations, and the tasks that take more than one request."""

import contextlib
import threading
import time
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from typing import Self

from . import _events
from ._errors import NotFoundError, WaitTimeoutError, WarrenError, api_error, is_transient
from ._local_port import LocalPort
from ._secrets import Policy, seal
from ._settings import Settings
from ._transport import Transport, logger
from .api import Api, GroupStatus, LifecycleEvent, Secret

POLL_INTERVAL_SECONDS = 0.5
BEFORE_ALL_EVENTS = "evt_" + "0" * 32


@dataclass(frozen=True)
class Lease:
    """Where and how one execution connects to a resource."""

    host: str
    port: int
    user: str
    """Empty for a TCP resource."""
    password: str = field(repr=False)
    """The caller's token, which stops working with the lease. It is not the site's password."""
    database: str
    """The resource's default database, if it has one."""
    url: str = field(repr=False)
    """A connection URL that includes the password. Empty for a local port."""
    caller: str
    """The caller's name in session records and the audit log."""


class Warren(Api):
    """A client of the admin API. It is thread-safe, so create one and share it.

    Each operation is a method, such as `warren.groups.create(name="plant")`. It returns the response as a typed
    dictionary, or raises `ApiError` or `TransportError`.

    Args:
        url: The gateway's URL. Defaults to `WARREN_API`.
        token: An API token, or `@FILE`. Defaults to `WARREN_TOKEN`.
        ca_file: A CA certificate to trust in addition to the system's. Defaults to `WARREN_CA`.
        proxy: An `http://` proxy, or `""` for none. By default, `HTTPS_PROXY` and `NO_PROXY` apply.
        timeout: Seconds to wait for a connection or a response, in each attempt.
        max_retries: How often to repeat a request after a temporary failure. A change is applied only once.
    """

    def __init__(
        self,
        url: str | None = None,
        token: str | None = None,
        *,
        ca_file: str | None = None,
        proxy: str | None = None,
        timeout: float = 35,
        max_retries: int = 3,
    ) -> None:
        self._settings, self._timeout = Settings(url, token, ca_file, proxy), timeout
        self._transport = Transport(self._settings, timeout, max_retries)
        self._ca_bundle_lock = threading.Lock()
        super().__init__(self._transport)

    @property
    def ca_bundle(self) -> str:
        """The path of a file with the CA certificates that this client trusts, for a database driver."""
        # Otherwise, two threads could each create a file, one of which would be deleted at once.
        with self._ca_bundle_lock:
            return self._settings.ca_bundle.name

    def wait_for_agent(self, group: str, *, timeout: float = 600) -> GroupStatus:
        """Waits until the group accepts config changes and one of its agents accepts sessions.

        Raises:
            WaitTimeoutError: That did not happen within `timeout` seconds.
        """
        deadline = time.monotonic() + timeout
        while True:
            try:
                status = self.groups.get_status(group)
                if status["quorum"] and any(agent["status"] in ("active", "degraded") for agent in status["members"]):
                    return status
                problem = status["message"]
            except WarrenError as error:
                if not is_transient(error):
                    raise
                problem = str(error)
            if time.monotonic() >= deadline:
                raise WaitTimeoutError(f"no agent of `{group}` became ready within {timeout:g} seconds: {problem}")
            time.sleep(POLL_INTERVAL_SECONDS)

    def set_secret(self, group: str, name: str, value: str | bytes, *, public_key: str, policy: Policy) -> Secret:
        """Seals a value with its policy and stores it. The gateway sees only ciphertext.

        `public_key` is the public site key. Take it from your own records, because a compromised gateway could
        report a key of its own.
        """
        sealed = seal(public_key, self.groups.get(group)["id"], name, value, policy)
        return self.secrets.set(group, name, sealed_value=sealed)

    @contextlib.contextmanager
    def lease(
        self,
        resource: str,
        *,
        customer: str | None = None,
        ttl: float = 300,
        name: str | None = None,
        allowed_networks: list[str] | None = None,
        local_port: bool = False,
    ) -> Iterator[Lease]:
        """Provides an endpoint for one resource until the `with` block ends, and then closes its connections.

        Args:
            resource: `GROUP_ID/RESOURCE`. `CUSTOMER/GROUP/RESOURCE` also works, but names can be reused.
            customer: If set, the lease fails unless the resource belongs to this customer.
            ttl: Seconds after which the lease expires, even if this process dies or the block is still running.
            name: A unique caller name, such as your execution's ID. Defaults to a random one.
            allowed_networks: The CIDR ranges that can connect to the dedicated port.
            local_port: Listen on 127.0.0.1 and forward through the gateway's HTTPS port, instead of opening a
                dedicated port on the gateway.
        """
        if ttl < 1:
            raise ValueError("`ttl` must be at least 1 second")
        if resource.endswith("*"):
            raise ValueError("a lease is for exactly one resource")
        if customer == "":
            raise ValueError("`customer` must not be empty")
        created = self.leases.create(
            name=name,
            resource=resource,
            customer=customer,
            ttl=f"{round(ttl)}s",
            dedicated_port=not local_port,
            allowed_networks=allowed_networks,
        )
        caller, token = created["caller"], created["token"]
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self._release, caller["id"])
            if not created["endpoints"]:
                detail = f"resource `{resource}` not found"
                raise api_error(404, {"reason": "unknown_resource", "detail": detail})
            endpoint = created["endpoints"][0]
            host, port, url = endpoint["host"], endpoint["port"], endpoint["url"]
            if local_port:
                settings = self._settings.with_token(token)
                local = cleanup.enter_context(LocalPort(settings, endpoint["resource"], 0, self._timeout))
                host, port, url = local.host, local.port, ""
            yield Lease(host, port, endpoint["user"], token, endpoint["database"], url, caller["name"])

    def forward(self, resource: str, *, port: int = 0) -> LocalPort:
        """Opens a local port to a resource with this client's own token, which can be a caller token."""
        return LocalPort(self._settings, resource, port, self._timeout)

    def events(
        self, *, customer: str | None = None, group: str | None = None, type: str | None = None, after: str | None = None
    ) -> Generator[LifecycleEvent, None, None]:
        """Yields lifecycle events in order, and continues without loss after an outage.

        The events start after the one whose ID is `after`, or else when the iteration starts.
        """
        if "" in (customer, group):
            raise ValueError("`customer` and `group` must not be empty")
        # A name stops resolving when its owner is deleted, and can then be reused.
        if customer and not customer.startswith("cus-"):
            customer = self.customers.get(customer)["id"]
        if group and not group.startswith("grp-"):
            group = self.groups.get(group)["id"]
        if not after:
            latest = self.lifecycle_events.list(newest_first=True, page_size=1)["events"]
            after = latest[0]["id"] if latest else BEFORE_ALL_EVENTS
        yield from _events.follow(
            lambda after: self.lifecycle_events.list(customer=customer, group=group, type=type, after=after), after
        )

    def close(self) -> None:
        """Closes the connections to the API."""
        self._transport.http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _release(self, caller_id: str) -> None:
        try:
            # Releasing by ID is idempotent, and a key would cost a round trip to the store.
            self.leases.release(caller_id, idempotency_key="")
        except NotFoundError:
            pass
        except WarrenError as error:
            # Raising would hide the execution's own result.
            logger.warning("failed to release lease %s, which stays valid until it expires: %s", caller_id, error)
