//! Passes a caller on to another gateway that has tunnels of its group.
//!
//! No byte of the caller is sent before the other gateway has reached the target. After a failure before
//! that, the next gateway may be asked.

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

/// Time for the other gateway to try its members one after the other.
const OPEN_WITHIN: Duration = Duration::from_secs(8);

/// One caller's way to other gateways.
pub(super) struct PassOn<'a> {
    shared: &'a Shared,
    entry: &'a Entry,
    wanted: &'a Wanted,
    from: SocketAddr,
    /// No gateway is asked after this time.
    until: Instant,
    preface: &'a Bytes,
}

/// The result of asking other gateways.
pub(super) enum Asked {
    Taken(Taken),
    /// No gateway took the caller. Holds the last refusal, if any gateway could be asked.
    Nobody(Option<Declined>),
}

/// A session that another gateway carries.
pub(super) struct Taken {
    pub(super) session: SessionStream,
    pub(super) gateway: GatewayId,
    pub(super) share: Permit<GroupId>,
}

/// Another gateway's refusal, after which the next gateway may be asked.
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
    /// Asks the gateways that can be reached, one after the other, until one takes the caller. Returns an
    /// error when a gateway's refusal is final. May be dropped at any time.
    pub(super) async fn ask(&self, early: &Early) -> Result<Asked, Lost> {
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
                            // The session is cut already; its next use reports that.
                            break;
                        }
                    }
                    return Ok(Asked::Taken(Taken { session, gateway, share }));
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
        Ok(Asked::Nobody(last))
    }

    /// Takes the caller's turn to ask, or returns when the next turn is.
    pub(super) fn turn(&self) -> Result<(), tokio::time::Instant> {
        self.shared.neighbours.turn(self.wanted.group, &self.wanted.resource)
    }

    /// Notes that all gateways refused, and returns when the next turn is.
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
                // If this fails, the answer says why.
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
    /// Adds another gateway's refusal to the reason why the caller gets no session.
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

/// Whether no other gateway would do better: this gateway had members for the session, but its target or the
/// site's rules refused.
fn is_final(failed: &Failed) -> bool {
    use OpenResult as R;
    let Failed::Answered { result, .. } = failed else { return false };
    !matches!(result, R::Busy | R::Draining | R::Unknown | R::Internal | R::Other(_))
}
