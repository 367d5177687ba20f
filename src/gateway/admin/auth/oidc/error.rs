//! Sign-in errors, worded for both the user and the gateway's operator.

use axum::http::StatusCode;
use thiserror::Error;
use warren_identity::IdTokenError;
use warren_problem::Problem;
use warren_store::StoreError;

use super::provider_request::{ProviderRequestError, sanitize};

#[derive(Debug, Error)]
pub(super) enum SignInError {
    #[error("too many sign-ins are in progress; try again in a few seconds")]
    Overloaded,
    #[error("this sign-in attempt has expired or was started in another browser; sign in again")]
    InvalidState,
    #[error("request to the identity provider failed: {0}")]
    Request(#[from] ProviderRequestError),
    #[error("request to the identity provider timed out; try again")]
    Timeout,
    #[error(
        "the identity provider reports its issuer as `{0}`; `oidc.issuer` must match it exactly"
    )]
    IssuerMismatch(String),
    #[error("the identity provider's discovery document is invalid; check `oidc.issuer`")]
    InvalidDiscovery,
    #[error("failed to read the client secret file (`oidc.client_secret_file`)")]
    SecretFile,
    #[error(
        "the identity provider rejected the gateway's client credentials; check `oidc.client_id` and `oidc.client_secret_file`"
    )]
    InvalidClient,
    #[error("the authorization code is invalid or has expired; sign in again")]
    InvalidCode,
    #[error("the identity provider returned an error: {0}")]
    Provider(String),
    #[error("failed to verify the identity provider's response: {0}")]
    IdToken(#[from] IdTokenError),
    #[error("the ID token has no `sub` claim")]
    MissingSubject,
    #[error("no role is assigned to `{0}`; ask your Warren administrator for access")]
    NoRole(String),
    #[error(
        "your role is restricted to {0}, but that scope does not exist; contact your Warren administrator"
    )]
    UnknownScope(String),
    #[error("{}", .0.message)]
    Store(Problem),
}

impl SignInError {
    /// Converts the provider's `error` and `error_description` (RFC 6749, sections 4.1.2.1 and
    /// 5.2).
    pub(super) fn from_oauth_error(error: &str, description: &str) -> Self {
        match error {
            "invalid_client" | "unauthorized_client" => Self::InvalidClient,
            "invalid_grant" => Self::InvalidCode,
            _ if description.is_empty() => Self::Provider(sanitize(error)),
            _ => Self::Provider(sanitize(&format!("{error}: {description}"))),
        }
    }

    /// The message for the sign-in page, which unauthenticated clients can see.
    pub(super) fn public_message(&self) -> String {
        match self {
            Self::Request(ProviderRequestError::Proxy(_)) => {
                "request to the identity provider failed; see the gateway's log for details"
                    .to_owned()
            }
            _ => self.to_string(),
        }
    }

    pub(super) const fn http_status(&self) -> StatusCode {
        match self {
            Self::InvalidState | Self::InvalidCode | Self::Provider(_) => StatusCode::BAD_REQUEST,
            Self::MissingSubject | Self::NoRole(_) | Self::UnknownScope(_) => StatusCode::FORBIDDEN,
            Self::Overloaded | Self::Store(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Request(_)
            | Self::IdToken(_)
            | Self::Timeout
            | Self::IssuerMismatch(_)
            | Self::InvalidDiscovery
            | Self::SecretFile
            | Self::InvalidClient => StatusCode::BAD_GATEWAY,
        }
    }
}

impl From<StoreError> for SignInError {
    fn from(error: StoreError) -> Self {
        Self::Store(error.into())
    }
}
