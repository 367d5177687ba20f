"""The Warren SDK. Start with `Warren`. The types of the API's objects are in `warren_sdk.api`."""

from . import api
from ._client import Lease, Warren
from ._errors import (
    ApiError,
    AuthenticationError,
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    RateLimitError,
    TransportError,
    TunnelError,
    UnavailableError,
    WaitTimeoutError,
    WarrenError,
    WebhookVerificationError,
)
from ._local_port import LocalPort
from ._secrets import Policy, SiteKey, fingerprint, seal
from ._webhooks import verify_webhook

__all__ = [
    "ApiError",
    "AuthenticationError",
    "ConflictError",
    "InvalidRequestError",
    "Lease",
    "LocalPort",
    "NotFoundError",
    "PermissionDeniedError",
    "Policy",
    "RateLimitError",
    "SiteKey",
    "TransportError",
    "TunnelError",
    "UnavailableError",
    "WaitTimeoutError",
    "Warren",
    "WarrenError",
    "WebhookVerificationError",
    "api",
    "fingerprint",
    "seal",
    "verify_webhook",
]
