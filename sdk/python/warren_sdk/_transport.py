"""Sends REST requests, with timeouts, idempotent retries and pagination."""

import itertools
import logging
import random
import time
import uuid
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

import httpx

from ._errors import ApiError, TransportError, WarrenError, api_error, is_transient
from ._liveness import DEAD_PEER_SECONDS, KEEPALIVE, tcp_options
from ._settings import Settings

Fields = dict[str, Any]

logger = logging.getLogger("warren_sdk")


class Transport:
    def __init__(self, settings: Settings, timeout: float, max_retries: int) -> None:
        self.settings, self.max_retries = settings, max_retries
        # The gateway reads a request at once, so there is no backpressure to mistake for a dead host.
        options = KEEPALIVE + tcp_options(TCP_USER_TIMEOUT=DEAD_PEER_SECONDS * 1000)
        transport = httpx.HTTPTransport(verify=settings.tls, proxy=settings.proxy, socket_options=options)
        timeouts = httpx.Timeout(timeout, connect=min(timeout, DEAD_PEER_SECONDS))
        self.http = httpx.Client(base_url=settings.url, transport=transport, timeout=timeouts, trust_env=False)

    def request(
        self,
        method: str,
        path: str,
        *,
        query: Fields | None = None,
        body: Fields | None = None,
        idempotency_key: str | None = None,
    ) -> Any:
        """Sends a request, omitting fields that are `None`. An empty `idempotency_key` sends no key."""
        key = str(uuid.uuid4()) if idempotency_key is None and method != "GET" else idempotency_key
        params, content = without_none(query or {}), None if body is None else without_none(body)
        error: WarrenError
        for attempt in itertools.count():
            headers = {"Authorization": self.settings.authorization()} | ({"Idempotency-Key": key} if key else {})
            try:
                response = self.http.request(method, path, params=params, json=content, headers=headers)
            except httpx.RequestError as cause:
                error = self.connection_error(cause)
            else:
                if response.status_code == 204:
                    return None
                if response.is_success and (result := parse_body(response)) is not None:
                    return result
                error = response_error(response)
                # Another attempt would get the same saved response.
                if "idempotent-replayed" in response.headers:
                    break
            if attempt >= self.max_retries or not is_transient(error):
                break
            logger.info("request failed, retrying: %s %s: %s", method, path, error)
            time.sleep(backoff_seconds(attempt))
        raise error

    def paginate(self, path: str, field: str, query: Fields) -> Iterator[Any]:
        query = query | {"page_size": query["page_size"] or 100}
        while True:
            page = self.request("GET", path, query=query)
            yield from page[field]
            if not page["next_page_token"]:
                return
            query["page_token"] = page["next_page_token"]

    def connection_error(self, cause: httpx.RequestError) -> TransportError:
        error = TransportError(f"request to {self.settings.url.netloc.decode()} failed: {str(cause) or type(cause).__name__}")
        error.__cause__ = cause
        return error


def encode_segment(value: str) -> str:
    # These would address a different operation.
    if value in ("", ".", ".."):
        raise ValueError(f"`{value}` is not a valid name or ID")
    return quote(value, safe="")


def response_error(response: httpx.Response) -> ApiError:
    return api_error(response.status_code, parse_body(response))


def parse_body(response: httpx.Response) -> Any:
    try:
        return response.json()
    except ValueError:
        return None


def backoff_seconds(attempt: int) -> float:
    return min(0.5 * 2.0 ** min(attempt, 5), 10) * random.uniform(0.5, 1)


def without_none(fields: Fields) -> Fields:
    return {name: value for name, value in fields.items() if value is not None}
