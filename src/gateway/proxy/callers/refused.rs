//! The reasons for rejecting a caller. Callers see these messages.

use axum::{
    body::Body,
    http::{HeaderValue, Response, StatusCode, header},
};
use thiserror::Error;
use warren_protocols::{
    rejection::{Rejection, RejectionKind},
    s3::SignatureError,
};
use warren_store::StoreError;
use warren_tunnel::upgrade::UpgradeError;

use crate::{ends, sessions::Failure};

#[derive(Debug, Error)]
pub(super) enum Refused {
    #[error("token required; send a caller token as the password or as `Bearer TOKEN`")]
    NoToken,
    #[error("invalid token")]
    UnknownToken,
    #[error("invalid caller name or token")]
    WrongProof,
    #[error("this is an agent registration token; use a caller token instead")]
    Registration,
    #[error("CONNECT requires HTTP/1.1")]
    Version,
    #[error("the token for `{caller}` has expired")]
    Ended { caller: String },
    #[error("`{caller}` has the viewer role; connecting to resources requires the operator role")]
    Viewer { caller: String },
    #[error(
        "resource `{requested}` does not exist or `{caller}` is not allowed to use it; allowed resources include {example}"
    )]
    NoRight { caller: String, requested: String, example: String },
    #[error(
        "resource `{requested}` does not exist, or `{caller}` is not allowed to use it; this caller currently \
         has no access to any resources"
    )]
    NoRights { caller: String, requested: String },
    #[error("`{requested}` is ambiguous; specify one of {candidates}")]
    Ambiguous { requested: String, candidates: String },
    #[error("this token has access to multiple databases; set the database name to one of {candidates}")]
    Database { candidates: String },
    #[error("no resource matches the hostname `{host}`")]
    NoHost { host: String },
    #[error(
        "resource `{resource}` does not accept database logins at the gateway; use `warren connect \
         {resource}`, or configure a database account for the resource"
    )]
    NoLogin { resource: String },
    #[error("invalid token: the password must be a caller token, which starts with `wrn_`")]
    NotAToken,
    #[error("invalid access key; run `warren s3-keys` to get the S3 credentials for a token")]
    AccessKey,
    #[error(transparent)]
    Signature(#[from] SignatureError),
    #[error("{detail}")]
    NotOpened { failure: Failure, detail: String },
    #[error("the gateway is shutting down or restarting; try again shortly")]
    Stopping,
    #[error("the gateway has reached the maximum number of caller tunnels")]
    Full,
    #[error("the gateway's store is unavailable")]
    Store(#[source] StoreError),
    #[error(transparent)]
    Upgrade(#[from] UpgradeError),
}

impl Refused {
    /// Returns a stable identifier for metrics and clients.
    pub(super) const fn reason(&self) -> &'static str {
        match self {
            Self::NoToken => "missing_token",
            Self::UnknownToken | Self::WrongProof => "invalid_token",
            Self::Registration | Self::NotAToken | Self::AccessKey => "invalid_token",
            Self::Signature(error) => error.reason(),
            Self::NoHost { .. } => "unknown_resource",
            Self::NoLogin { .. } => "not_a_database",
            Self::Version => "unsupported_http_version",
            Self::Ended { .. } => "token_expired",
            Self::Viewer { .. } => "permission_denied",
            Self::NoRight { .. } | Self::NoRights { .. } => "resource_not_allowed",
            Self::Ambiguous { .. } | Self::Database { .. } => "ambiguous_resource",
            Self::NotOpened { failure, .. } => failure.as_str(),
            Self::Stopping => "stopping",
            Self::Full => "tunnel_limit",
            Self::Store(_) => "store_unavailable",
            Self::Upgrade(_) => "invalid_upgrade",
        }
    }

    /// Converts this error for a client of a login protocol.
    pub(super) fn to_rejection(&self) -> Rejection {
        let kind = match self {
            Self::Full => RejectionKind::Overloaded,
            Self::Stopping | Self::Store(_) => RejectionKind::Unavailable,
            _ if self.status() == StatusCode::UNAUTHORIZED => RejectionKind::InvalidToken,
            _ => RejectionKind::Forbidden,
        };
        match self {
            Self::NoToken => Rejection::new(kind, "token required; use a caller token as the password"),
            _ => Rejection::new(kind, self.to_string()),
        }
    }

    const fn status(&self) -> StatusCode {
        match self {
            Self::Version => StatusCode::HTTP_VERSION_NOT_SUPPORTED,
            Self::NoToken
            | Self::UnknownToken
            | Self::WrongProof
            | Self::Registration
            | Self::NotAToken
            | Self::Ended { .. } => StatusCode::UNAUTHORIZED,
            Self::NoHost { .. } => StatusCode::NOT_FOUND,
            Self::Viewer { .. }
            | Self::NoRight { .. }
            | Self::NoRights { .. }
            | Self::AccessKey
            | Self::Signature(_) => StatusCode::FORBIDDEN,
            Self::Ambiguous { .. } | Self::Database { .. } | Self::NoLogin { .. } | Self::Upgrade(_) => {
                StatusCode::BAD_REQUEST
            }
            Self::NotOpened { .. } => StatusCode::BAD_GATEWAY,
            Self::Stopping | Self::Full | Self::Store(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// Converts this error to an HTTP response. If `is_proxy_request` is set, a 401 becomes a 407.
    pub(super) fn into_response(self, to_proxy: bool) -> Response<Body> {
        let (status, challenge) = match self.status() {
            StatusCode::UNAUTHORIZED if to_proxy => {
                (StatusCode::PROXY_AUTHENTICATION_REQUIRED, Some(header::PROXY_AUTHENTICATE))
            }
            StatusCode::UNAUTHORIZED => (StatusCode::UNAUTHORIZED, Some(header::WWW_AUTHENTICATE)),
            status => (status, None),
        };
        let mut response = ends::refused(status, self.reason(), &self.to_string());
        if let Some(challenge) = challenge {
            response.headers_mut().insert(challenge, HeaderValue::from_static("Basic realm=\"warren\""));
        }
        response
    }
}
