//! Sign-in errors, worded for both the user and the gateway's operator.

use axum::http::StatusCode;
use thiserror::Error;
use warren_identity::IdTokenError;
use warren_store::StoreError;

use super::http::{AskError, plain};
use crate::error::Problem;

#[derive(Debug, Error)]
pub(super) enum LoginError {
    #[error("too many sign-ins are in progress; try again in a few seconds")]
    Crowded,
    #[error("this sign-in attempt has expired or was started in another browser; sign in again")]
    NotBegun,
    #[error("request to the identity provider failed: {0}")]
    Ask(#[from] AskError),
    #[error("request to the identity provider timed out; try again")]
    Late,
    #[error("the identity provider reports its issuer as `{0}`; `oidc.issuer` must match it exactly")]
    OtherIssuer(String),
    #[error("the identity provider's discovery document is invalid; check `oidc.issuer`")]
    NoLogin,
    #[error("failed to read the client secret file (`oidc.client_secret_file`)")]
    SecretFile,
    #[error(
        "the identity provider rejected the gateway's client credentials; check `oidc.client_id` and `oidc.client_secret_file`"
    )]
    Secret,
    #[error("the authorization code is invalid or has expired; sign in again")]
    Code,
    #[error("the identity provider returned an error: {0}")]
    Refused(String),
    #[error("failed to verify the identity provider's response: {0}")]
    IdToken(#[from] IdTokenError),
    #[error("the ID token has no `sub` claim")]
    Nameless,
    #[error("no role is assigned to `{0}`; ask your Warren administrator for access")]
    NoRole(String),
    #[error(
        "your role is restricted to {0}, but that scope does not exist; contact your Warren administrator"
    )]
    Nowhere(String),
    #[error("{}", .0.message)]
    Store(Problem),
}

impl LoginError {
    /// Converts the provider's `error` and `error_description` (RFC 6749, sections 4.1.2.1 and 5.2).
    pub(super) fn refused(error: &str, description: &str) -> Self {
        match error {
            "invalid_client" | "unauthorized_client" => Self::Secret,
            "invalid_grant" => Self::Code,
            _ if description.is_empty() => Self::Refused(plain(error)),
            _ => Self::Refused(plain(&format!("{error}: {description}"))),
        }
    }

    pub(super) const fn status(&self) -> StatusCode {
        match self {
            Self::NotBegun | Self::Code | Self::Refused(_) => StatusCode::BAD_REQUEST,
            Self::Nameless | Self::NoRole(_) | Self::Nowhere(_) => StatusCode::FORBIDDEN,
            Self::Crowded | Self::Store(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Ask(_)
            | Self::IdToken(_)
            | Self::Late
            | Self::OtherIssuer(_)
            | Self::NoLogin
            | Self::SecretFile
            | Self::Secret => StatusCode::BAD_GATEWAY,
        }
    }
}

impl From<StoreError> for LoginError {
    fn from(error: StoreError) -> Self {
        Self::Store(error.into())
    }
}
