//! Counts, logs and records rejected callers.

use std::{error::Error, net::SocketAddr};

use warren_net::sampled;

use super::refused::Refused;
use crate::{
    metrics::refused_call,
    registry::Registry,
    sessions::{SessionLog, Wanted},
};

#[derive(Debug)]
pub(super) struct RejectionReporter {
    pub(super) registry: Registry,
    pub(super) sessions: SessionLog,
}

impl RejectionReporter {
    /// Reports a rejected caller in the metrics, the log and the list of failed sessions.
    pub(super) fn report(&self, refused: &Refused, from: SocketAddr, wanted: Option<&Wanted>) {
        let reason = refused.reason();
        refused_call(reason);
        sampled!(
            info,
            remote_addr = %from,
            group = wanted.map(|wanted| self.registry.label(wanted.group)).as_deref(),
            resource = wanted.map(|wanted| wanted.resource.as_str()),
            reason,
            error = refused as &dyn Error,
            "caller rejected"
        );
        if let Some(detail) = detail_of(refused) {
            self.sessions.reject(wanted, from, reason, &detail);
        }
    }

    /// Like [`Self::report`], for HTTP. A request without a token is the normal first step of Basic authentication
    /// (RFC 9110, section 11.6.1), so it is only counted.
    pub(super) fn report_http(&self, refused: &Refused, from: SocketAddr, wanted: Option<&Wanted>) {
        match refused {
            Refused::NoToken => refused_call(refused.reason()),
            _ => self.report(refused, from, wanted),
        }
    }
}

/// Returns the text for the resource's customer, or `None` if the session already has a record. The caller
/// may belong to another customer, so the text omits the caller's name, its resources and anything that it
/// sent.
fn detail_of(refused: &Refused) -> Option<String> {
    let text = match refused {
        Refused::NotOpened { .. } => return None,
        Refused::NoToken => "the caller sent no token",
        Refused::Ended { .. } => "the token has expired",
        Refused::Viewer { .. } => "the token belongs to a user with the viewer role",
        Refused::NoRight { .. } | Refused::NoRights { .. } => "the token does not allow this resource",
        Refused::Ambiguous { .. } | Refused::Database { .. } => "the request matches more than one resource",
        Refused::NoHost { .. } => "no resource matches the hostname",
        Refused::NoLogin { .. } => "the resource does not accept this type of database login",
        Refused::AccessKey => "invalid S3 access key",
        Refused::Signature(_) => "invalid or expired S3 signature",
        Refused::Upgrade(_) => "invalid tunnel request",
        Refused::UnknownToken
        | Refused::WrongProof
        | Refused::Registration
        | Refused::NotAToken
        | Refused::Version
        | Refused::Stopping
        | Refused::Full
        | Refused::Store(_) => return Some(refused.to_string()),
    };
    Some(text.to_owned())
}
