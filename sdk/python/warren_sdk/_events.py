"""Reads `/v1/events`, and reconnects when the stream ends."""

import time
from collections.abc import Generator, Sequence
from typing import Any, TypedDict

import httpx
from httpx_sse import EventSource

from ._errors import TransportError, WarrenError, api_error, is_transient
from ._transport import Transport, backoff_seconds, logger, response_error

# The gateway sends a keepalive every 15 seconds.
IDLE_TIMEOUT_SECONDS = 45


class WatchEvent(TypedDict):
    """The current response of a watched path."""

    watch: str
    status: int
    """200, or 404 while the object does not exist."""
    body: Any


def stream(transport: Transport, paths: Sequence[str]) -> Generator[WatchEvent, None, None]:
    resume: dict[str, str] = {}
    failures, has_connected = 0, False
    timeout = httpx.Timeout(transport.http.timeout.connect, read=IDLE_TIMEOUT_SECONDS)
    error: WarrenError
    while True:
        headers = {"Authorization": transport.settings.authorization(), **resume}
        try:
            with transport.http.stream(
                "GET", "/v1/events", params={"watch": paths}, headers=headers, timeout=timeout
            ) as response:
                if response.status_code != 200:
                    response.read()
                    raise response_error(response)
                has_connected = True
                for message in EventSource(response).iter_sse():
                    if message.id:
                        resume["Last-Event-ID"] = message.id
                    if not message.data:
                        continue
                    event: WatchEvent = message.json()
                    if event["status"] == 200 or (event["status"] == 404 and event["body"]["reason"] != "unknown_path"):
                        failures = 0
                        yield event
                    # After a server error, the gateway keeps polling the path.
                    elif event["status"] < 500:
                        raise api_error(event["status"], event["body"])
            error = TransportError("the gateway closed the event stream")
        except httpx.RequestError as cause:
            error = transport.connection_error(cause)
        except WarrenError as cause:
            error = cause
        # A wrong URL or CA must not look like a quiet stream.
        if not is_transient(error) or (not has_connected and failures >= transport.max_retries):
            raise error
        logger.warning("event stream interrupted, reconnecting: %s", error)
        time.sleep(backoff_seconds(failures))
        failures += 1
