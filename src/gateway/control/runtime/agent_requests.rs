//! Sends requests to a group's control service, with failover and hedging across its members.

use std::{fmt::Display, time::Duration};

use futures_util::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use thiserror::Error;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status, transport::Channel};
use tracing::debug;
use warren_api::v1::{self, control_client::ControlClient, propose_response::Outcome};
use warren_core::{
    group::{membership::MemberRemoval, signed::Signed},
    id::{AgentId, GroupId, Name},
    message_formatting::display_duration,
};
use warren_fleet::registry::Registry;

/// Delay before a request is also sent to the next member. A group replaces a hung leader faster
/// than this.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// How long to wait for the group's first control session.
const CONTROL_WAIT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Timeout for a probe or log request. Clients wait 10 s in total, and one slow agent must not cost
/// them the other agents' results.
const AGENT_REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for removing a member. It leaves ample time for a leader election.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(8);

/// Why a group did not respond to a request.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(super) enum GroupRequestError {
    #[error("no agents in the group are connected to this gateway or to a reachable peer gateway")]
    NoAgent,
    #[error(
        "the group did not respond within {}; the change may still be applied",
        display_duration(REMOVAL_TIMEOUT)
    )]
    TimedOut,
    #[error(
        "no agent responded ({members} tried, last error: {last}); the change may still be applied"
    )]
    Unreachable { members: usize, last: String },
}

/// Asks the group to remove a member. Tries the next member if one is unreachable, cannot decide or
/// is slow.
///
/// # Errors
///
/// Fails if no member responds in time. A member's own failure is returned in the response.
pub(super) async fn request_removal(
    registry: &Registry,
    removal: &Signed<MemberRemoval>,
) -> Result<v1::ProposeResponse, GroupRequestError> {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    let controls = wait_for_control_clients(registry, removal.group, deadline).await;

    hedged_request(controls, deadline, is_undecided, |member, client| {
        send_removal(removal, member, client)
    })
    .await
}

async fn send_removal(
    removal: &Signed<MemberRemoval>,
    member: AgentId,
    mut client: ControlClient<Channel>,
) -> Result<v1::ProposeResponse, ControlCallError> {
    let request = v1::RemoveMemberRequest {
        removal: removal.to_string(),
    };
    match client.remove_member(request).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err(control_call_error(removal.group, member, &status)),
    }
}

/// Returns whether a member could not decide, so that another one may.
fn is_undecided(response: &v1::ProposeResponse) -> bool {
    matches!(response.outcome, None | Some(Outcome::Failed(_)))
}

/// Has the connected members that a resource selects probe it concurrently, and returns their
/// results. All gateways that take part in one test must pass the same `test_id`.
pub async fn probe_resource(
    registry: &Registry,
    group: GroupId,
    resource: &Name,
    test_id: u64,
) -> Vec<(AgentId, v1::ProbeResponse)> {
    let started = Instant::now();
    let mut controls =
        wait_for_control_clients(registry, group, started + AGENT_REQUEST_TIMEOUT).await;
    let table = registry.routing_table(group);
    controls.retain(|(member, _)| table.selects(*member, resource));

    let probes = controls.into_iter().map(async |(member, mut client)| {
        let request = v1::ProbeRequest {
            resource: resource.to_string(),
            test_id,
        };
        let (result, detail) =
            match timeout_at(started + AGENT_REQUEST_TIMEOUT, client.probe(request)).await {
                Ok(Ok(response)) => return (member, response.into_inner()),
                Ok(Err(status)) => ("unreachable", status.message().to_owned()),
                Err(_) => ("timeout", "the agent did not respond".to_owned()),
            };

        let duration_us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
        (
            member,
            v1::ProbeResponse {
                result: result.to_owned(),
                detail,
                duration_us,
            },
        )
    });
    join_all(probes).await
}

/// Fetches an agent's recent log lines. Returns `None` if the agent has no control session on this
/// gateway.
pub async fn fetch_agent_log(
    registry: &Registry,
    group: GroupId,
    agent: AgentId,
    request: v1::LogRequest,
) -> Option<Result<v1::LogResponse, Status>> {
    let controls =
        wait_for_control_clients(registry, group, Instant::now() + AGENT_REQUEST_TIMEOUT).await;
    let (_, mut client) = controls.into_iter().find(|(id, _)| *id == agent)?;
    client = client.max_decoding_message_size(
        warren_fleet::tunnels::agent_control_client::MAX_AGENT_MESSAGE_BYTES,
    );
    let result = timeout_at(Instant::now() + AGENT_REQUEST_TIMEOUT, client.log(request)).await;
    let result =
        result.unwrap_or_else(|_| Err(Status::deadline_exceeded("the agent did not respond")));
    Some(result.map(tonic::Response::into_inner))
}

/// Returns the members' control clients, waiting briefly if there is none. An agent reports that it
/// is serving slightly before its control session is up.
async fn wait_for_control_clients(
    registry: &Registry,
    group: GroupId,
    deadline: Instant,
) -> Vec<(AgentId, ControlClient<Channel>)> {
    let mut changes = registry.watch_group(group);
    let until = deadline.min(Instant::now() + CONTROL_WAIT_TIMEOUT);
    loop {
        let controls = registry.control_clients(group);
        if !controls.is_empty() || timeout_at(until, changes.changed()).await.is_err() {
            return controls;
        }
    }
}

/// Sends a request to one member after another until `try_next` returns false for a response. The
/// next member is tried when one fails, or in parallel when one is slow. If no response is final,
/// returns the last one.
async fn hedged_request<C, T, E: Display, F: Future<Output = Result<T, E>>>(
    members: Vec<(AgentId, C)>,
    deadline: Instant,
    try_next: impl Fn(&T) -> bool,
    send: impl Fn(AgentId, C) -> F,
) -> Result<T, GroupRequestError> {
    let count = members.len();
    let mut waiting = members.into_iter();
    let mut in_flight = FuturesUnordered::new();
    let mut last_response = None;
    let mut last_error = None;

    loop {
        if let Some((member, client)) = waiting.next() {
            in_flight.push(send(member, client));
        } else if in_flight.is_empty() {
            break;
        }

        let has_more = waiting.len() > 0;
        let until = if has_more {
            deadline.min(Instant::now() + HEDGE_DELAY)
        } else {
            deadline
        };
        match timeout_at(until, in_flight.next()).await {
            Ok(Some(Ok(response))) if try_next(&response) => last_response = Some(response),
            Ok(Some(Ok(response))) => return Ok(response),
            Ok(Some(Err(error))) => last_error = Some(error.to_string()),
            Ok(None) => {}

            // This member is slow. Its request stays in flight while the next one is tried.
            Err(_) if Instant::now() < deadline => {}
            Err(_) => return last_response.ok_or(GroupRequestError::TimedOut),
        }
    }

    last_response.ok_or(match last_error {
        Some(last) => GroupRequestError::Unreachable {
            members: count,
            last,
        },
        None => GroupRequestError::NoAgent,
    })
}

/// Why a control request to one agent failed.
#[derive(Debug, Error)]
enum ControlCallError {
    #[error("tunnel lost: {0}")]
    TunnelLost(String),
    #[error("{0}")]
    Rejected(String),
}

fn control_call_error(group: GroupId, member: AgentId, status: &Status) -> ControlCallError {
    debug!(%group, agent = %member, code = i32::from(status.code()), error = status.message(), "control request failed");
    match status.code() {
        Code::Unknown | Code::Unavailable => {
            ControlCallError::TunnelLost(status.message().to_owned())
        }
        _ => ControlCallError::Rejected(status.message().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// A member's delay in milliseconds, and its response.
    type ScriptedReply = (u64, Result<u32, String>);

    async fn hedged(replies: &[ScriptedReply]) -> (Result<u32, GroupRequestError>, Duration) {
        let started = Instant::now();
        let members = replies
            .iter()
            .zip(1..)
            .map(|(reply, number)| (AgentId::from_random(number), reply.clone()));
        let ask = |_, (after, reply): ScriptedReply| async move {
            sleep(Duration::from_millis(after)).await;
            reply
        };
        // Responses below 10 are not final.
        let try_next = |answer: &u32| *answer < 10;
        let hedged = hedged_request(
            members.collect(),
            started + Duration::from_secs(8),
            try_next,
            ask,
        )
        .await;
        (hedged, started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn slow_member_is_hedged() {
        let (outcome_of, elapsed) = hedged(&[(60_000, Ok(10)), (5, Ok(20)), (5, Ok(30))]).await;
        assert_eq!(outcome_of, Ok(20));
        assert!(
            elapsed < HEDGE_DELAY + Duration::from_millis(50),
            "{elapsed:?}"
        );
        // A member that is only slow may still answer first.
        let (outcome_of, elapsed) =
            hedged(&[(1_500, Ok(10)), (60_000, Ok(20)), (60_000, Ok(30))]).await;
        assert_eq!(outcome_of, Ok(10));
        assert!(elapsed < HEDGE_DELAY * 2, "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn failure_tries_next_member_immediately() {
        let (outcome_of, elapsed) =
            hedged(&[(5, Err("broken".into())), (5, Ok(1)), (5, Ok(10))]).await;
        assert_eq!(outcome_of, Ok(10));
        assert!(elapsed < Duration::from_millis(50), "{elapsed:?}");
        let (outcome_of, _) = hedged(&[(5, Ok(1)), (5, Ok(2))]).await;
        assert_eq!(
            outcome_of,
            Ok(2),
            "the last response is returned if none is final"
        );
        let (outcome_of, _) = hedged(&[(5, Err("lost".into())), (5, Err("broken".into()))]).await;
        let last = "broken".to_owned();
        assert_eq!(
            outcome_of,
            Err(GroupRequestError::Unreachable { members: 2, last })
        );
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_holds_if_all_members_hang() {
        let (outcome_of, elapsed) = hedged(&[(60_000, Ok(10)), (60_000, Ok(20))]).await;
        assert_eq!(outcome_of, Err(GroupRequestError::TimedOut));
        assert_eq!(elapsed, Duration::from_secs(8));
    }
}
