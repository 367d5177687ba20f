//! A config client that bypasses the gateway and calls the members' peer API with an agent's credentials.
//!
//! The client chooses its request IDs, so it can replay a request at another member. The response must be the
//! same, because a request is applied only once.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use prost::Message;
use serde_json::Value;

use super::{Document, Outcome, Revision, client::MARK};
use crate::{
    GROUP, Site,
    load::Random,
    rpc::{
        Failure, Rpc,
        admin::{GroupState, GroupStatus},
        peer::{Answer, Ask, Change, Envelope, Proposal, ProposeOutcome, Resource},
        signer::Signer,
    },
    tls::Credentials,
};

/// Long enough for a leader election.
const ASKS_FOR: Duration = Duration::from_secs(8);
const CALL_MAX: Duration = Duration::from_secs(3);
/// One in this many answered requests is replayed.
const REPEATS_EVERY: u64 = 3;

/// A connection to a member, authenticated as another member of the group.
#[derive(Debug)]
struct Peer {
    rpc: Rpc,
    envelope: Envelope,
}

#[derive(Debug)]
pub(super) struct OnSite {
    peers: Vec<Peer>,
    signer: Signer,
    group: String,
    target: String,
    random: Random,
    /// Number of requests that got a response.
    answered: usize,
    said: String,
}

/// The result of one call to a member.
enum Said {
    Answer(Value),
    /// The request never reached the member.
    Nothing(String),
    /// The request may still be committed.
    Perhaps(String),
}

impl OnSite {
    /// `target` is the target of the resource `mark`.
    pub(super) fn new(site: &mut Site, target: &str, seed: u64) -> Self {
        let count = site.agents.len();
        let ask = GroupStatus { group: GROUP.to_owned() };
        let status: GroupState =
            site.admin().call("Groups/GetStatus", ask, CALL_MAX).expect("get status of a healthy group");
        let peers = (0..count).map(|index| {
            // No member calls itself.
            let from = &site.agents[(index + 1) % count];
            let (from, credentials) = (from.id.clone(), Credentials::of_agent(&from.data()));
            let agent = &mut site.agents[index];
            let ready = agent.process.ready();
            let peer = ready["peer"].as_str().expect("ready file has the peer address");
            let address: SocketAddr = peer.parse().expect("a member listens at an address");
            let envelope = Envelope { group: status.group_id.clone(), from, to: agent.id.clone() };
            Peer { rpc: Rpc::to_peer(address, &agent.id, &credentials), envelope }
        });
        Self {
            peers: peers.collect(),
            signer: Signer::of_gateway(site),
            group: status.group_id,
            target: target.to_owned(),
            random: Random::new(seed),
            answered: 0,
            said: String::new(),
        }
    }

    /// Writes through the leader, and sometimes replays the request. Fails if the replay gets a different
    /// response.
    pub(super) fn write(
        &mut self,
        expected: Option<Revision>,
        document: Document,
    ) -> Result<Outcome, String> {
        let request = format!("{:016x}{:016x}", self.random.bits(), self.random.bits());
        let resource = Resource {
            name: MARK.to_owned(),
            target: self.target.clone(),
            description: format!("edit-{document}"),
        };
        let ask = Ask {
            request_id: request.clone(),
            author: "on site".to_owned(),
            group: self.group.clone(),
            // Keeps the request valid at any log index.
            seen: u64::MAX,
            config: Some(Change { expected_revision: expected, put: Some(resource) }),
        };
        let ask = ask.encode_to_vec();
        let (outcome, answer) = self.ask(&ask);
        if let Some(answer) = answer
            && self.random.below(REPEATS_EVERY) == 0
            && let (_, Some(again)) = self.ask(&ask)
            && again != answer
        {
            return Err(format!("request {request} was answered {answer}, and then {again}"));
        }
        Ok(outcome)
    }

    /// Returns an error if no request ever got a response, because the client then tested nothing.
    pub(super) fn complain(&self) -> Option<String> {
        let mute = || format!("no member responded to any request; last error: {}", self.said);
        (self.answered == 0).then(mute)
    }

    /// Tries the members in turn until one responds or the timeout expires.
    fn ask(&mut self, ask: &[u8]) -> (Outcome, Option<Value>) {
        let signature = self.signer.sign(ask);
        let (start, mut undecided) = (Instant::now(), Outcome::Refused);
        let mut index = self.random.below(self.peers.len() as u64) as usize;
        while start.elapsed() < ASKS_FOR {
            index = (index + 1) % self.peers.len();
            match self.peers[index].propose(ask, &signature) {
                Said::Answer(answer) => {
                    self.answered += 1;
                    return (read(&answer).unwrap_or(Outcome::Unknown), Some(answer));
                }
                Said::Perhaps(why) => {
                    undecided = Outcome::Unknown;
                    self.said = why;
                }
                Said::Nothing(why) => self.said = why,
            }
            // Give the group time to elect a leader.
            crate::wait::until(Instant::now() + Duration::from_millis(20));
        }
        (undecided, None)
    }
}

impl Peer {
    fn propose(&self, ask: &[u8], signature: &[u8]) -> Said {
        let timeout_ms = u32::try_from(CALL_MAX.as_millis()).unwrap_or(u32::MAX);
        let envelope = Some(self.envelope.clone());
        let (ask, signature) = (ask.to_vec(), signature.to_vec());
        let proposal = Proposal { envelope, timeout_ms, ask, signature, ..Default::default() };
        match self.rpc.call::<_, Answer>("Peer/Propose", proposal, CALL_MAX) {
            Ok(Answer { outcome: Some(ProposeOutcome::Answer(answer)) }) => serde_json::from_slice(&answer)
                .map_or_else(|error| Said::Perhaps(format!("no JSON: {error}")), Said::Answer),
            // The failure may have happened before or after the request was appended to the log.
            Ok(Answer { outcome: Some(ProposeOutcome::Failed(why)) }) => Said::Perhaps(why),
            Ok(Answer { outcome: None }) => Said::Perhaps("nothing".to_owned()),
            Err(failure @ Failure::NotSent(_)) => Said::Nothing(failure.to_string()),
            Err(failure) => Said::Perhaps(failure.to_string()),
        }
    }
}

/// Parses `{"answer":{"Ok":{"revision":5}}}` or `{"answer":{"Err":{"stale":{"expected":5,"actual":6}}}}`.
fn read(answer: &Value) -> Option<Outcome> {
    let answer = &answer["answer"];
    let written = answer["Ok"]["revision"].as_u64().map(|revision| Outcome::Written { revision });
    let stale = || answer["Err"]["stale"]["actual"].as_u64().map(|actual| Outcome::Stale { actual });
    written.or_else(stale)
}
