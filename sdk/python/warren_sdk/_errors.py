"""The SDK's exceptions."""

from typing import Any


class WarrenError(Exception):
    """The base class of the SDK's exceptions. Invalid arguments raise `ValueError` instead."""


class TransportError(WarrenError):
    """The gateway could not be reached or did not respond in time. A change may still have been applied."""


class WaitTimeoutError(WarrenError):
    """No agent became ready in time."""


class WebhookVerificationError(WarrenError):
    """A webhook request has no valid signature, or its timestamp is more than 5 minutes off."""


class TunnelError(WarrenError):
    """A connection to a local port could not be forwarded, or was interrupted."""

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason
        """The gateway's stable code, such as `token_expired`. Empty if the gateway did not reject the connection."""


class ApiError(WarrenError):
    """An error response, with the fields of its problem details (RFC 9457)."""

    def __init__(self, status: int, problem: dict[str, Any]) -> None:
        super().__init__(status, problem)
        self.status = status
        self.reason: str = problem.get("reason", "")
        """A stable code, such as `unknown_group`. Empty if the response came from a proxy or load balancer."""
        self.detail: str = problem.get("detail", "the response is not from a Warren gateway")
        self.field: str | None = problem.get("field")
        """The path of the invalid request field."""
        self.maybe_applied: bool = problem.get("maybe_applied", status >= 500)
        """Whether the change may take effect despite the error."""

    def __str__(self) -> str:
        return f"{self.detail} ({f'{self.status} {self.reason}'.strip()})"


class InvalidRequestError(ApiError):
    """Status 400."""


class AuthenticationError(ApiError):
    """Status 401: the token is missing, invalid or expired."""


class PermissionDeniedError(ApiError):
    """Status 403: the user's role or scope does not allow the operation."""


class NotFoundError(ApiError):
    """Status 404: the object does not exist or is outside the user's scope."""


class ConflictError(ApiError):
    """Status 409 or 412: the name is in use, or the change conflicts with the current state."""


class RateLimitError(ApiError):
    """Status 429."""


class UnavailableError(ApiError):
    """Status 502, 503 or 504: the gateway, its store or the group cannot serve the request now."""


_BY_STATUS: dict[int, type[ApiError]] = {
    400: InvalidRequestError,
    401: AuthenticationError,
    403: PermissionDeniedError,
    404: NotFoundError,
    429: RateLimitError,
    **dict.fromkeys([409, 412], ConflictError),
    **dict.fromkeys([502, 503, 504], UnavailableError),
}


def api_error(status: int, body: object) -> ApiError:
    return _BY_STATUS.get(status, ApiError)(status, body if isinstance(body, dict) else {})


def is_transient(error: WarrenError) -> bool:
    in_progress = isinstance(error, ApiError) and error.reason == "idempotency_key_in_use"
    return in_progress or isinstance(error, TransportError | RateLimitError | UnavailableError)
