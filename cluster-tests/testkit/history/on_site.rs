//! A client on the site that needs no gateway. It calls the members as they call each other, with the
//! credentials of one of them.
//!
//! The client chooses the request's id. So it can repeat a request with the same id, at once and at other
//! members. It must get the same answer, because the request is applied only once.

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
        peer::{Answer, Answered, Ask, Change, Envelope, Proposal, Resource},
        signer::Signer,
    },
    tls::Credentials,
};

/// Long enough for a new leader.
const ASKS_FOR: Duration = Duration::from_secs(8);
const CALL_MAX: Duration = Duration::from_secs(3);
/// One of this many answered requests is repeated.
const REPEATS_EVERY: u64 = 3;

/// A member, as another member of its group reaches it.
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
    /// The number of answered requests, and the last error.
    answered: usize,
    said: String,
}

/// The result of one call to a member.
enum Said {
    Answer(Value),
    /// The member did not decide the request and never will.
    Nothing(String),
    /// The member may still decide.
    Perhaps(String),
}

impl OnSite {
    /// `target` is the target of the resource `mark`.
    pub(super) fn new(site: &mut Site, target: &str, seed: u64) -> Self {
        let count = site.agents.len();
        let ask = GroupStatus { group: GROUP.to_owned() };
        let status: GroupState =
            site.admin().call("Groups/GetStatus", ask, CALL_MAX).expect("the status of a group that is well");
        let peers = (0..count).map(|index| {
            // No member calls itself.
            let from = &site.agents[(index + 1) % count];
            let (from, credentials) = (from.id.clone(), Credentials::of_agent(&from.data()));
            let agent = &mut site.agents[index];
            let ready = agent.process.ready();
            let peer = ready["peer"].as_str().expect("a ready agent tells where it listens");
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

    /// Writes through the leader, and sometimes repeats the request. Returns an error if the second answer is
    /// wrong.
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
            // Valid however long the group's log is.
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

    /// Reports a client that never got an answer, because it has proved nothing.
    pub(super) fn complain(&self) -> Option<String> {
        let mute = || format!("nobody on the site has answered a request, the last one said: {}", self.said);
        (self.answered == 0).then(mute)
    }

    /// Tries one member after the other until one answers.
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
            // A group without a leader elects another one soon.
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
            Ok(Answer { outcome: Some(Answered::Answer(answer)) }) => serde_json::from_slice(&answer)
                .map_or_else(|error| Said::Perhaps(format!("no JSON: {error}")), Said::Answer),
            // The failure may have happened before or after the log got the request.
            Ok(Answer { outcome: Some(Answered::Failed(why)) }) => Said::Perhaps(why),
            Ok(Answer { outcome: None }) => Said::Perhaps("nothing".to_owned()),
            Err(failure @ Failure::NotSent(_)) => Said::Nothing(failure.to_string()),
            Err(failure) => Said::Perhaps(failure.to_string()),
        }
    }
}

/// `{"answer":{"Ok":{"revision":5}}}` or `{"answer":{"Err":{"stale":{"expected":5,"actual":6}}}}`.
fn read(answer: &Value) -> Option<Outcome> {
    let answer = &answer["answer"];
    let written = answer["Ok"]["revision"].as_u64().map(|revision| Outcome::Written { revision });
    let stale = || answer["Err"]["stale"]["actual"].as_u64().map(|actual| Outcome::Stale { actual });
    written.or_else(stale)
}
