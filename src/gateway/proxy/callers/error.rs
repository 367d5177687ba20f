//! The reasons for rejecting a caller. Callers see these messages.

use axum::{
    body::Body,
    http::{HeaderValue, Response, StatusCode, header},
};
use thiserror::Error;
use warren_access::token_owner::AuthError;
use warren_fleet::client::error_response::failure_response;
use warren_protocols::{
    rejection::{FailureContext, Rejection, RejectionKind},
    s3::SignatureError,
};
use warren_tunnel::accept_websocket::UpgradeError;

use crate::dispatch::OpenFailure;

#[derive(Debug, Error)]
pub(super) enum CallerError {
    #[error(transparent)]
    Auth(#[from] AuthError),
    #[error("CONNECT requires HTTP/1.1")]
    HttpVersion,
    #[error(
        "resource `{requested}` does not exist or `{caller}` is not allowed to use it; allowed resources include {example}"
    )]
    NotAllowed {
        caller: String,
        requested: String,
        example: String,
    },
    #[error(
        "resource `{requested}` does not exist, or `{caller}` is not allowed to use it; this caller currently \
         has no access to any resources"
    )]
    NoResources { caller: String, requested: String },
    #[error("`{requested}` is ambiguous; specify one of {candidates}")]
    Ambiguous {
        requested: String,
        candidates: String,
    },
    #[error(
        "this token has access to multiple databases; set the database name to one of {candidates}"
    )]
    AmbiguousDatabase { candidates: String },
    #[error("an API token cannot be used as a password; create a caller, and use its token")]
    ApiTokenAsPassword,
    #[error("the user name is for a different resource than this endpoint")]
    WrongResource,
    #[error(
        "this token has access to several customers, so the login must name its resource; log in as user `{user}`"
    )]
    ResourceNotNamed { user: String },
    #[error(
        "this token has access to several customers, so it cannot use `{requested}`; name an allowed resource as \
         CUSTOMER.GROUP.RESOURCE"
    )]
    CustomerNotNamed { requested: String },
    #[error("no resource matches the hostname `{host}`")]
    UnknownHost { host: String },
    #[error(
        "resource `{resource}` does not accept database logins at the gateway; use `warren connect \
         {resource}`, or configure a database account for the resource"
    )]
    LoginUnsupported { resource: String },
    #[error("invalid token: the password must be a caller token, which starts with `wrn_`")]
    NotAToken,
    #[error("invalid access key; run `warren s3-keys` to get the S3 credentials for a token")]
    InvalidAccessKey,
    #[error(transparent)]
    Signature(#[from] SignatureError),
    #[error("{}", .0.detail)]
    OpenFailed(OpenFailure),
    #[error("the gateway is shutting down or restarting; try again shortly")]
    Stopping,
    #[error("the gateway has reached the maximum number of caller tunnels")]
    TunnelLimit,
    #[error(transparent)]
    Upgrade(#[from] UpgradeError),
}

impl CallerError {
    /// Returns a stable identifier for metrics and clients.
    pub(super) const fn reason(&self) -> &'static str {
        match self {
            Self::Auth(AuthError::MissingToken) => "missing_token",
            Self::Auth(AuthError::UnknownToken) | Self::Auth(AuthError::InvalidProof) => {
                "invalid_token"
            }
            Self::Auth(AuthError::RegistrationToken) | Self::NotAToken | Self::InvalidAccessKey => {
                "invalid_token"
            }
            Self::Signature(error) => error.reason(),
            Self::UnknownHost { .. } => "unknown_resource",
            Self::LoginUnsupported { .. } => "not_a_database",
            Self::ApiTokenAsPassword => "api_token_not_allowed",
            Self::WrongResource => "wrong_resource",
            Self::ResourceNotNamed { .. } | Self::CustomerNotNamed { .. } => "resource_not_named",
            Self::HttpVersion => "unsupported_http_version",
            Self::Auth(AuthError::TokenExpired { .. }) => "token_expired",
            Self::Auth(AuthError::ViewerRole { .. }) => "permission_denied",
            Self::NotAllowed { .. } | Self::NoResources { .. } => "resource_not_allowed",
            Self::Ambiguous { .. } | Self::AmbiguousDatabase { .. } => "ambiguous_resource",
            Self::OpenFailed(error) => error.failure.as_str(),
            Self::Stopping => "stopping",
            Self::TunnelLimit => "tunnel_limit",
            Self::Auth(AuthError::Store(_)) => warren_records::REASON_STORE_UNAVAILABLE,
            Self::Upgrade(_) => "invalid_upgrade",
        }
    }

    /// Returns whether only the holder of a real token can get this error.
    pub(super) const fn is_after_authentication(&self) -> bool {
        matches!(
            self,
            Self::Auth(AuthError::TokenExpired { .. })
                | Self::Auth(AuthError::ViewerRole { .. })
                | Self::NotAllowed { .. }
                | Self::NoResources { .. }
                | Self::Ambiguous { .. }
                | Self::AmbiguousDatabase { .. }
                | Self::UnknownHost { .. }
                | Self::LoginUnsupported { .. }
                | Self::ApiTokenAsPassword
                | Self::WrongResource
                | Self::ResourceNotNamed { .. }
                | Self::CustomerNotNamed { .. }
                | Self::TunnelLimit
        )
    }

    /// Converts this error for a client of a login protocol.
    pub(super) fn to_rejection(&self, context: FailureContext) -> Rejection {
        let kind = match self {
            Self::TunnelLimit => RejectionKind::Overloaded,
            Self::Stopping | Self::Auth(AuthError::Store(_)) => RejectionKind::Unavailable,
            _ if self.status() == StatusCode::UNAUTHORIZED => RejectionKind::InvalidToken,
            _ => RejectionKind::Forbidden,
        };
        let message = match self {
            Self::Auth(AuthError::MissingToken) => {
                "token required; use a caller token as the password".to_owned()
            }
            _ => self.to_string(),
        };
        Rejection {
            kind,
            message,
            context: Some(context),
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::HttpVersion => StatusCode::HTTP_VERSION_NOT_SUPPORTED,
            Self::Auth(AuthError::MissingToken)
            | Self::Auth(AuthError::UnknownToken)
            | Self::Auth(AuthError::InvalidProof)
            | Self::Auth(AuthError::RegistrationToken)
            | Self::NotAToken
            | Self::Auth(AuthError::TokenExpired { .. }) => StatusCode::UNAUTHORIZED,
            Self::UnknownHost { .. } => StatusCode::NOT_FOUND,
            Self::Auth(AuthError::ViewerRole { .. })
            | Self::NotAllowed { .. }
            | Self::NoResources { .. }
            | Self::ApiTokenAsPassword
            | Self::WrongResource
            | Self::ResourceNotNamed { .. }
            | Self::CustomerNotNamed { .. }
            | Self::InvalidAccessKey
            | Self::Signature(_) => StatusCode::FORBIDDEN,
            Self::Ambiguous { .. }
            | Self::AmbiguousDatabase { .. }
            | Self::LoginUnsupported { .. }
            | Self::Upgrade(_) => StatusCode::BAD_REQUEST,
            Self::OpenFailed(error) => error.failure.http_status(),
            Self::Stopping | Self::TunnelLimit | Self::Auth(AuthError::Store(_)) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
        }
    }

    /// Converts this error to an HTTP response. If `is_proxy_request` is set, a 401 becomes a 407.
    pub(super) fn into_response(
        self,
        context: &FailureContext,
        is_proxy_request: bool,
    ) -> Response<Body> {
        let (status, challenge) = match self.status() {
            StatusCode::UNAUTHORIZED if is_proxy_request => (
                StatusCode::PROXY_AUTHENTICATION_REQUIRED,
                Some(header::PROXY_AUTHENTICATE),
            ),
            StatusCode::UNAUTHORIZED => (StatusCode::UNAUTHORIZED, Some(header::WWW_AUTHENTICATE)),
            status => (status, None),
        };

        let mut response = failure_response(status, context, &self.to_string());
        if let Some(challenge) = challenge {
            response.headers_mut().insert(
                challenge,
                HeaderValue::from_static("Basic realm=\"warren\""),
            );
        }
        response
    }
}
