//! Selects where a session goes: to an agent, or to a peer gateway that chooses the agent.

use std::time::Instant;

use tokio::{sync::watch, time::timeout_at};
use warren_fleet::registry::{ChosenAgent, GroupEntry, RouteRequest, RouteResult};
use warren_records::SessionFailure;

use super::{
    DispatchError, Dispatcher, SessionOpenOptions,
    early_data::EarlyData,
    forward_to_peer::{ForwardOutcome, ForwardedSession, PeerRejection, SessionForwarder},
};

/// Where a session goes.
pub(super) enum SelectedRoute {
    Agent(Box<ChosenAgent>),
    /// A peer gateway has accepted the session.
    Forwarded(ForwardedSession),
}

/// The result of [`forward_unless_agent_appears`].
enum PeerAttempt {
    Routed(SelectedRoute),
    /// No peer has accepted the session. Has the last rejection.
    Declined(Option<PeerRejection>),
}

/// Selects the route for the first attempt.
///
/// If no agent is known to be available, waits for one while asking the peer gateways to choose
/// one. If only unhealthy agents are available (panic routing), asks the peers once before
/// using one of them.
pub(super) async fn select_route(
    dispatcher: &Dispatcher,
    group: &GroupEntry,
    request: RouteRequest<'_>,
    options: SessionOpenOptions<'_>,
    forwarder: &SessionForwarder<'_>,
) -> Result<SelectedRoute, DispatchError> {
    let wait_deadline = tokio::time::Instant::now() + options.agent_wait_timeout;
    let mut changes = group.watch();
    let mut peer_connected = dispatcher.peers.watch_connections();
    let may_forward = request.may_forward;
    let mut may_try_peers = may_forward;
    let mut declined = None;
    let mut unknown_since: Option<tokio::time::Instant> = None;

    loop {
        // Marked before selecting, so that a change during the selection ends the wait below.
        changes.mark_unchanged();
        peer_connected.mark_unchanged();
        let no_agent = match select_agent(group, request) {
            Ok(chosen) if chosen.plan.is_last_resort() && may_try_peers => {
                // Release the agent's slot while waiting for the peers.
                drop(chosen);
                may_try_peers = false;
                match forward_unless_agent_appears(group, &mut changes, request, forwarder).await? {
                    PeerAttempt::Routed(route) => return Ok(route),
                    PeerAttempt::Declined(_) => continue,
                }
            }
            Ok(chosen) => return Ok(SelectedRoute::Agent(chosen)),
            // A peer would apply the same outdated rule.
            Err(denied) if denied.failure == SessionFailure::CallerDenied => {
                return Err(denied);
            }
            Err(no_agent) => no_agent,
        };

        // An unknown resource is conclusive only while agents are connected. Otherwise, the
        // view may be stale.
        let is_conclusive =
            no_agent.failure == SessionFailure::UnknownResource && group.can_serve_locally();
        let until = if is_conclusive {
            let since = *unknown_since.get_or_insert_with(tokio::time::Instant::now);
            wait_deadline.min(since + dispatcher.timeouts.unknown_resource_wait)
        } else {
            unknown_since = None;
            wait_deadline
        };

        let is_draining = dispatcher.shutdown.drain.is_cancelled();
        let mut wake = until;
        if may_forward && !is_conclusive {
            // The throttle saves peers from a flood of hopeless requests, but a session that is
            // about to fail asks them anyway.
            let is_last_chance =
                is_draining || (declined.is_none() && tokio::time::Instant::now() >= until);
            if let Err(next) = forwarder.check_throttle()
                && !is_last_chance
            {
                wake = next.min(until);
            } else {
                match forward_unless_agent_appears(group, &mut changes, request, forwarder).await? {
                    PeerAttempt::Routed(route) => return Ok(route),
                    PeerAttempt::Declined(rejection) => declined = rejection,
                }
                wake = forwarder.record_all_declined().min(until);
            }
        }

        if is_draining {
            // Agents no longer connect to this gateway.
            return Err(DispatchError::stopping().with_peer_rejection(declined));
        }
        if tokio::time::Instant::now() >= until {
            return Err(no_agent.with_peer_rejection(declined));
        }

        // Each of these events triggers another selection.
        tokio::select! {
            () = dispatcher.shutdown.drain.cancelled() => {}
            // This cannot fail, because `dispatcher` holds the sender.
            _ = peer_connected.changed() => {}
            _ = timeout_at(wake, changes.changed()) => {}
        }
    }
}

/// Asks the peer gateways, but gives up as soon as an agent becomes available, since a peer may
/// be slow to decline.
async fn forward_unless_agent_appears(
    group: &GroupEntry,
    changes: &mut watch::Receiver<u64>,
    request: RouteRequest<'_>,
    forwarder: &SessionForwarder<'_>,
) -> Result<PeerAttempt, DispatchError> {
    let agent_appears = async {
        while changes.changed().await.is_ok() {
            match select_agent(group, request) {
                Ok(chosen) if !chosen.plan.is_last_resort() => return chosen,
                _ => {}
            }
        }
        // The group was deleted, so no agent will connect.
        std::future::pending().await
    };

    // No early data has been read yet.
    let no_early_data = EarlyData::default();
    tokio::select! {
        biased;
        outcome = forwarder.try_peers(&no_early_data) => Ok(match outcome? {
            ForwardOutcome::Accepted(forwarded) => PeerAttempt::Routed(SelectedRoute::Forwarded(forwarded)),
            ForwardOutcome::Declined(declined) => PeerAttempt::Declined(declined),
        }),
        chosen = agent_appears => Ok(PeerAttempt::Routed(SelectedRoute::Agent(chosen))),
    }
}

/// Returns the best agent that has not been tried yet.
pub(super) fn select_agent(
    group: &GroupEntry,
    request: RouteRequest<'_>,
) -> Result<Box<ChosenAgent>, DispatchError> {
    let (failure, detail) = match group.route(request, rand::random(), Instant::now()) {
        RouteResult::Agent(chosen) => return Ok(chosen),
        RouteResult::UnknownGroup => (
            SessionFailure::NoAgent,
            "no agents in the group are connected".to_owned(),
        ),
        RouteResult::UnknownResource => (
            SessionFailure::UnknownResource,
            format!("resource `{}` not found in the group", request.resource),
        ),
        RouteResult::Suspended => (
            SessionFailure::CallerDenied,
            "the resource is closed after a restore; see its group's status".to_owned(),
        ),
        RouteResult::NoneSelected => (
            SessionFailure::NoAgent,
            "no agent in the group matches the resource's agent selector".to_owned(),
        ),
        RouteResult::NoAgent(plan) => {
            let all: Vec<_> = plan
                .records
                .iter()
                .map(|record| {
                    let excluded = record.excluded.map_or("", |excluded| excluded.into_str());
                    format!("{}: {excluded}", record.member)
                })
                .collect();
            let reasons = if all.is_empty() {
                String::new()
            } else {
                format!(" ({})", all.join(", "))
            };
            (
                SessionFailure::NoAgent,
                format!("no agent is available{reasons}"),
            )
        }
    };

    Err(DispatchError { failure, detail })
}
