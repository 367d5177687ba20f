//! Sessions for callers that select a resource by name, instead of connecting to the resource's port.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::debug;
use warren_core::{id::AgentId, state::Revision, trace::TraceId};
use warren_protocols::{backend, stream::ProxyStream};
use warren_tunnel::{
    Incoming, ResetReason, SessionStream,
    relay::{RelayEnd, relay},
    splice::SpliceEnd,
};

use super::{
    Caller, Carriage, Carried, Dispatcher, Held, Leg, Lost, NO_PREFACE, OpenOptions, Shared,
    cancel_keys::CancelKeyGuard, room::Place,
};
use crate::sessions::{Entry, Failure, Outcome, Wanted};

const CANCEL_WITHIN: Duration = Duration::from_secs(1);
static CACHED_GREETING: Bytes = Bytes::from_static(backend::CACHED_GREETING);
/// The detail recorded when a session is reset because its token expired or was revoked.
pub(crate) const GONE: &str = "the caller's token is no longer valid";

#[derive(Debug, Clone)]
pub(crate) struct Calling {
    pub(crate) from: SocketAddr,
    pub(crate) name: Arc<str>,
}

/// What a session is for, which determines its preface and retry behavior.
#[derive(Debug)]
pub(crate) enum Kind {
    /// A plain byte stream.
    Plain,
    /// A login. The preface holds what the agent needs to log in to the target.
    Login(Bytes),
    /// A query cancellation. It is tried once and quickly, because a late one could hit a later statement.
    Cancel(Bytes),
    /// One HTTP request.
    Request { preface: Bytes, may_repeat: bool },
    /// A login opened in advance for a future caller. Failures do not count against the agent.
    Ahead(Bytes),
    /// A request for the server greeting in an agent's cache. It reaches no target and is not listed.
    CachedGreeting,
}

/// Why a caller's session could not be opened.
#[derive(Debug)]
pub(crate) struct NotOpened {
    pub(crate) failure: Failure,
    pub(crate) detail: String,
    /// The ID of the session's record, or 0 if it has none.
    pub(crate) session: u64,
}

/// A session that has reached its target and is ready to be joined with the caller's stream.
pub(crate) struct Call {
    carried: Carried,
    entry: Entry,
    pub(super) cancel_key: Option<CancelKeyGuard>,
    _place: Place,
    /// Makes gateway shutdown wait for this session.
    _task: TaskTrackerToken,
}

/// The record and permits of one HTTP request, whose stream the HTTP client owns.
pub(crate) struct Lent {
    pub(super) held: Held,
    pub(super) entry: Entry,
    pub(super) carriage: Carriage,
    pub(super) _place: Place,
    pub(super) _task: TaskTrackerToken,
}

impl Dispatcher {
    /// Opens a session for a caller that sends no early data.
    pub(crate) async fn call(&self, wanted: Wanted, calling: Calling, kind: Kind) -> Result<Call, NotOpened> {
        self.call_of(Caller::Waits, wanted, calling, kind).await
    }

    /// Opens a session for the HTTP request that is being written to a [`PendingStream`]. The request's first
    /// bytes are sent as early data.
    pub(crate) async fn request(
        &self,
        leg: &Leg,
        wanted: Wanted,
        calling: Calling,
        kind: Kind,
    ) -> Result<Lent, NotOpened> {
        let revision = self.follow(&wanted).map(|(revision, _)| revision);
        let call = self.call_of(Caller::Request(leg), wanted, calling, kind).await?;
        let member = call.member().zip(revision);
        let Call { carried: Carried { session, held }, entry, _place, _task, .. } = call;
        let carriage = Carriage { member, number: session.id(), meter: session.meter() };
        leg.open(session);
        Ok(Lent { held, entry, carriage, _place, _task })
    }

    async fn call_of(
        &self,
        caller: Caller<'_>,
        wanted: Wanted,
        calling: Calling,
        kind: Kind,
    ) -> Result<Call, NotOpened> {
        let shared = &self.shared;
        let (task, opening) = (shared.tasks.token(), shared.opening.token());
        let place = shared.room.take(wanted.group, calling.from.ip());
        let place = place.map_err(|error| NotOpened {
            failure: Failure::GatewayFull,
            detail: error.to_string(),
            session: 0,
        })?;
        let (entry, opened) = shared.open_call(caller, &wanted, &calling, &kind).await;
        drop(opening);
        match opened {
            Ok(carried) => Ok(Call { carried, entry, cancel_key: None, _place: place, _task: task }),
            Err(Lost { failure, detail }) => {
                let session = entry.id();
                entry.end(Outcome::NotOpened(failure), detail.clone());
                Err(NotOpened { failure, detail, session })
            }
        }
    }

    /// Assigns a pre-opened session to its caller, and lists it.
    pub(crate) fn give(&self, call: &Call, wanted: &Wanted, from: SocketAddr) {
        call.entry.taken_by(from);
        self.shared.meters_of(wanted.group).opened(Duration::ZERO);
    }

    /// Returns whether the agent could still get a new session for the resource, and the resource is still at
    /// `revision`.
    pub(crate) fn serves(&self, wanted: &Wanted, member: Option<AgentId>, revision: Revision) -> bool {
        let group = self.shared.registry.entry(wanted.group);
        member.is_some_and(|member| group.serves(member, &wanted.resource, revision))
    }

    /// Spawns a task that opens and relays a session requested over a caller's own tunnel. The session is
    /// reset when `ended` resolves.
    pub(crate) fn take_call(
        &self,
        incoming: Incoming,
        wanted: Wanted,
        calling: Calling,
        ended: impl Future<Output = ()> + Send + 'static,
    ) {
        let shared = self.shared.clone();
        let opening = shared.opening.token();
        let place = match shared.room.take(wanted.group, calling.from.ip()) {
            Ok(place) => place,
            Err(error) => return incoming.refuse(warren_tunnel::OpenResult::Busy, &error.to_string()),
        };
        self.shared.tasks.spawn(async move {
            let (entry, opened) =
                shared.open_call(Caller::Own(&incoming), &wanted, &calling, &Kind::Plain).await;
            drop(opening);
            match opened {
                Ok(Carried { session, held }) => {
                    let (outcome, detail) = tokio::select! {
                        end = relay(incoming.accept(), session) => of_relay(end),
                        // Dropping the relay resets both sides.
                        () = ended => (Outcome::Cut(ResetReason::Revoked), GONE.to_owned()),
                    };
                    entry.end(outcome, detail);
                    drop(held);
                }
                Err(lost) => Shared::refuse(incoming, entry, lost),
            }
            drop(place);
        });
    }
}

impl Kind {
    fn options<'a>(&'a self, shared: &Shared) -> OpenOptions<'a> {
        match self {
            Self::Plain => shared.options(&NO_PREFACE),
            Self::Login(preface) => shared.options(preface),
            Self::CachedGreeting => shared.options(&CACHED_GREETING),
            Self::Request { preface, may_repeat } => {
                OpenOptions { may_repeat: *may_repeat, ..shared.options(preface) }
            }
            Self::Ahead(preface) => OpenOptions {
                patience: Duration::ZERO,
                may_pass_on: false,
                is_strangers: true,
                ..shared.options(preface)
            },
            Self::Cancel(preface) => OpenOptions {
                patience: CANCEL_WITHIN,
                open_within: CANCEL_WITHIN,
                retry_within: CANCEL_WITHIN,
                is_strangers: true,
                ..shared.options(preface)
            },
        }
    }
}

impl Shared {
    async fn open_call(
        &self,
        caller: Caller<'_>,
        wanted: &Wanted,
        calling: &Calling,
        kind: &Kind,
    ) -> (Entry, Result<Carried, Lost>) {
        let begun = Instant::now();
        let meters = self.meters_of(wanted.group);
        let is_ahead = matches!(kind, Kind::Ahead(_) | Kind::CachedGreeting);
        let entry = match is_ahead {
            true => self.sessions.begin_ahead(wanted, &meters, calling.from),
            false => self.sessions.begin(wanted, &meters, calling.from, rand::random()),
        };
        entry.called_by(calling.name.clone());
        entry.ends_with_its_caller();
        let options = kind.options(self);
        let opened = tokio::select! {
            opened = Box::pin(self.open(caller, &entry, wanted, calling.from, options)) => opened,
            () = self.stages.stop.cancelled() => Err(Lost::stopping()),
        };
        if opened.is_ok() && !is_ahead {
            meters.opened(begun.elapsed());
        }
        (entry, opened)
    }
}

impl Call {
    /// Proxies between the caller's stream and the session until both directions finish or `ended` resolves.
    /// `early` holds bytes that were already read from the stream.
    pub(crate) async fn join(self, stream: ProxyStream, early: Bytes, ended: impl Future<Output = ()>) {
        let Self { carried: Carried { session, held }, entry, .. } = self;
        if !early.is_empty() {
            // If this fails, the splice below fails too.
            let _ = session.send_bytes(early).await;
        }
        let (outcome, detail) = tokio::select! {
            report = stream.splice(session, ResetReason::CallerGone) => match report.end {
                SpliceEnd::Finished => (Outcome::Closed, String::new()),
                SpliceEnd::Session(cut) => (Outcome::Cut(cut.reason), cut.detail),
                SpliceEnd::Socket(error) => (Outcome::Cut(ResetReason::CallerGone), error.to_string()),
            },
            // Dropping the splice resets both sides.
            () = ended => (Outcome::Cut(ResetReason::Revoked), GONE.to_owned()),
        };
        debug!(session = entry.id(), trace_id = %TraceId(entry.trace()), outcome = outcome.as_str(), detail, "caller session closed");
        entry.end(outcome, detail);
        drop(held);
    }

    /// Like [`Self::splice`], for a caller that has its own tunnel.
    pub(crate) async fn relay(self, caller: SessionStream, ended: impl Future<Output = ()>) {
        let Self { carried: Carried { session, held }, entry, .. } = self;
        let (outcome, detail) = tokio::select! {
            end = relay(caller, session) => of_relay(end),
            // Dropping the relay resets both sides.
            () = ended => (Outcome::Cut(ResetReason::Revoked), GONE.to_owned()),
        };
        entry.end(outcome, detail);
        drop(held);
    }

    /// Returns the agent that carries the session, or `None` if it was forwarded to a peer gateway.
    pub(crate) fn member(&self) -> Option<AgentId> {
        match &self.carried.held {
            Held::Lease { lease } => Some(lease.tunnel.agent),
            Held::Share { .. } => None,
        }
    }

    /// Returns the stream to the agent, for the exchange that precedes the caller's data.
    pub(crate) fn agent(&mut self) -> &mut SessionStream {
        &mut self.carried.session
    }

    /// Closes a session that has no more data to exchange.
    pub(crate) fn finish(self) {
        self.carried.session.finish();
        self.entry.end(Outcome::Closed, String::new());
    }
}

impl Lent {
    /// Returns the ID of the session's record.
    pub(crate) fn id(&self) -> u64 {
        self.entry.id()
    }

    /// Returns what a later request needs to reuse this session.
    pub(crate) fn carriage(&self) -> &Carriage {
        &self.carriage
    }

    pub(crate) fn end(self, outcome: Outcome, detail: String) {
        self.entry.end(outcome, detail);
        drop(self.held);
    }

    /// See [`SessionRecorder::set_request`].
    pub(crate) fn asks_for(&self, request: String) {
        self.entry.asks_for(request);
    }
}

/// Returns the outcome of a relay between a caller's session (first) and an agent's session (second).
fn of_relay(end: RelayEnd) -> (Outcome, String) {
    match end {
        RelayEnd::Finished => (Outcome::Closed, String::new()),
        // The caller's own tunnel ended, which says nothing about the agent's tunnel.
        RelayEnd::First(cut)
            if matches!(cut.reason, ResetReason::TunnelLost | ResetReason::PeerRestarted) =>
        {
            (Outcome::Cut(ResetReason::CallerGone), cut.detail)
        }
        RelayEnd::First(cut) | RelayEnd::Second(cut) => (Outcome::Cut(cut.reason), cut.detail),
    }
}

#[cfg(test)]
mod tests {
    use warren_tunnel::SessionError;

    use super::*;

    #[test]
    fn losing_the_callers_tunnel_is_a_caller_disconnect() {
        let lost = || SessionError { reason: ResetReason::TunnelLost, detail: String::new(), by_peer: false };
        assert_eq!(of_relay(RelayEnd::First(lost())).0, Outcome::Cut(ResetReason::CallerGone));
        assert_eq!(of_relay(RelayEnd::Second(lost())).0, Outcome::Cut(ResetReason::TunnelLost));
    }
}
