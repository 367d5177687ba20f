//! Why the gateway refuses a caller. People read these sentences in a proxy's answer.

use axum::{
    body::Body,
    http::{HeaderValue, Response, StatusCode, header},
};
use thiserror::Error;
use warren_access::s3::SignatureError;
use warren_store::StoreError;
use warren_tunnel::upgrade::UpgradeError;

use crate::{ends, sessions::Failure};

#[derive(Debug, Error)]
pub(super) enum Refused {
    #[error("a caller's token is needed, as the password of the login or as `Bearer TOKEN`")]
    NoToken,
    #[error("token is not known to this gateway")]
    UnknownToken,
    #[error(
        "no caller of this name has this token; one from before the gateway's last upgrade may need `warren callers rotate`"
    )]
    WrongProof,
    #[error("this token lets agents enrol; a caller's is made by `warren callers create`")]
    Registration,
    #[error("CONNECT is taken over HTTP/1.1 only")]
    Version,
    #[error("token of `{who}` has ended")]
    Ended { who: String },
    #[error("`{who}` is a viewer, whoever uses resources needs the role operator")]
    Viewer { who: String },
    #[error("too many wrong tokens came from this address, ask again in a few seconds")]
    TooMany,
    #[error("`{who}` may use no resource `{wanted}`; such as {example} would be one")]
    NoRight { who: String, wanted: String, example: String },
    #[error("`{who}` may use no resource `{wanted}`, and none at all at this moment")]
    NoRights { who: String, wanted: String },
    #[error("`{wanted}` may be any of {all}: name one")]
    Ambiguous { wanted: String, all: String },
    #[error("this token is for several databases: name one of {all} as the database")]
    Database { all: String },
    #[error("no resource has the host name `{host}`")]
    NoHost { host: String },
    #[error(
        "`{resource}` takes no logins here: use `warren connect {resource}`, or give the resource an account with --postgres or --sqlserver"
    )]
    NoLogin { resource: String },
    #[error("the password that came is no caller's token, which begins with `wrn_`")]
    NotAToken,
    #[error("this access key is none of this gateway's: `warren s3-keys` prints those of a token")]
    AccessKey,
    #[error(transparent)]
    Signature(#[from] SignatureError),
    #[error("{detail}")]
    NotOpened { failure: Failure, detail: String },
    #[error("gateway stops or is restarted, try again in a moment")]
    Stopping,
    #[error("gateway has as many tunnels of callers as it may")]
    Full,
    #[error("gateway's store does not answer")]
    Store(#[source] StoreError),
    #[error(transparent)]
    Upgrade(#[from] UpgradeError),
}

impl Refused {
    /// A stable identifier, for metrics and programs.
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
            Self::TooMany => "rate_limited",
            Self::NoRight { .. } | Self::NoRights { .. } => "resource_not_allowed",
            Self::Ambiguous { .. } | Self::Database { .. } => "ambiguous_resource",
            Self::NotOpened { failure, .. } => failure.as_str(),
            Self::Stopping => "stopping",
            Self::Full => "tunnel_limit",
            Self::Store(_) => "store_unavailable",
            Self::Upgrade(_) => "invalid_upgrade",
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
            Self::TooMany => StatusCode::TOO_MANY_REQUESTS,
            Self::Ambiguous { .. } | Self::Database { .. } | Self::NoLogin { .. } | Self::Upgrade(_) => {
                StatusCode::BAD_REQUEST
            }
            Self::NotOpened { .. } => StatusCode::BAD_GATEWAY,
            Self::Stopping | Self::Full | Self::Store(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// `to_proxy`: the caller uses the gateway as a proxy, so the answer asks for a proxy login.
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
