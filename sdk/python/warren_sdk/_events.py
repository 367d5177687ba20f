"""Follows the list of lifecycle events by cursor."""

import time
from collections.abc import Callable, Generator

from ._errors import ApiError, WarrenError, is_transient
from ._transport import backoff_seconds, logger
from .api import LifecycleEvent, ListLifecycleEvents

POLL_INTERVAL_SECONDS = 1

ListAfter = Callable[[str], ListLifecycleEvents]


def follow(list_after: ListAfter, after: str) -> Generator[LifecycleEvent, None, None]:
    # This request is not repeated indefinitely, because a wrong URL or CA must not look like a lack of events.
    page = list_after(after)
    while True:
        for event in page["events"]:
            after = event["id"]
            yield event
        if not page["next_page_token"]:
            time.sleep(POLL_INTERVAL_SECONDS)
        page = list_until_answered(list_after, after)


def list_until_answered(list_after: ListAfter, after: str) -> ListLifecycleEvents:
    failures = 0
    while True:
        try:
            return list_after(after)
        except WarrenError as error:
            is_server_error = isinstance(error, ApiError) and error.status >= 500
            if not (is_server_error or is_transient(error)):
                raise
            logger.warning("failed to list events, retrying: %s", error)
        time.sleep(backoff_seconds(failures))
        failures += 1
