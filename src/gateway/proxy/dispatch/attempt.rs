//! A single attempt to open a session on one agent or peer gateway.

use std::time::Duration;

use bytes::Bytes;
use warren_records::SessionFailure;
use warren_tunnel::{OpenError, OpenRequest, OpenResult, ResetReason, SessionStream, TunnelHandle};

use super::early_data::{EarlyData, EarlyDataSource};

/// Why an attempt failed.
#[derive(Debug)]
pub(super) enum AttemptError {
    /// The agent rejected the request, and passed none of the caller's bytes to a target.
    Rejected {
        result: OpenResult,
        detail: String,
    },
    /// Like [`Self::Rejected`], as a peer gateway has reported it. `detail` is the whole
    /// description.
    RejectedAtPeer {
        result: OpenResult,
        detail: String,
    },
    /// The tunnel broke. If `data_sent` is true, early data was in flight and may have reached the
    /// target.
    TunnelLost {
        data_sent: bool,
        detail: String,
    },
    Timeout {
        data_sent: bool,
    },
    CallerDisconnected(std::io::Error),
}

/// The tunnel on which a session is opened.
#[derive(Clone, Copy)]
pub(super) struct AttemptTunnel<'a> {
    pub(super) handle: &'a TunnelHandle,
    /// The resource's own resume timeout, if it has one.
    pub(super) resume_timeout: Option<Duration>,
}

/// Opens a session on `tunnel`, and sends `preface` and the early data without waiting for the
/// response. On success, all of `early` has been sent.
///
/// `session_id` is set to the session's ID in the tunnel once the request is sent.
pub(super) async fn try_open(
    tunnel: AttemptTunnel<'_>,
    request: OpenRequest,
    preface: &Bytes,
    early: &mut EarlyData,
    source: EarlyDataSource<'_>,
    session_id: &mut Option<u64>,
) -> Result<SessionStream, AttemptError> {
    let mut data_sent = false;
    let (session, mut response) = tunnel
        .handle
        .open_early(request)
        .await
        .map_err(|error| AttemptError::from_open_error(error, false))?;
    *session_id = Some(session.id());
    if let Some(resume_timeout) = tunnel.resume_timeout {
        session.set_resume_timeout(resume_timeout);
    }

    if !preface.is_empty() {
        // If this fails, the agent's response explains why.
        let _ = session.send_bytes(preface.clone()).await;
    }
    for bytes in early.chunks() {
        data_sent = true;
        if session.send_bytes(bytes.clone()).await.is_err() {
            // The agent's response explains why.
            break;
        }
    }

    let result = loop {
        tokio::select! {
            biased;
            result = &mut response => break result,
            more = early.read_more(source) => match more {
                Ok(bytes) => {
                    data_sent = true;
                    if session.send_bytes(bytes).await.is_err() {
                        break response.await;
                    }
                }
                Err(error) => {
                    session.reset(ResetReason::CallerDisconnected, "caller disconnected while the session was opening");
                    return Err(AttemptError::CallerDisconnected(error));
                }
            },
        }
    };

    result
        .map(|()| session)
        .map_err(|error| AttemptError::from_open_error(error, data_sent))
}

impl AttemptError {
    fn from_open_error(error: OpenError, data_sent: bool) -> Self {
        match error {
            OpenError::Rejected {
                result: OpenResult::AgentTimeout,
                ..
            } => Self::Timeout { data_sent },
            OpenError::Rejected { result, detail } => Self::Rejected { result, detail },
            OpenError::Reset(reset) => Self::TunnelLost {
                data_sent,
                detail: format!("{} ({})", reset.detail, reset.reason),
            },
            OpenError::TunnelLost(closed) => Self::TunnelLost {
                data_sent,
                detail: format!("{} ({})", closed.detail, closed.reason),
            },
        }
    }

    pub(super) fn as_str(&self) -> &'static str {
        self.failure().as_str()
    }

    pub(super) fn failure(&self) -> SessionFailure {
        match self {
            Self::RejectedAtPeer {
                result: OpenResult::AgentTimeout,
                ..
            } => SessionFailure::AgentTimeout,
            Self::Rejected { result, .. } | Self::RejectedAtPeer { result, .. } => {
                SessionFailure::AgentRejected(*result)
            }
            Self::TunnelLost { .. } => SessionFailure::TunnelLost,
            Self::Timeout { .. } => SessionFailure::AgentTimeout,
            Self::CallerDisconnected(_) => SessionFailure::CallerDisconnected,
        }
    }

    /// Returns whether the session may be retried on another agent. It may not if the site's egress
    /// policy denied it, the resource is full, the caller disconnected, or non-idempotent early
    /// data may already have reached a target.
    pub(super) fn may_retry(&self, is_idempotent: bool) -> bool {
        match self {
            Self::Rejected { result, .. } | Self::RejectedAtPeer { result, .. } => {
                !matches!(result, OpenResult::Denied | OpenResult::MaxSessions)
            }
            Self::TunnelLost { data_sent, .. } | Self::Timeout { data_sent, .. } => {
                !data_sent || is_idempotent
            }
            Self::CallerDisconnected(_) => false,
        }
    }

    /// Returns whether the agent was lost or is leaving, which says nothing about the target.
    pub(super) fn is_agent_gone(&self) -> bool {
        matches!(
            self.failure().open_result(),
            OpenResult::AgentTimeout | OpenResult::Draining | OpenResult::TunnelLost
        )
    }

    pub(super) fn is_agent_fault(&self) -> bool {
        match self {
            Self::Rejected { result, .. } => {
                matches!(
                    result,
                    OpenResult::Busy | OpenResult::Internal | OpenResult::TunnelLost
                )
            }
            Self::TunnelLost { .. } | Self::Timeout { .. } => true,
            Self::RejectedAtPeer { .. } | Self::CallerDisconnected(_) => false,
        }
    }

    /// Returns whether the agent reported that it could not connect or log in to the target.
    pub(super) fn is_target_fault(&self) -> bool {
        use OpenResult as R;
        let (Self::Rejected { result, .. } | Self::RejectedAtPeer { result, .. }) = self else {
            return false;
        };
        matches!(
            result,
            R::Refused
                | R::Timeout
                | R::DnsFailed
                | R::Unreachable
                | R::LoginFailed
                | R::LoginUnavailable
        )
    }

    /// Describes the failure for users. `peer` names the agent or gateway that the session was sent
    /// to.
    pub(super) fn describe(&self, peer: &str) -> String {
        match self {
            Self::Rejected { result, detail } if detail.is_empty() => {
                describe_open_result(*result, peer)
            }
            Self::Rejected { result, detail } => {
                format!("{}: {detail}", describe_open_result(*result, peer))
            }
            Self::RejectedAtPeer { detail, .. } => detail.clone(),
            Self::TunnelLost {
                data_sent: true,
                detail,
            } => {
                format!("lost the tunnel to {peer} with caller data in flight: {detail}")
            }
            Self::TunnelLost {
                data_sent: false,
                detail,
            } => format!("lost the tunnel to {peer}: {detail}"),
            Self::Timeout { .. } => describe_open_result(OpenResult::AgentTimeout, peer),
            Self::CallerDisconnected(error) => format!("caller disconnected: {error}"),
        }
    }
}

fn describe_open_result(result: OpenResult, peer: &str) -> String {
    match result {
        OpenResult::Refused => format!("connection failed on {peer}"),
        OpenResult::Timeout => format!("connection from {peer} to the target timed out"),
        OpenResult::AgentTimeout => format!("{peer} did not respond in time"),
        OpenResult::TunnelLost => format!("lost the tunnel to {peer}"),
        OpenResult::DnsFailed => format!("DNS lookup failed on {peer}"),
        OpenResult::Denied => format!("access denied by {peer}"),
        OpenResult::Busy => format!("{peer} is at capacity"),
        OpenResult::MaxSessions => format!("session refused by {peer}"),
        OpenResult::Draining => format!("{peer} is not accepting new sessions"),
        OpenResult::Unknown => format!("resource not available on {peer}"),
        OpenResult::Unreachable => format!("target unreachable from {peer}"),
        OpenResult::LoginFailed | OpenResult::LoginUnavailable => {
            format!("login to the target failed on {peer}")
        }
        OpenResult::SecretNotAllowed => format!("a secret's policy refused the login on {peer}"),
        OpenResult::Ok | OpenResult::Internal | OpenResult::Other(_) => {
            format!("session failed on {peer}")
        }
    }
}
