//! Routes each caller's session to an agent or a peer gateway, retries failed attempts and proxies the data.
//!
//! ```text
//! caller ─▶ route ─▶ attempt on the best agent ── ok ─▶ proxy until both directions finish
//!             │  ▲             │ failed, and no caller data can have reached a target
//!    no agent │  └─────────────┘ retry at most twice, within the group's retry budget
//!             ▼
//! forward to a peer gateway, or wait for an agent to connect
//!             │ timeout
//!             ▼
//! reset the caller's connection, and log, count and record the reason
//! ```
//!
//! The caller's first bytes (early data) are sent right behind the open request. The gateway keeps a copy
//! until the target is reached, so that it can replay them to the next agent. An agent that rejects the
//! request guarantees that it has not passed them to a target.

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
use pass_on::{ForwardOutcome, Taken};
use room::Room;

pub(crate) const DENIED: &str = "the source address is not in this resource's allowed networks";
static NO_PREFACE: Bytes = Bytes::new();
/// Maximum number of retries after the first attempt.
const RETRIES_MAX: usize = 2;
/// No retry starts later than this after the caller connected.
const RETRY_WITHIN: Duration = Duration::from_secs(8);

/// Timeouts and limits for opening sessions.
#[derive(Debug, Clone)]
pub struct DispatchLimits {
    /// How long a caller waits when no agent is available. Default 5 s.
    pub wait_for_member: Duration,
    /// How long an agent may take to connect to the target. Default 5 s.
    pub open_within: Duration,
    /// Extra time for the open request and its response to travel. Default 1.5 s, which is less than the
    /// tunnel allows. If it expires, the outcome of the attempt is unknown.
    pub answer_grace: Duration,
    /// Maximum number of concurrent sessions. Further callers are reset. One group or source address may use
    /// at most four fifths of them.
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
    /// Tracks sessions that are still being opened.
    opening: TaskTracker,
    stages: Stages,
    /// Cached metric handles. Looking them up would cost more than the rest of a short request.
    meters: Mutex<BTreeMap<GroupId, Arc<SessionMeters>>>,
}

/// The two phases of gateway shutdown, as they affect callers.
#[derive(Debug, Clone, Default)]
pub struct Stages {
    /// Callers stop waiting for an agent, because agents are moving to other gateways.
    pub drain: CancellationToken,
    /// Callers that have not reached their target are reset.
    pub stop: CancellationToken,
}

/// Why a session could not be opened.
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

/// The capacity that a session occupies until it ends.
enum Held {
    /// A slot on a local agent.
    Lease { lease: Lease },
    /// A slot on the tunnel to a peer gateway.
    Share { _share: Permit<GroupId> },
}

/// Options for opening one session.
#[derive(Clone, Copy)]
struct OpenOptions<'a> {
    /// How long to wait for an agent if none is available.
    patience: Duration,
    /// Whether the session may be forwarded to a peer gateway.
    may_pass_on: bool,
    /// How long an agent may take to connect to the target.
    open_within: Duration,
    /// No retry starts later than this after the caller connected.
    retry_within: Duration,
    /// No authenticated caller is waiting for this session: do not retry, and do not count a failure toward
    /// ejecting the agent.
    is_strangers: bool,
    /// The early data may safely reach a target twice.
    may_repeat: bool,
    /// Data for the agent that precedes the caller's bytes, such as login parameters. May be empty. It never
    /// reaches a target, so it can always be replayed.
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

    /// Spawns a task that opens a session for a raw TCP caller and proxies it.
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
            Err(error) => {
                let lost = Lost { failure: Failure::GatewayFull, detail: error.to_string() };
                return Shared::lose(caller, entry, &wanted, &meters, lost);
            }
        };
        self.shared.tasks.spawn(async move {
            shared.carry(caller, from, entry, wanted, meters, opening).await;
            drop(place);
        });
    }

    /// Returns the log of open and past sessions.
    pub(crate) fn sessions(&self) -> &SessionLog {
        &self.shared.sessions
    }

    /// Returns whether this gateway runs without peers.
    pub(crate) fn is_alone(&self) -> bool {
        self.shared.neighbours.is_alone()
    }

    /// Returns the protocol that the gateway terminates for the resource, or `None` for plain TCP or an
    /// unknown resource.
    pub(crate) fn speaks(&self, wanted: &Wanted) -> Option<Speaks> {
        self.with_resource(wanted, Resource::speaks).flatten()
    }

    /// Calls `read` with the resource's current config. Returns `None` if the resource does not exist.
    pub(crate) fn with_resource<T>(&self, wanted: &Wanted, read: impl FnOnce(&Resource) -> T) -> Option<T> {
        let view = self.shared.registry.entry(wanted.group).view();
        let known = view.as_ref().and_then(|view| view.resources.get(&wanted.resource));
        known.map(|known| read(&known.resource))
    }

    /// Returns the resource's current revision, and a receiver that is notified of every change in its group.
    pub(crate) fn follow(&self, wanted: &Wanted) -> Option<(Revision, watch::Receiver<u64>)> {
        let group = self.shared.registry.entry(wanted.group);
        let changes = group.changes();
        Some((group.view()?.resources.get(&wanted.resource)?.revision, changes))
    }

    /// Returns whether the resource's allowed networks include this source address.
    pub(crate) fn lets_in(&self, wanted: &Wanted, from: IpAddr) -> bool {
        self.shared.lets_in(wanted, from)
    }

    /// Returns how long callers wait for an agent.
    pub(crate) fn patience(&self) -> Duration {
        self.shared.limits.wait_for_member
    }

    /// Waits until no session is still being opened. Call this after the listeners have stopped.
    pub async fn opened(&self) {
        self.shared.opening.close();
        self.shared.opening.wait().await;
    }

    /// Waits until all sessions have ended.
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

    /// Returns whether the resource's allowed networks include this source address. An unknown resource fails
    /// later.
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
        // Box the large open future, so that an established session does not hold on to its memory.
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

    /// Opens the session on the best available agent, with retries. Falls back to peer gateways.
    async fn open(
        &self,
        caller: Caller<'_>,
        entry: &Entry,
        wanted: &Wanted,
        from: SocketAddr,
        options: OpenOptions<'_>,
    ) -> Result<Carried, Lost> {
        // Tokio may run the most recently woken task first. Yielding lets a tunnel notice a close that has
        // already arrived, which saves a failed attempt. A tunnel that still has not noticed checks its
        // socket on open.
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
                        // If the target failed through the local agents, it would fail through the same
                        // agents at a peer.
                        let may_pass_on = options.may_pass_on && target_failed.is_empty();
                        // The last failure is more useful than "no agent is available".
                        let lost = last.take().unwrap_or(nobody);
                        match if may_pass_on {
                            pass_on.ask(&early).await?
                        } else {
                            ForwardOutcome::Nobody(None)
                        } {
                            ForwardOutcome::Taken(taken) => Choice::Elsewhere(taken),
                            ForwardOutcome::Nobody(declined) => return Err(lost.and_elsewhere(declined)),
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
                    // The target is reachable, so the agents that failed have a bad path to it.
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

    /// Records the failure and resets the caller's connection, so that the caller does not mistake it for an
    /// empty response.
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
        // This fails only if the caller has already disconnected.
        let _ = caller.set_zero_linger();
        drop(caller);
    }
}

/// Returns the preface's length. A preface is at most one startup packet, so it fits in a `u16`.
fn length_of(preface: &Bytes) -> u16 {
    u16::try_from(preface.len()).unwrap_or(u16::MAX)
}

/// Returns the hash key for sticky balancing. It ignores the port, which changes with every connection.
fn caller_key_of(from: SocketAddr) -> u64 {
    match from.ip().to_canonical() {
        IpAddr::V4(ip) => caller_key(&ip.octets()),
        IpAddr::V6(ip) => caller_key(&ip.octets()),
    }
}
