"""Verifies webhook requests, which are signed according to the Standard Webhooks specification."""

from collections.abc import Iterable
from typing import Protocol, cast

import standardwebhooks

from ._errors import WebhookVerificationError
from .api import LifecycleEvent


class Headers(Protocol):
    """A dictionary, or the request headers of any common web framework."""

    def items(self) -> Iterable[tuple[str, str]]: ...


def verify_webhook(secret: str, body: bytes, headers: Headers) -> LifecycleEvent:
    """Returns the event in a webhook request. `body` must be exactly as received.

    An event can arrive more than once, so ignore IDs that you have already processed.

    Raises:
        WebhookVerificationError: The signature is missing or wrong, or the timestamp is more than 5 minutes off.
    """
    try:
        return cast(LifecycleEvent, standardwebhooks.Webhook(secret).verify(body, dict(headers.items())))
    except standardwebhooks.WebhookVerificationError as error:
        raise WebhookVerificationError(f"invalid webhook request: {error}") from error
