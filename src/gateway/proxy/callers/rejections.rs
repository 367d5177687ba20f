//! Counts, logs and records rejected callers.

use std::{error::Error, net::SocketAddr};

use warren_net::sampled;

use super::error::CallerError;
use crate::{
    metrics::count_rejected_request,
    registry::Registry,
    sessions::{ResourceKey, SessionLog},
};

#[derive(Debug)]
pub(super) struct RejectionReporter {
    pub(super) registry: Registry,
    pub(super) sessions: SessionLog,
}

impl RejectionReporter {
    /// Reports a rejected caller in the metrics, the log and the list of failed sessions.
    pub(super) fn report(&self, error: &CallerError, remote_addr: SocketAddr, key: Option<&ResourceKey>) {
        let reason = error.reason();
        count_rejected_request(reason);
        sampled!(
            info,
            %remote_addr,
            group = key.map(|key| self.registry.group_label(key.group)).as_deref(),
            resource = key.map(|key| key.resource.as_str()),
            reason,
            error = error as &dyn Error,
            "caller rejected"
        );
        if let Some(detail) = customer_visible_detail(error) {
            self.sessions.record_rejection(key, remote_addr, reason, &detail);
        }
    }

    /// Like [`Self::report`], for HTTP. A request without a token is the normal first step of Basic
    /// authentication (RFC 9110, section 11.6.1), so it is only counted.
    pub(super) fn report_http(
        &self,
        error: &CallerError,
        remote_addr: SocketAddr,
        key: Option<&ResourceKey>,
    ) {
        match error {
            CallerError::MissingToken => count_rejected_request(error.reason()),
            _ => self.report(error, remote_addr, key),
        }
    }
}

/// Returns a description of the rejection that the resource's customer may see, or `None` if the session
/// already has a record. The caller may belong to another customer, so the text omits the caller's name, its
/// resources and anything that it sent.
fn customer_visible_detail(error: &CallerError) -> Option<String> {
    let text = match error {
        CallerError::OpenFailed { .. } => return None,
        CallerError::MissingToken => "the caller sent no token",
        CallerError::TokenExpired { .. } => "the token has expired",
        CallerError::ViewerRole { .. } => "the token belongs to a user with the viewer role",
        CallerError::NotAllowed { .. } | CallerError::NoResources { .. } => {
            "the token does not allow this resource"
        }
        CallerError::Ambiguous { .. } | CallerError::AmbiguousDatabase { .. } => {
            "the request matches more than one resource"
        }
        CallerError::UnknownHost { .. } => "no resource matches the hostname",
        CallerError::LoginUnsupported { .. } => "the resource does not accept this type of database login",
        CallerError::InvalidAccessKey => "invalid S3 access key",
        CallerError::Signature(_) => "invalid or expired S3 signature",
        CallerError::Upgrade(_) => "invalid tunnel request",
        CallerError::UnknownToken
        | CallerError::InvalidProof
        | CallerError::RegistrationToken
        | CallerError::NotAToken
        | CallerError::HttpVersion
        | CallerError::Stopping
        | CallerError::TunnelLimit
        | CallerError::Store(_) => return Some(error.to_string()),
    };
    Some(text.to_owned())
}
