//! Bootstraps a new group, or joins an existing one through its members.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use openraft::error::{InitializeError, RaftError};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Request};
use warren_api::v1::{JoinRequest, join_response::Outcome};
use warren_core::id::AgentId;

use crate::{
    change::{self, Newcomer},
    error::JoinError,
    member::{Member, Standing},
    request::Denied,
};

/// Timeout for bootstrapping, which writes only to the local disk.
const FOUND_DEADLINE: Duration = Duration::from_secs(15);
/// How long bootstrapping waits for the first election before it continues like any other join.
const FIRST_VOTE: Duration = Duration::from_secs(1);
/// Timeout for one join request.
const ASK_DEADLINE: Duration = Duration::from_secs(6);
/// Average delay between two rounds of join requests.
const RETRY: Duration = Duration::from_millis(300);
/// Maximum number of join requests per round, including redirects.
const ASKS_MAX: usize = 32;

/// Initializes the Raft log with this agent as the only voter.
pub(crate) async fn found(member: &Arc<Member>) -> Result<(), JoinError> {
    let started = Instant::now();
    let deadline = started + FOUND_DEADLINE;
    let seats: std::collections::BTreeMap<_, _> = [(member.me().number(), member.seat())].into();
    let initialized = timeout_at(deadline, member.raft.initialize(seats)).await;
    match initialized.map_err(|_| JoinError::Timeout { last: "the local disk is too slow".to_owned() })? {
        Ok(()) => tracing::info!(group = %member.options.group, agent = %member.me(), "group bootstrapped"),
        Err(RaftError::APIError(InitializeError::NotAllowed(_)))
            if member.roster().seats.contains_key(&member.me()) => {}
        Err(RaftError::APIError(_)) => return Err(JoinError::AlreadyMember),
        Err(RaftError::Fatal(fatal)) => return Err(JoinError::Stopped(fatal.to_string())),
    }
    // Electing itself takes one disk write.
    while !member.leads() && Instant::now() < started + FIRST_VOTE {
        sleep(FIRST_VOTE / 50).await;
    }
    join(member, &[], deadline).await
}

/// Joins the group, or announces a returning member. Retries until `deadline`.
pub(crate) async fn join(
    member: &Arc<Member>,
    peers: &[(AgentId, String)],
    deadline: Instant,
) -> Result<(), JoinError> {
    loop {
        let last = match round(member, peers, deadline).await {
            Round::In => break,
            Round::Again(reason) => reason,
            Round::Never(error) => return Err(error),
        };
        let pause = RETRY.mul_f64(rand::random_range(0.5..1.5));
        if Instant::now() + pause >= deadline {
            return Err(JoinError::Timeout { last });
        }
        if member.stop.run_until_cancelled(sleep(pause)).await.is_none() {
            return Err(JoinError::Stopped("shutting down".to_owned()));
        }
    }
    let me = member.me();
    let mut current = member.current.clone();
    let seated = current.wait_for(|current| {
        current.membership.membership().get_node(&me.number()).is_some()
            && current.state.members.contains_key(&me)
    });
    match timeout_at(deadline, seated).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(JoinError::Stopped("the Raft task exited".to_owned())),
        Err(_) => Err(JoinError::Timeout {
            last: "the join was accepted, but the Raft log was not replicated to this agent".to_owned(),
        }),
    }
}

enum Round {
    In,
    Again(String),
    Never(JoinError),
}

/// Sends a join request to each known peer until one accepts it, following redirects to the leader.
async fn round(member: &Arc<Member>, peers: &[(AgentId, String)], deadline: Instant) -> Round {
    match member.standing() {
        // A leader admits itself.
        Standing::Leads => return admit_self(member, deadline).await,
        Standing::Stopped(cause) => return Round::Never(JoinError::Stopped(cause)),
        Standing::NotReady | Standing::Cut | Standing::Follows(_) | Standing::Leaderless => {}
    }
    let mut asking = candidates(member, peers);
    if asking.is_empty() {
        return if member.log.is_used() {
            Round::Again("no leader yet".to_owned())
        } else {
            Round::Never(JoinError::NoPeers)
        };
    }
    let mut last = "nothing".to_owned();
    // A peer that rejects the request may be lying or stale. Its rejection counts only if no other peer
    // accepts.
    let mut refused = None;
    let mut asked = 0;
    while let Some((peer, address)) = asking.pop_front() {
        asked += 1;
        if asked > ASKS_MAX || Instant::now() >= deadline {
            break;
        }
        match ask(member, peer, &address, deadline).await {
            Said::In => return Round::In,
            Said::Leader { id, address } => {
                last = format!("{peer} redirected to leader {id}");
                // Each response adds at most one peer, and the number of requests is limited, so the round
                // ends.
                if id != member.me() {
                    asking.retain(|(other, _)| *other != id);
                    asking.push_front((id, address));
                }
            }
            Said::No(reason) => last = format!("{peer}: {reason}"),
            Said::Never(reason) => {
                refused.get_or_insert(JoinError::Refused { peer, reason });
            }
        }
    }
    refused.map_or(Round::Again(last), Round::Never)
}

async fn admit_self(member: &Arc<Member>, deadline: Instant) -> Round {
    let (version, level) = (member.options.version.clone(), member.tuning.level);
    let newcomer = Newcomer { agent: member.me(), seat: member.seat(), version, level };
    match change::admit(member, &newcomer, deadline).await {
        Ok(Ok(_)) => Round::In,
        Ok(Err(refusal)) => {
            Round::Never(JoinError::Refused { peer: member.me(), reason: refusal.to_string() })
        }
        Err(Denied::NotLeader { .. }) => Round::Again("the leader changed".to_owned()),
        Err(Denied::Unreached(error) | Denied::Final(error)) => Round::Again(error.to_string()),
    }
}

/// Returns the peers to contact: the known leader, then `peers`, then the other members in the log.
fn candidates(member: &Member, peers: &[(AgentId, String)]) -> VecDeque<(AgentId, String)> {
    let leader = match member.standing() {
        Standing::Follows(leader) => Some(leader),
        _ => None,
    };
    let mut all: VecDeque<(AgentId, String)> =
        peers.iter().filter(|(peer, _)| *peer != member.me()).cloned().collect();
    for (peer, seat) in member.roster().seats {
        let candidate = (peer, seat.address);
        if peer == member.me() || all.contains(&candidate) {
            continue;
        }
        if Some(peer) == leader { all.push_front(candidate) } else { all.push_back(candidate) }
    }
    all
}

/// One peer's response to a join request.
enum Said {
    In,
    Leader { id: AgentId, address: String },
    No(String),
    Never(String),
}

async fn ask(member: &Member, peer: AgentId, address: &str, deadline: Instant) -> Said {
    if member.trust.is_revoked(peer) {
        return Said::No("peer has been revoked".to_owned());
    }
    let mut request = Request::new(JoinRequest {
        envelope: member.pool.envelope(peer, member.log.mark(), 0),
        name: member.options.name.clone(),
        peer_address: member.address(),
        version: member.options.version.clone(),
        feature_level: member.tuning.level.number(),
    });
    request.set_timeout(ASK_DEADLINE);
    let mut client = member.pool.stranger(peer, address);
    let answer = timeout_at(deadline.min(Instant::now() + ASK_DEADLINE), client.join(request)).await;
    let answer = match answer {
        Ok(Ok(answer)) => answer.into_inner(),
        Ok(Err(status)) if matches!(status.code(), Code::PermissionDenied | Code::InvalidArgument) => {
            if member.roster().seats.contains_key(&peer) {
                member.trust.heed(peer, &status, member.log.mark().epoch);
            }
            return Said::Never(status.message().to_owned());
        }
        Ok(Err(status)) => return Said::No(status.message().to_owned()),
        Err(_) => return Said::No("request timed out".to_owned()),
    };
    // The certificate and the envelope have verified who listens at this address.
    if member.roster().seats.contains_key(&peer) {
        member.pool.learn(peer, address);
    }
    match answer.outcome {
        Some(Outcome::Joined(_)) => Said::In,
        Some(Outcome::NotLeader(hint)) => match hint.leader {
            Some(leader) => match leader.id.parse() {
                Ok(id) => Said::Leader { id, address: leader.address },
                Err(_) => Said::No(format!("invalid leader ID `{}`", leader.id)),
            },
            None => Said::No("no known leader".to_owned()),
        },
        Some(Outcome::Refused(reason)) => Said::Never(reason),
        None => Said::No("empty response".to_owned()),
    }
}
