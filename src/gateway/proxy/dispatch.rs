//! Finds a member for each caller, and carries the session to the target.
//!
//! ```text
//! caller ─▶ plan ─▶ open on the first choice ─ ok ─▶ splice until both ends are done
//!   │ none    ▲              │ failed, and no byte of the caller can have reached a target
//!   ▼         └── next, at most twice, within the group's retry budget
//! another gateway that has tunnels of the group, or a member that connects within a while
//!                            │ else
//!                            └─▶ the caller's connection is reset; the reason is logged, counted, recorded
//! ```
//!
//! The caller's first bytes travel with the open request. The gateway keeps a copy until the target is
//! reached, so that it can send the same bytes to the next member. A typed refusal means that the member
//! passed these bytes to no target.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{net::TcpStream, sync::watch};
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};
use tracing::debug;
use warren_core::{
    balance::{Opened, caller_key},
    config::{Resource, Speaks},
    id::{AgentId, GroupId},
    state::Revision,
    trace::TraceId,
};
use warren_net::{limiter::Permit, sampled};
use warren_tunnel::{
    OpenRequest, OpenResult, ResetReason, SessionStream,
    splice::{SpliceEnd, splice},
};

use crate::{
    metrics,
    neighbours::Neighbours,
    registry::{Asked, Chosen, Lease, Registry},
    sessions::{Attempt, Entry, Failure, Outcome, SessionLog, SessionMeters, Wanted},
};

mod attempt;
mod call;
mod cancel_keys;
mod carriage;
mod choose;
mod early;
mod guest;
mod leg;
mod pass_on;
mod room;
#[cfg(test)]
mod tests;

use attempt::{Failed, attempt};
pub(crate) use call::{Call, Calling, GONE, Kind, Lent, NotOpened};
use cancel_keys::CancelKeys;
pub(crate) use cancel_keys::{CANCEL_LOOKUP, CancelTarget};
pub(crate) use carriage::Carriage;
use choose::Choice;
use early::{Caller, Early};
pub(crate) use leg::Leg;
use pass_on::{Asked as Elsewhere, Taken};
use room::Room;

pub(crate) const DENIED: &str = "the source address is not in this resource's allowed networks";
static NO_PREFACE: Bytes = Bytes::new();
/// Tries after the first one.
const RETRIES_MAX: usize = 2;
/// No retry starts later than this after the caller connected, so that a caller does not wait without end.
const RETRY_WITHIN: Duration = Duration::from_secs(8);

/// Times and limits of sessions.
#[derive(Debug, Clone)]
pub struct DispatchLimits {
    /// How long a caller waits when no member can take it. Default 5 s.
    pub wait_for_member: Duration,
    /// How long an agent may try to reach the target. Default 5 s.
    pub open_within: Duration,
    /// Extra time for the request and the answer to travel. Default 1.5 s, less than the tunnel allows. When
    /// it runs out here, the outcome of the open is unknown.
    pub answer_grace: Duration,
    /// Sessions at once; further callers are reset. One group, or one caller's address, gets four fifths of
    /// them at most.
    pub sessions_max: usize,
}

impl Default for DispatchLimits {
    fn default() -> Self {
        Self {
            wait_for_member: Duration::from_secs(5),
            open_within: Duration::from_secs(5),
            answer_grace: Duration::from_millis(1_500),
            sessions_max: 100_000,
        }
    }
}

/// Connects callers to their targets. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Dispatcher {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    registry: Registry,
    neighbours: Neighbours,
    sessions: SessionLog,
    limits: DispatchLimits,
    room: Room,
    cancel_keys: Arc<CancelKeys>,
    tasks: TaskTracker,
    /// Callers that are on their way to a target.
    opening: TaskTracker,
    stages: Stages,
    /// Looking up a group's metrics takes longer than all else that a short request needs here.
    meters: Mutex<BTreeMap<GroupId, Arc<SessionMeters>>>,
}

/// Shutdown signals, as callers see them.
#[derive(Debug, Clone, Default)]
pub struct Stages {
    /// Callers no longer wait for a member: agents now connect to other gateways, and callers should too.
    pub drain: CancellationToken,
    /// Callers that have not reached their target are reset.
    pub stop: CancellationToken,
}

/// Why no session was opened for a caller.
#[derive(Debug)]
struct Lost {
    failure: Failure,
    detail: String,
}

/// A session that has reached its target.
struct Carried {
    session: SessionStream,
    held: Held,
}

/// What a session holds until it ends.
enum Held {
    /// A place on a member.
    Lease { lease: Lease },
    /// A share of the tunnel to another gateway.
    Share { _share: Permit<GroupId> },
}

/// Options for opening one session.
#[derive(Clone, Copy)]
struct OpenOptions<'a> {
    /// How long to wait for a member when there is none.
    patience: Duration,
    /// Whether other gateways may be asked to take the caller.
    may_pass_on: bool,
    /// How long a member may take.
    open_within: Duration,
    /// How long after the caller came another member may be tried.
    retry_within: Duration,
    /// Anybody can cause this open. It is tried once, and its failure is held against nobody.
    is_strangers: bool,
    /// The caller's bytes may reach a target twice.
    may_repeat: bool,
    /// The gateway's own first words to the agent, such as a login. Empty for none. They reach no target, so
    /// another member may get them, too.
    preface: &'a Bytes,
}

impl Lost {
    fn stopping() -> Self {
        Self { failure: Failure::Stopping, detail: "gateway is shutting down".to_owned() }
    }
}

impl Dispatcher {
    pub fn new(
        registry: Registry,
        neighbours: Neighbours,
        sessions: SessionLog,
        limits: DispatchLimits,
        stages: Stages,
    ) -> Self {
        let room = Room::new(limits.sessions_max);
        let (tasks, opening) = (TaskTracker::new(), TaskTracker::new());
        let (meters, cancel_keys) = (Mutex::default(), CancelKeys::new());
        let shared = Shared {
            registry,
            neighbours,
            sessions,
            limits,
            room,
            cancel_keys,
            tasks,
            opening,
            stages,
            meters,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Opens and carries a session for a caller. Returns at once; the session runs in its own task.
    pub(crate) fn take(
        &self,
        caller: TcpStream,
        from: SocketAddr,
        wanted: Wanted,
        meters: Arc<SessionMeters>,
    ) {
        let shared = self.shared.clone();
        let opening = shared.opening.token();
        let entry = shared.sessions.begin(&wanted, &meters, from, rand::random());
        if !shared.lets_in(&wanted, from.ip()) {
            let lost = Lost { failure: Failure::CallerDenied, detail: DENIED.to_owned() };
            return Shared::lose(caller, entry, &wanted, &meters, lost);
        }
        let place = match shared.room.take(wanted.group, from.ip()) {
            Ok(place) => place,
            Err(detail) => {
                let lost = Lost { failure: Failure::GatewayFull, detail };
                return Shared::lose(caller, entry, &wanted, &meters, lost);
            }
        };
        self.shared.tasks.spawn(async move {
            shared.carry(caller, from, entry, wanted, meters, opening).await;
            drop(place);
        });
    }

    /// The session history.
    pub(crate) fn sessions(&self) -> &SessionLog {
        &self.shared.sessions
    }

    /// Whether there is no other gateway that could take callers.
    pub(crate) fn is_alone(&self) -> bool {
        self.shared.neighbours.is_alone()
    }

    /// The protocol that the gateway speaks with callers of the resource.
    pub(crate) fn speaks(&self, wanted: &Wanted) -> Option<Speaks> {
        self.with_resource(wanted, Resource::speaks).flatten()
    }

    /// What `read` gives for the resource as it is now; `None` if there is no such resource.
    pub(crate) fn with_resource<T>(&self, wanted: &Wanted, read: impl FnOnce(&Resource) -> T) -> Option<T> {
        let view = self.shared.registry.entry(wanted.group).view();
        let known = view.as_ref().and_then(|view| view.resources.get(&wanted.resource));
        known.map(|known| read(&known.resource))
    }

    /// Of the resource as it is now, and a receiver that is told when anything changes in its group.
    pub(crate) fn follow(&self, wanted: &Wanted) -> Option<(Revision, watch::Receiver<u64>)> {
        let group = self.shared.registry.entry(wanted.group);
        let changes = group.changes();
        Some((group.view()?.resources.get(&wanted.resource)?.revision, changes))
    }

    /// Whether a caller from this address may use the resource's port.
    pub(crate) fn lets_in(&self, wanted: &Wanted, from: IpAddr) -> bool {
        self.shared.lets_in(wanted, from)
    }

    /// How long callers wait for a member.
    pub(crate) fn patience(&self) -> Duration {
        self.shared.limits.wait_for_member
    }

    /// Waits until no caller is on the way to a target. Call it when no new callers are accepted.
    pub async fn opened(&self) {
        self.shared.opening.close();
        self.shared.opening.wait().await;
    }

    /// Waits until no session is left.
    pub async fn finished(&self) {
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }
}

impl Shared {
    fn meters_of(&self, group: GroupId) -> Arc<SessionMeters> {
        let label = self.registry.label(group);
        let mut all = self.meters.lock();
        let known = all.get(&group).filter(|meters| meters.label == label).cloned();
        known.unwrap_or_else(|| {
            let meters = SessionMeters::of(label);
            all.insert(group, meters.clone());
            meters
        })
    }

    /// Whether a caller from this address may use the resource's port.
    fn lets_in(&self, wanted: &Wanted, from: IpAddr) -> bool {
        let view = self.registry.entry(wanted.group).view();
        let known = view.as_ref().and_then(|view| view.resources.get(&wanted.resource));
        known.is_none_or(|known| known.resource.port_lets_in(from))
    }

    fn options<'a>(&self, preface: &'a Bytes) -> OpenOptions<'a> {
        OpenOptions {
            patience: self.limits.wait_for_member,
            may_pass_on: true,
            open_within: self.limits.open_within,
            retry_within: RETRY_WITHIN,
            is_strangers: false,
            may_repeat: false,
            preface,
        }
    }

    async fn carry(
        self: Arc<Self>,
        caller: TcpStream,
        from: SocketAddr,
        entry: Entry,
        wanted: Wanted,
        meters: Arc<SessionMeters>,
        opening: TaskTrackerToken,
    ) {
        let begun = Instant::now();
        let options = self.options(&NO_PREFACE);
        // The future of an open is large. It is boxed, so that an open session does not keep that memory.
        let opened = tokio::select! {
            opened = Box::pin(self.open(Caller::Socket(&caller), &entry, &wanted, from, options)) => opened,
            () = self.stages.stop.cancelled() => Err(Lost::stopping()),
        };
        drop(opening);
        match opened {
            Ok(carried) => {
                meters.opened(begun.elapsed());
                Self::splice(caller, carried, entry, &wanted, &meters).await;
            }
            Err(lost) => Self::lose(caller, entry, &wanted, &meters, lost),
        }
    }

    async fn splice(
        caller: TcpStream,
        carried: Carried,
        entry: Entry,
        wanted: &Wanted,
        meters: &SessionMeters,
    ) {
        let report = splice(carried.session, caller, ResetReason::CallerGone).await;
        let (outcome, detail) = match report.end {
            SpliceEnd::Finished => (Outcome::Closed, String::new()),
            SpliceEnd::Session(cut) => (Outcome::Cut(cut.reason), cut.detail),
            SpliceEnd::Socket(error) => (Outcome::Cut(ResetReason::CallerGone), error.to_string()),
        };
        let (up, down) = (report.from_socket, report.to_socket);
        debug!(
            session = entry.id(),
            group = &*meters.label,
            resource = %wanted.resource,
            trace_id = %TraceId(entry.trace()),
            outcome = outcome.as_str(),
            detail,
            bytes_to_target = up,
            bytes_to_caller = down,
            "session closed"
        );
        entry.end(outcome, detail);
        drop(carried.held);
    }

    /// Opens the session on the best member that takes it; without one here, on another gateway.
    async fn open(
        &self,
        caller: Caller<'_>,
        entry: &Entry,
        wanted: &Wanted,
        from: SocketAddr,
        options: OpenOptions<'_>,
    ) -> Result<Carried, Lost> {
        // Tokio may run the task that was woken last first. So this caller yields, and a tunnel whose end has
        // arrived already reads it before the caller is sent there, which saves a try. If the tunnel has not
        // read it by then, it checks its socket itself.
        tokio::task::yield_now().await;
        let came = Instant::now();
        let until = came + options.retry_within;
        let group = self.registry.entry(wanted.group);
        group.first_try();
        let key = caller_key_of(from);
        let mut early = Early::default();
        let mut tried: Vec<AgentId> = Vec::new();
        let mut target_failed: Vec<AgentId> = Vec::new();
        let mut last: Option<Lost> = None;
        loop {
            let asked = Asked { resource: &wanted.resource, tried: &tried, caller: key };
            let pass_on = self.pass_on(entry, wanted, from, until, options.preface);
            let choice = match tried.is_empty() {
                true => self.choose(&group, asked, options, &pass_on).await?,
                false => match Self::choose_next(&group, asked) {
                    Ok(chosen) => Choice::Member(chosen),
                    Err(nobody) => {
                        // A target that fails through the members here fails through the same members at
                        // another gateway.
                        let may_pass_on = options.may_pass_on && target_failed.is_empty();
                        // The last failure says more than "no member is left".
                        let lost = last.take().unwrap_or(nobody);
                        match if may_pass_on { pass_on.ask(&early).await? } else { Elsewhere::Nobody(None) } {
                            Elsewhere::Taken(taken) => Choice::Elsewhere(taken),
                            Elsewhere::Nobody(declined) => return Err(lost.and_elsewhere(declined)),
                        }
                    }
                },
            };
            let Chosen { plan, lease, name, revision } = match choice {
                Choice::Member(chosen) => chosen,
                Choice::Elsewhere(Taken { session, gateway, share }) => {
                    entry.passed_on(gateway, session.meter());
                    return Ok(Carried { session, held: Held::Share { _share: share } });
                }
            };
            let member = lease.tunnel.agent;
            // Agent names go to authenticated callers only. A raw TCP caller is never sent the detail.
            let may_name = matches!(caller, Caller::Socket(_)) || !entry.caller_name().is_empty();
            let shown = if may_name && !name.is_empty() { name.clone() } else { "the agent".to_owned() };
            entry.tries(member, name);
            let request = OpenRequest {
                deadline: options.open_within,
                min_revision: revision,
                trace: entry.trace(),
                caller: from.to_string(),
                caller_name: entry.caller_name(),
                preface: length_of(options.preface),
                ..OpenRequest::resource(wanted.resource.as_str())
            };
            let within = options.open_within + self.limits.answer_grace;
            let begun = Instant::now();
            let mut number = None;
            let outcome = attempt(
                &lease.tunnel.handle,
                request,
                options.preface,
                &mut early,
                caller,
                within,
                &mut number,
            )
            .await;
            let (now, after, took) = (Instant::now(), begun - came, begun.elapsed());
            let result = outcome.as_ref().map_or_else(Failed::as_str, |_| OpenResult::Ok.as_str());
            let (candidates, rule) = (plan.records, plan.rule);
            let tried_so = Attempt { candidates, chosen: member, rule, result, after, took, number };
            let failed = match outcome {
                Ok(session) => {
                    // The target can be reached, so the members that failed have a bad path to it.
                    group.reached(member, &target_failed, &wanted.resource, revision, took, now);
                    entry.carried(tried_so, session.meter());
                    return Ok(Carried { session, held: Held::Lease { lease } });
                }
                Err(failed) => failed,
            };
            drop(lease);
            entry.attempted(tried_so);
            let trace = TraceId(entry.trace());
            let detail = failed.describe(&shown);
            debug!(session = entry.id(), trace_id = %trace, agent = %member, result, detail, "session attempt failed");
            if options.is_strangers {
                return Err(Lost { failure: failed.failure(), detail });
            }
            if failed.is_members_fault() {
                group.opened(member, Opened::Failed, now);
            } else if failed.is_targets_fault() {
                target_failed.push(member);
            }
            tried.push(member);
            let may_retry = failed.may_retry(options.may_repeat) && tried.len() <= RETRIES_MAX && now < until;
            let lost = Lost { failure: failed.failure(), detail };
            if !(may_retry && group.may_retry(now)) {
                return Err(lost);
            }
            last = Some(lost);
            metrics::retried(result);
        }
    }

    /// Resets the caller, so that it does not take the end of its connection for an empty answer.
    fn lose(caller: TcpStream, entry: Entry, wanted: &Wanted, meters: &SessionMeters, lost: Lost) {
        let Lost { failure, detail } = lost;
        sampled!(
            info,
            session = entry.id(),
            group = &*meters.label,
            resource = %wanted.resource,
            trace_id = %TraceId(entry.trace()),
            reason = failure.as_str(),
            detail,
            "failed to open a session; resetting the caller's connection"
        );
        entry.end(Outcome::NotOpened(failure), detail);
        // Fails only when the caller is gone already.
        let _ = caller.set_zero_linger();
        drop(caller);
    }
}

/// A preface is never longer than a startup packet, which fits.
fn length_of(preface: &Bytes) -> u16 {
    u16::try_from(preface.len()).unwrap_or(u16::MAX)
}

/// Identifies a caller by its address; its port differs on every connection.
fn caller_key_of(from: SocketAddr) -> u64 {
    match from.ip().to_canonical() {
        IpAddr::V4(ip) => caller_key(&ip.octets()),
        IpAddr::V6(ip) => caller_key(&ip.octets()),
    }
}
