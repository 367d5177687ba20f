//! Serves sessions that a peer gateway has forwarded to this one.
//!
//! They are dispatched like local sessions, but are never forwarded again and never wait for an agent. The
//! peer does the waiting, and asks again.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::time::timeout;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::debug;
use warren_core::trace::{SpanId, TraceId};
use warren_tunnel::{
    Incoming, OpenResult,
    relay::{RelayEnd, relay},
};

use super::{Caller, Carried, DENIED, Dispatcher, Lost, OpenOptions, RETRY_WITHIN, Shared};
use crate::sessions::{Entry, Failure, Outcome, Wanted};

impl Dispatcher {
    /// Spawns a task that opens and relays a forwarded session. `from` is the peer gateway's numeric ID.
    pub(crate) fn take_guest(&self, incoming: Incoming, wanted: Wanted, from: u64) {
        let shared = self.shared.clone();
        let opening = shared.opening.token();
        // The peer may not know the resource's allowed networks yet. They do not apply to a named caller,
        // which has a token.
        if incoming.request().caller_name.is_empty() && !shared.lets_in(&wanted, caller(&incoming).ip()) {
            return incoming.refuse(OpenResult::Denied, DENIED);
        }
        let place = match shared.room.take(wanted.group, caller(&incoming).ip()) {
            Ok(place) => place,
            Err(error) => return incoming.refuse(OpenResult::Busy, &error.to_string()),
        };
        self.shared.tasks.spawn(async move {
            shared.carry_guest(incoming, wanted, from, opening).await;
            drop(place);
        });
    }
}

/// Returns the caller's address as the peer gateway saw it, or the unspecified address if it is invalid.
fn caller(incoming: &Incoming) -> SocketAddr {
    incoming.request().caller.parse().unwrap_or(SocketAddr::from(([0, 0, 0, 0], 0)))
}

impl Shared {
    async fn carry_guest(
        self: Arc<Self>,
        incoming: Incoming,
        wanted: Wanted,
        gateway: u64,
        opening: TaskTrackerToken,
    ) {
        let request = incoming.request();
        let from = caller(&incoming);
        let trace = TraceId(request.trace);
        let asked = SpanId::asked(trace, gateway, incoming.session());
        let label = self.registry.label(wanted.group);
        let entry = self.sessions.begin_guest(&wanted, label.clone(), from, trace.0, asked);
        if !request.caller_name.is_empty() {
            entry.called_by(request.caller_name.as_str().into());
        }
        // The peer sends the preface right behind the request, so a timeout means that it has failed.
        let Ok(Ok(preface)) = timeout(request.deadline, incoming.preface()).await else {
            return Self::refuse(incoming, entry, Lost::late());
        };
        let options = OpenOptions {
            patience: Duration::ZERO,
            may_pass_on: false,
            open_within: self.limits.open_within.min(request.deadline),
            retry_within: RETRY_WITHIN,
            is_strangers: false,
            may_repeat: false,
            preface: &preface,
        };
        let open = timeout(
            request.deadline,
            Box::pin(self.open(Caller::Guest(&incoming), &entry, &wanted, from, options)),
        );
        let opened = tokio::select! {
            opened = open => opened.unwrap_or_else(|_| Err(Lost::late())),
            () = self.stages.stop.cancelled() => Err(Lost::stopping()),
        };
        drop(opening);
        match opened {
            Ok(Carried { session, held }) => {
                let (outcome, detail) = match relay(incoming.accept(), session).await {
                    RelayEnd::Finished => (Outcome::Closed, String::new()),
                    RelayEnd::First(cut) | RelayEnd::Second(cut) => (Outcome::Cut(cut.reason), cut.detail),
                };
                debug!(
                    session = entry.id(),
                    group = &*label,
                    resource = %wanted.resource,
                    trace_id = %trace,
                    outcome = outcome.as_str(),
                    detail,
                    "forwarded session closed"
                );
                entry.end(outcome, detail);
                drop(held);
            }
            Err(lost) => Self::refuse(incoming, entry, lost),
        }
    }

    pub(super) fn refuse(incoming: Incoming, entry: Entry, Lost { failure, detail }: Lost) {
        let result = match failure {
            Failure::Answered(result) => result,
            Failure::UnknownResource => OpenResult::Unknown,
            Failure::CallerDenied | Failure::Rejected(_) => OpenResult::Denied,
            Failure::Stopping => OpenResult::Draining,
            Failure::NoMember | Failure::GatewayFull => OpenResult::Busy,
            Failure::TunnelLost | Failure::NoAnswer | Failure::CallerGone => OpenResult::Internal,
        };
        let trace = TraceId(entry.trace());
        debug!(session = entry.id(), trace_id = %trace, reason = failure.as_str(), detail, "failed to open forwarded session");
        incoming.refuse(result, &detail);
        entry.end(Outcome::NotOpened(failure), detail);
    }
}

impl Lost {
    fn late() -> Self {
        Self { failure: Failure::NoAnswer, detail: "timed out waiting for an agent to respond".to_owned() }
    }
}
