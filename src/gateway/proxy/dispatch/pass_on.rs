//! Forwards a session to a peer gateway that has tunnels to the group.
//!
//! None of the caller's bytes are sent until the peer has reached the target, so a failed attempt can always
//! be retried on the next peer.

use std::{
    net::SocketAddr,
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use tokio::time::timeout;
use tracing::debug;
use warren_core::{
    id::{GatewayId, GroupId},
    trace::TraceId,
};
use warren_net::limiter::Permit;
use warren_tunnel::{Liveness, OpenRequest, OpenResult, SessionStream};

use super::{Lost, Shared, attempt::Failed, early::Early, length_of};
use crate::{
    metrics,
    neighbours::{self, Neighbour},
    sessions::{Entry, PassedOn, Wanted},
};

/// How long a peer gateway may take to try its agents.
const OPEN_WITHIN: Duration = Duration::from_secs(8);

/// Forwards one caller's session.
pub(super) struct PassOn<'a> {
    shared: &'a Shared,
    entry: &'a Entry,
    wanted: &'a Wanted,
    from: SocketAddr,
    /// No peer is tried after this time.
    until: Instant,
    preface: &'a Bytes,
}

/// The result of trying the peer gateways.
pub(super) enum ForwardOutcome {
    Taken(Taken),
    /// No peer accepted the session. Holds the last rejection, if any peer was tried.
    Nobody(Option<Declined>),
}

/// A session that a peer gateway has accepted.
pub(super) struct Taken {
    pub(super) session: SessionStream,
    pub(super) gateway: GatewayId,
    pub(super) share: Permit<GroupId>,
}

/// A peer's rejection that allows trying the next peer.
pub(super) struct Declined {
    gateway: GatewayId,
    failed: Failed,
}

impl Shared {
    pub(super) fn pass_on<'a>(
        &'a self,
        entry: &'a Entry,
        wanted: &'a Wanted,
        from: SocketAddr,
        until: Instant,
        preface: &'a Bytes,
    ) -> PassOn<'a> {
        PassOn { shared: self, entry, wanted, from, until, preface }
    }
}

impl PassOn<'_> {
    /// Tries the reachable peers in order until one accepts the session. Returns an error if a peer's
    /// rejection is final. Cancel safe.
    pub(super) async fn ask(&self, early: &Early) -> Result<ForwardOutcome, Lost> {
        let mut last = None;
        let neighbours = &self.shared.neighbours;
        for neighbour in neighbours.choices(self.wanted.group) {
            let gateway = neighbour.gateway;
            let left = self.until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let (start, began) = (SystemTime::now(), Instant::now());
            let mut number = None;
            let opened = self.open(&neighbour, left.min(OPEN_WITHIN), &mut number).await;
            let result = opened.as_ref().map_or_else(Failed::as_str, |_| OpenResult::Ok.as_str());
            let took = began.elapsed();
            self.entry.asked(&PassedOn { to: gateway, number, result, start, took });
            let failed = match opened {
                Ok((session, share)) => {
                    neighbours.took(self.wanted.group, gateway);
                    if neighbours.turns_are_over(self.wanted.group, &self.wanted.resource) {
                        self.shared.registry.touch(self.wanted.group);
                    }
                    metrics::passed_on(OpenResult::Ok.as_str());
                    for bytes in early.kept() {
                        if session.send_bytes(bytes.clone()).await.is_err() {
                            // The session has been reset, which its next use will report.
                            break;
                        }
                    }
                    return Ok(ForwardOutcome::Taken(Taken { session, gateway, share }));
                }
                Err(failed) => failed,
            };
            debug!(session = self.entry.id(), trace_id = %TraceId(self.entry.trace()), %gateway, result = failed.as_str(), detail = failed.describe("the peer gateway"), "failed to forward session");
            if is_final(&failed) {
                metrics::passed_on(failed.as_str());
                return Err(Lost { failure: failed.failure(), detail: told(gateway, &failed) });
            }
            last = Some(Declined { gateway, failed });
        }
        Ok(ForwardOutcome::Nobody(last))
    }

    /// Claims the right to ask the peers about this resource now, or returns when to try again.
    pub(super) fn turn(&self) -> Result<(), tokio::time::Instant> {
        self.shared.neighbours.turn(self.wanted.group, &self.wanted.resource)
    }

    /// Records that all peers declined, and returns when to try again.
    pub(super) fn in_vain(&self) -> tokio::time::Instant {
        self.shared.neighbours.asked_in_vain(self.wanted.group, &self.wanted.resource)
    }

    async fn open(
        &self,
        to: &Neighbour,
        within: Duration,
        number: &mut Option<u64>,
    ) -> Result<(SessionStream, Permit<GroupId>), Failed> {
        let Neighbour { tunnel, room, .. } = to;
        let group = self.wanted.group;
        let (Ok(_open), Ok(share)) = (room.opens.try_acquire(group), room.sessions.try_acquire(group)) else {
            let detail = "the group has reached its limit of forwarded sessions".to_owned();
            return Err(Failed::Answered { result: OpenResult::Busy, detail });
        };
        let request = OpenRequest {
            deadline: within,
            trace: self.entry.trace(),
            caller: self.from.to_string(),
            caller_name: self.entry.caller_name(),
            preface: length_of(self.preface),
            ..OpenRequest::resource(neighbours::place(self.wanted.group, &self.wanted.resource))
        };
        let within = within + self.shared.limits.answer_grace;
        let mut status = tunnel.status();
        let silent = async { drop(status.wait_for(|status| status.liveness != Liveness::Alive).await) };
        let open = async {
            let (session, answer) = tunnel.open_early(request).await?;
            *number = Some(session.id());
            if !self.preface.is_empty() {
                // If this fails, the peer's response explains why.
                let _ = session.send_bytes(self.preface.clone()).await;
            }
            answer.await.map(|()| session)
        };
        tokio::select! {
            opened = timeout(within, open) => match opened {
                Ok(opened) => opened.map(|session| (session, share)).map_err(|error| Failed::of(error, false)),
                Err(_) => Err(Failed::NoAnswer { said: false, after: within }),
            },
            () = silent => {
                Err(Failed::TunnelLost { said: false, detail: "not responding".to_owned() })
            }
        }
    }
}

impl Lost {
    /// Appends a peer gateway's rejection to this error's detail.
    pub(super) fn and_elsewhere(mut self, declined: Option<Declined>) -> Self {
        if let Some(Declined { gateway, failed }) = declined {
            metrics::passed_on(failed.as_str());
            self.detail = format!("{}; {}", self.detail, told(gateway, &failed));
        }
        self
    }
}

fn told(gateway: GatewayId, failed: &Failed) -> String {
    match failed {
        // The peer's detail already describes the failure.
        Failed::Answered { detail, .. } if !detail.is_empty() => {
            format!("forwarding to gateway {gateway} failed: {detail}")
        }
        _ => failed.describe(&format!("gateway {gateway}")),
    }
}

/// Returns whether trying another peer is pointless: this peer had agents, but the target or the site's
/// policy refused the session.
fn is_final(failed: &Failed) -> bool {
    use OpenResult as R;
    let Failed::Answered { result, .. } = failed else { return false };
    !matches!(result, R::Busy | R::Draining | R::Unknown | R::Internal | R::Other(_))
}
