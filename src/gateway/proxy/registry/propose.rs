//! Sends requests to a group's control service, with failover and hedging across its members.

use std::{
    fmt::Display,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use futures_util::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use prost::Message;
use thiserror::Error;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status, transport::Channel};
use tracing::debug;
use warren_api::v1::{self, control_client::ControlClient, propose_response::Outcome};
use warren_core::id::{AgentId, GroupId, Name};

use super::Registry;

/// Delay before a request is also sent to the next member. A group replaces a hung leader faster than this.
const NEXT_AFTER: Duration = Duration::from_secs(1);
/// How long to wait for the group's first control session.
const COMES_WITHIN: Duration = Duration::from_millis(1_500);
/// Timeout for a probe or log request. Clients wait 10 s in total, and one slow agent must not cost them the
/// other agents' results.
const LOOK_WITHIN: Duration = Duration::from_secs(8);
/// Appended to a member's error if another member may still apply the change.
const NOT_ALONE: &str = " (the request was also sent to another agent, so the change may still be applied)";

/// Why a group did not respond to a request.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ProposeError {
    #[error("no agents in the group are connected to this gateway or to a reachable peer gateway")]
    NoMember,
    #[error("the group did not respond within {}; the change may still be applied", warren_core::text::duration(*after))]
    TimedOut { after: Duration },
    #[error("no agent responded ({members} tried, last error: {last}); the change may still be applied")]
    Unreachable { members: usize, last: String },
}

impl ProposeError {
    /// Returns a stable code for API clients.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::NoMember => "no_agent_available",
            Self::TimedOut { .. } => "timeout",
            Self::Unreachable { .. } => "unreachable",
        }
    }
}

impl Registry {
    /// Signs a change request and sends it to the leader. Tries the next member if one is unreachable, cannot
    /// decide or is slow. All of them get the same request ID, so the change is applied at most once.
    ///
    /// # Errors
    ///
    /// Fails if no member responds within `timeout`. A member's own failure is returned in the response.
    pub async fn propose(
        &self,
        group: GroupId,
        ask: v1::ChangeRequest,
        timeout: Duration,
    ) -> Result<v1::ProposeResponse, ProposeError> {
        let deadline = Instant::now() + timeout;
        let request = self.signed(group, ask);
        let ask = |mut client: ControlClient<Channel>, share: Duration| {
            let timeout_ms = u32::try_from(share.as_millis()).unwrap_or(u32::MAX);
            let request = v1::ProposeRequest { timeout_ms, ..request.clone() };
            async move { client.propose(request).await }
        };
        let unsure = AtomicBool::new(false);
        let go_on = |response: &v1::ProposeResponse| {
            let Some(Outcome::Failed(failed)) = &response.outcome else { return response.outcome.is_none() };
            unsure.fetch_or(failed.maybe_applied, Relaxed);
            true
        };
        let asked = self.ask(group, deadline, go_on, ask).await;
        let silent = asked.timed_out || asked.last.is_some();
        let mut response = asked.answer_within(timeout)?;
        if silent || unsure.into_inner() {
            doubt(&mut response);
        }
        Ok(response)
    }

    /// Signs a request, so that the leader can verify that it came from a gateway.
    fn signed(&self, group: GroupId, ask: v1::ChangeRequest) -> v1::ProposeRequest {
        let ask =
            v1::ChangeRequest { group: group.to_string(), known_index: self.entry(group).seen(), ..ask }
                .encode_to_vec();
        let signature = self.shared.signer.get().map(|key| key.sign_ask(&ask)).unwrap_or_default();
        v1::ProposeRequest { change_request: ask.into(), signature: signature.into(), timeout_ms: 0 }
    }

    /// Returns up to `limit` config revisions, newest first. A limit of 0 returns all retained revisions.
    ///
    /// # Errors
    ///
    /// Fails if no member responds within 5 s.
    pub async fn history(&self, group: GroupId, limit: u32) -> Result<Vec<v1::HistoryEntry>, ProposeError> {
        const TIMEOUT: Duration = Duration::from_secs(5);
        let deadline = Instant::now() + TIMEOUT;
        let ask = |mut client: ControlClient<Channel>, _| async move {
            client.history(v1::HistoryRequest { limit }).await
        };
        let asked = self.ask(group, deadline, |_| false, ask).await;
        asked.answer_within(TIMEOUT).map(|response: v1::HistoryResponse| response.entries)
    }

    /// Has all connected members probe a resource concurrently, and returns their results.
    pub async fn look(&self, group: GroupId, resource: &Name) -> Vec<(AgentId, v1::ProbeResponse)> {
        let begun = Instant::now();
        let controls = self.controls_soon(group, begun + LOOK_WITHIN).await;
        let looks = controls.into_iter().map(async |(member, mut client)| {
            let request = v1::ProbeRequest { resource: resource.to_string() };
            let (result, detail) = match timeout_at(begun + LOOK_WITHIN, client.probe(request)).await {
                Ok(Ok(found)) => return (member, found.into_inner()),
                Ok(Err(status)) => ("unreachable", status.message().to_owned()),
                Err(_) => ("timeout", "the agent did not respond".to_owned()),
            };
            let took_us = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
            (member, v1::ProbeResponse { result: result.to_owned(), detail, duration_us: took_us })
        });
        join_all(looks).await
    }

    /// Fetches an agent's recent log lines. Returns `None` if the agent has no control session on this
    /// gateway.
    pub async fn log_of(
        &self,
        group: GroupId,
        agent: AgentId,
        request: v1::LogRequest,
    ) -> Option<Result<v1::LogResponse, Status>> {
        let controls = self.controls_soon(group, Instant::now() + LOOK_WITHIN).await;
        let (_, mut client) = controls.into_iter().find(|(id, _)| *id == agent)?;
        let answered = timeout_at(Instant::now() + LOOK_WITHIN, client.log(request)).await;
        let answered =
            answered.unwrap_or_else(|_| Err(Status::deadline_exceeded("the agent did not respond")));
        Some(answered.map(tonic::Response::into_inner))
    }

    /// Returns the members' control clients, waiting briefly if there is none. An agent reports that it is
    /// serving slightly before its control session is up.
    async fn controls_soon(
        &self,
        group: GroupId,
        deadline: Instant,
    ) -> Vec<(AgentId, ControlClient<Channel>)> {
        let group = self.entry(group);
        let mut changes = group.changes();
        let until = deadline.min(Instant::now() + COMES_WITHIN);
        loop {
            let controls = group.controls();
            if !controls.is_empty() || timeout_at(until, changes.changed()).await.is_err() {
                return controls;
            }
        }
    }

    /// Sends a request to the group's members with [`hedged_request`].
    async fn ask<T, F: Future<Output = Result<tonic::Response<T>, Status>>>(
        &self,
        group: GroupId,
        deadline: Instant,
        go_on: impl Fn(&T) -> bool,
        ask: impl Fn(ControlClient<Channel>, Duration) -> F,
    ) -> Asked<T> {
        let controls = self.controls_soon(group, deadline).await;
        let ask = |member: AgentId, client, left| {
            let asked = ask(client, left);
            async move { asked.await.map(tonic::Response::into_inner).map_err(|s| refused(group, member, &s)) }
        };
        ask_each(controls, deadline, go_on, ask).await
    }
}

/// The result of a hedged request.
#[derive(Debug)]
struct Asked<T> {
    members: usize,
    /// The final response or, if none was final, the last one.
    answer: Option<T>,
    /// The error from the last member that failed.
    last: Option<String>,
    timed_out: bool,
}

impl<T> Asked<T> {
    fn answer_within(self, timeout: Duration) -> Result<T, ProposeError> {
        let Self { members, answer, last, timed_out } = self;
        match (answer, last) {
            (Some(answer), _) => Ok(answer),
            (None, _) if timed_out => Err(ProposeError::TimedOut { after: timeout }),
            (None, Some(last)) => Err(ProposeError::Unreachable { members, last }),
            (None, None) => Err(ProposeError::NoMember),
        }
    }
}

/// Sends a request to one member after another until `try_next` returns false for a response. The next member
/// is tried when one fails, or in parallel when one is slow.
async fn ask_each<C, T, E: Display, F: Future<Output = Result<T, E>>>(
    members: Vec<(AgentId, C)>,
    deadline: Instant,
    go_on: impl Fn(&T) -> bool,
    ask: impl Fn(AgentId, C, Duration) -> F,
) -> Asked<T> {
    let mut waiting = members.into_iter();
    let mut asking = FuturesUnordered::new();
    let mut asked = Asked { members: 0, answer: None, last: None, timed_out: false };
    loop {
        if let Some((member, client)) = waiting.next() {
            asked.members += 1;
            asking.push(ask(member, client, deadline.saturating_duration_since(Instant::now())));
        } else if asking.is_empty() {
            return asked;
        }
        let more = waiting.len() > 0;
        let until = if more { deadline.min(Instant::now() + NEXT_AFTER) } else { deadline };
        match timeout_at(until, asking.next()).await {
            Ok(Some(Ok(answer))) => {
                let go_on = go_on(&answer);
                asked.answer = Some(answer);
                if !go_on {
                    return asked;
                }
            }
            Ok(Some(Err(why))) => asked.last = Some(why.to_string()),
            Ok(None) => {}
            Err(_) if Instant::now() < deadline => {}
            Err(_) => {
                asked.timed_out = true;
                return asked;
            }
        }
    }
}

/// Marks a failure as possibly applied, because the request also went to a member whose outcome is unknown.
fn doubt(response: &mut v1::ProposeResponse) {
    if let Some(Outcome::Failed(failed)) = &mut response.outcome
        && !failed.maybe_applied
    {
        failed.maybe_applied = true;
        failed.message.push_str(NOT_ALONE);
    }
}

/// Why a control request to one agent failed.
#[derive(Debug, Error)]
enum ControlCallError {
    #[error("tunnel lost: {0}")]
    TunnelLost(String),
    #[error("{0}")]
    Rejected(String),
}

fn refused(group: GroupId, member: AgentId, status: &Status) -> ControlCallError {
    debug!(%group, agent = %member, code = i32::from(status.code()), error = status.message(), "control request failed");
    match status.code() {
        Code::Unknown | Code::Unavailable => ControlCallError::TunnelLost(status.message().to_owned()),
        _ => ControlCallError::Rejected(status.message().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// A member's delay in milliseconds, and its response.
    type Word = (u64, Result<u32, String>);

    async fn asked(words: &[Word]) -> (Asked<u32>, Duration) {
        let started = Instant::now();
        let members =
            words.iter().zip(1..).map(|(word, number)| (AgentId::from_random(number), word.clone()));
        let ask = |_, (after, word): Word, _| async move {
            sleep(Duration::from_millis(after)).await;
            word
        };
        // Responses below 10 are not final.
        let go_on = |answer: &u32| *answer < 10;
        let asked = ask_each(members.collect(), started + Duration::from_secs(8), go_on, ask).await;
        (asked, started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_hangs_does_not_hold_the_others_up() {
        let (told, took) = asked(&[(60_000, Ok(10)), (5, Ok(20)), (5, Ok(30))]).await;
        assert_eq!((told.answer, told.members), (Some(20), 2));
        assert!(took < NEXT_AFTER + Duration::from_millis(50), "{took:?}");
        // A member that is only slow may still answer first.
        let (told, took) = asked(&[(1_500, Ok(10)), (60_000, Ok(20)), (60_000, Ok(30))]).await;
        assert_eq!(told.answer, Some(10));
        assert!(took < NEXT_AFTER * 2, "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_is_asked_at_once_when_one_cannot_decide() {
        let (told, took) = asked(&[(5, Err("broken".into())), (5, Ok(1)), (5, Ok(10))]).await;
        assert_eq!((told.answer, told.members, told.last.as_deref()), (Some(10), 3, Some("broken")));
        assert!(took < Duration::from_millis(50), "{took:?}");
        let (told, _) = asked(&[(5, Ok(1)), (5, Ok(2))]).await;
        assert_eq!(
            (told.answer, told.timed_out),
            (Some(2), false),
            "the last response is returned if none is final"
        );
    }

    #[test]
    fn what_another_may_have_got_is_not_told_as_not_made() {
        let told = |outcome: Outcome| {
            let mut response = v1::ProposeResponse { outcome: Some(outcome) };
            doubt(&mut response);
            response.outcome.unwrap()
        };
        let message = "no quorum: 1 of 3 voters in touch".to_owned();
        let failed =
            v1::Failed { reason: "no_quorum".into(), message: message.clone(), maybe_applied: false };
        let Outcome::Failed(doubted) = told(Outcome::Failed(failed)) else { panic!("expected a failure") };
        assert_eq!((doubted.reason.as_str(), doubted.maybe_applied), ("no_quorum", true));
        assert!(doubted.message.starts_with(&message) && doubted.message.contains("may still be applied"));
        assert_eq!(
            told(Outcome::Failed(doubted.clone())),
            Outcome::Failed(doubted),
            "the note is added only once"
        );
        assert_eq!(told(Outcome::Revision(7)), Outcome::Revision(7), "a decision is unchanged");
    }

    #[tokio::test(start_paused = true)]
    async fn the_deadline_holds_whoever_hangs() {
        let (told, took) = asked(&[(60_000, Ok(10)), (60_000, Ok(20))]).await;
        assert!(told.timed_out && told.answer.is_none());
        assert_eq!(took, Duration::from_secs(8));
    }
}
