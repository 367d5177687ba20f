//! The result of one attempt to deliver an event, to any destination.

use std::{io, time::Duration};

use thiserror::Error;
use tokio::time::timeout;
use warren_net::http_client::HttpError;

use crate::signature::InvalidWebhookSecret;

/// Timeout for a test event, for which a user is waiting.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(8);

/// A successful attempt.
#[derive(Debug, Default)]
pub(crate) struct Accepted {
    /// The 2xx status, or `None` for an email.
    pub status: Option<u16>,
    /// Describes the email recipients that were rejected permanently. Empty if there are none.
    pub warning: String,
}

/// Why an attempt failed. The destination's owner sees the message, and only the log has the
/// source.
#[derive(Debug, Error)]
pub enum DeliveryError {
    /// The response's status is not 2xx.
    #[error("{origin} returned HTTP {status}{}", if (300..400).contains(.status) { " (redirects are not followed)" } else { "" })]
    Status {
        origin: String,
        status: u16,
        retry_after: Option<Duration>,
    },
    #[error("timed out after {}s", .0.as_secs())]
    Timeout(Duration),
    #[error(transparent)]
    Connection(HttpError),
    /// Has the same message as [`Self::Forbidden`], so that it does not reveal which internal names
    /// exist.
    #[error("{host} does not resolve to an address that webhooks may use")]
    Dns { host: String, source: io::Error },
    #[error("{host} does not resolve to an address that webhooks may use")]
    Forbidden { host: String },
    #[error("too many requests to webhooks are in progress; try again later")]
    Overloaded,
    /// Only for a receiver, because it names the gateway's files.
    #[error(transparent)]
    Receiver(#[from] ReceiverError),
    /// A temporary failure. The retry goes to the recipients in `remaining`.
    #[error("{reason}")]
    Email {
        reason: String,
        remaining: Vec<String>,
    },
    /// A permanent failure, which is not retried.
    #[error("{0}")]
    Rejected(String),
    #[error("the gateway failed to send the request; see the gateway log for details")]
    Internal(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl DeliveryError {
    pub(crate) const fn metric_label(&self) -> &'static str {
        match self {
            Self::Status { .. } => "status",
            Self::Timeout(_) => "timeout",
            Self::Connection(_) => "connection",
            Self::Dns { .. } => "dns",
            Self::Forbidden { .. } => "forbidden",
            Self::Overloaded => "overloaded",
            Self::Receiver(_) | Self::Email { .. } | Self::Rejected(_) | Self::Internal(_) => {
                "internal"
            }
        }
    }
}

pub(crate) fn internal(error: impl std::error::Error + Send + Sync + 'static) -> DeliveryError {
    DeliveryError::Internal(Box::new(error))
}

pub(crate) async fn with_timeout(
    limit: Duration,
    attempt: impl Future<Output = Result<Accepted, DeliveryError>>,
) -> Result<Accepted, DeliveryError> {
    timeout(limit, attempt)
        .await
        .map_err(|_| DeliveryError::Timeout(limit))?
}

/// Why a receiver's files or its webhook could not be used. Messages never include the URL's path,
/// which may be a secret.
#[derive(Debug, Error)]
pub enum ReceiverError {
    #[error("failed to read {path}: {source}")]
    Read { path: String, source: io::Error },
    #[error("invalid webhook secret in {path}: {source}")]
    Secret {
        path: String,
        source: InvalidWebhookSecret,
    },
    #[error("{path} does not contain a valid webhook URL")]
    Url { path: String },
    #[error("{}{}", .0, .0.ca_advice("ca"))]
    Http(HttpError),
}
