//! A single attempt to open a session on one agent.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use warren_tunnel::{Handle, OpenAnswer, OpenError, OpenRequest, OpenResult, ResetReason, SessionStream};

use super::early::{Caller, Early};
use crate::sessions::Failure;

/// Why an attempt failed.
#[derive(Debug)]
pub(super) enum Failed {
    /// The agent rejected the request, and passed none of the caller's bytes to a target.
    Answered {
        result: OpenResult,
        detail: String,
    },
    /// The tunnel broke. If `data_sent` is true, early data was in flight and may have reached the target.
    TunnelLost {
        said: bool,
        detail: String,
    },
    NoAnswer {
        said: bool,
        after: Duration,
    },
    CallerGone(std::io::Error),
}

/// Opens a session on `tunnel`, and sends `preface` and the early data without waiting for the response. On
/// success, all of `early` has been sent.
///
/// `number` is set to the session's ID in the tunnel once the request is sent.
pub(super) async fn attempt(
    tunnel: &Handle,
    request: OpenRequest,
    preface: &Bytes,
    early: &mut Early,
    caller: Caller<'_>,
    within: Duration,
    number: &mut Option<u64>,
) -> Result<SessionStream, Failed> {
    let mut said = false;
    match timeout(within, open(tunnel, request, preface, early, caller, &mut said, number)).await {
        Ok(outcome) => outcome,
        Err(_) => Err(Failed::NoAnswer { said, after: within }),
    }
}

async fn open(
    tunnel: &Handle,
    request: OpenRequest,
    preface: &Bytes,
    early: &mut Early,
    caller: Caller<'_>,
    said: &mut bool,
    number: &mut Option<u64>,
) -> Result<SessionStream, Failed> {
    let (session, mut answer) = tunnel.open_early(request).await.map_err(|error| Failed::of(error, false))?;
    *number = Some(session.id());
    // If this fails, the agent's response explains why.
    let _ = send(&session, preface).await;
    for bytes in early.kept() {
        *said = true;
        if session.send_bytes(bytes.clone()).await.is_err() {
            // The agent's response explains why.
            break;
        }
    }
    loop {
        tokio::select! {
            biased;
            answered = &mut answer => return finish(session, answered, *said),
            more = early.more(caller) => match more {
                Ok(bytes) => {
                    *said = true;
                    if session.send_bytes(bytes).await.is_err() {
                        return finish_late(session, answer).await;
                    }
                }
                Err(error) => {
                    session.reset(ResetReason::CallerGone, "caller disconnected while the session was opening");
                    return Err(Failed::CallerGone(error));
                }
            },
        }
    }
}

async fn send(session: &SessionStream, preface: &Bytes) -> std::io::Result<()> {
    if preface.is_empty() { Ok(()) } else { session.send_bytes(preface.clone()).await }
}

async fn finish_late(session: SessionStream, answer: OpenAnswer) -> Result<SessionStream, Failed> {
    let answered = answer.await;
    finish(session, answered, true)
}

fn finish(
    session: SessionStream,
    answered: Result<(), OpenError>,
    said: bool,
) -> Result<SessionStream, Failed> {
    answered.map(|()| session).map_err(|error| Failed::of(error, said))
}

impl Failed {
    pub(super) fn of(error: OpenError, said: bool) -> Self {
        match error {
            OpenError::Answered { result, detail } => Self::Answered { result, detail },
            OpenError::Cut(cut) => {
                Self::TunnelLost { said, detail: format!("{} ({})", cut.detail, cut.reason) }
            }
            OpenError::TunnelLost(closed) => {
                Self::TunnelLost { said, detail: format!("{} ({})", closed.detail, closed.reason) }
            }
        }
    }

    pub(super) fn as_str(&self) -> &'static str {
        self.failure().as_str()
    }

    pub(super) fn failure(&self) -> Failure {
        match self {
            Self::Answered { result, .. } => Failure::Answered(*result),
            Self::TunnelLost { .. } => Failure::TunnelLost,
            Self::NoAnswer { .. } => Failure::NoAnswer,
            Self::CallerGone(_) => Failure::CallerGone,
        }
    }

    /// Returns whether another agent may be tried. That requires that no early data can have reached a
    /// target, or that it is safe to repeat. A denial by the site's egress policy is final.
    pub(super) fn may_retry(&self, may_repeat: bool) -> bool {
        match self {
            Self::Answered { result, .. } => *result != OpenResult::Denied,
            Self::TunnelLost { said, .. } | Self::NoAnswer { said, .. } => !said || may_repeat,
            Self::CallerGone(_) => false,
        }
    }

    pub(super) fn is_members_fault(&self) -> bool {
        match self {
            Self::Answered { result, .. } => matches!(result, OpenResult::Busy | OpenResult::Internal),
            Self::TunnelLost { .. } | Self::NoAnswer { .. } => true,
            Self::CallerGone(_) => false,
        }
    }

    /// Returns whether the failure points to the target, unless another agent reaches it.
    pub(super) fn is_targets_fault(&self) -> bool {
        use OpenResult as R;
        matches!(
            self,
            Self::Answered { result: R::Refused | R::Timeout | R::Dns | R::Unreachable | R::Login, .. }
        )
    }
}

impl Failed {
    /// Describes the failure for users. `peer` names the agent or gateway that the session was sent to.
    pub(super) fn describe(&self, peer: &str) -> String {
        match self {
            Self::Answered { result, detail } if detail.is_empty() => summary(*result, peer),
            Self::Answered { result, detail } => format!("{}: {detail}", summary(*result, peer)),
            Self::TunnelLost { said: true, detail } => {
                format!("lost the tunnel to {peer} with caller data in flight: {detail}")
            }
            Self::TunnelLost { said: false, detail } => format!("lost the tunnel to {peer}: {detail}"),
            Self::NoAnswer { after, .. } => format!("{peer} did not respond within {}s", after.as_secs()),
            Self::CallerGone(error) => format!("caller disconnected: {error}"),
        }
    }
}

fn summary(result: OpenResult, peer: &str) -> String {
    match result {
        OpenResult::Refused => format!("connection failed on {peer}"),
        OpenResult::Timeout => format!("connection from {peer} to the target timed out"),
        OpenResult::Dns => format!("DNS lookup failed on {peer}"),
        OpenResult::Denied => format!("access denied by {peer}"),
        OpenResult::Busy => format!("{peer} is at capacity"),
        OpenResult::Draining => format!("{peer} is not accepting new sessions"),
        OpenResult::Unknown => format!("resource not available on {peer}"),
        OpenResult::Unreachable => format!("target unreachable from {peer}"),
        OpenResult::Login => format!("login to the target failed on {peer}"),
        OpenResult::SecretNotAllowed => format!("a secret's policy refused the login on {peer}"),
        OpenResult::Ok | OpenResult::Internal | OpenResult::Other(_) => format!("session failed on {peer}"),
    }
}
