//! A config client that bypasses the gateway and calls the members' peer API with an agent's credentials.
//!
//! The client chooses its request IDs, so it can replay a request at another member. The response must be the
//! same, because a request is applied only once. It addresses each member in that member's own epoch, so a
//! superseded leader that could still commit would show up as a second writer.

use std::{
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use prost::Message;
use serde_json::Value;

use super::{CallOutcome, DocumentId, Revision, client::MARKER_RESOURCE};
use crate::{
    GROUP, Site,
    load::SeededRng,
    rpc::{
        RpcClient, RpcError, STALE_EPOCH,
        admin::{GetStatusRequest, GetStatusResponse},
        peer::{
            ConfigChange, Envelope, GatewayRequest, ProposeOutcome, ProposeRequest, ProposeResponse, Resource,
        },
        signer::RequestSigner,
    },
    tls::AgentCredentials,
};

/// Long enough for a leader election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// One in this many answered requests is replayed.
const REPLAY_ONE_IN: u64 = 3;
/// How often the client reloads its credentials. Certificates may be valid for as little as a minute.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(10);

/// A connection to a member, authenticated as another member of the group.
#[derive(Debug)]
struct PeerConnection {
    rpc: RpcClient,
    connected_at: Instant,
    address: SocketAddr,
    /// The data directory of the member whose credentials are used.
    credentials_dir: PathBuf,
    envelope: Envelope,
}

#[derive(Debug)]
pub(super) struct PeerClient {
    peers: Vec<PeerConnection>,
    signer: RequestSigner,
    group: String,
    target: String,
    random: SeededRng,
    /// Number of requests that got a response.
    answered: usize,
    last_error: String,
}

/// The result of one call to a member.
enum ProposeResult {
    Decided(Value),
    /// The request never reached the member.
    NotSent(String),
    /// The request may still be committed.
    Indeterminate(String),
}

impl PeerClient {
    /// `target` is the target of the resource `mark`.
    pub(super) fn new(site: &mut Site, target: &str, seed: u64) -> Self {
        let count = site.agents.len();
        let request = GetStatusRequest { group: GROUP.to_owned() };
        let status: GetStatusResponse = site
            .admin_client()
            .call("Groups/GetStatus", request, CALL_TIMEOUT)
            .expect("get status of a healthy group");
        let peers = (0..count).map(|index| {
            // No member calls itself.
            let from = &site.agents[(index + 1) % count];
            let (from, credentials_dir) = (from.id.clone(), from.data_dir());
            let agent = &mut site.agents[index];
            let ready = agent.process.wait_ready();
            let peer = ready["peer"].as_str().expect("ready file has the peer address");
            let address: SocketAddr = peer.parse().expect("a member listens at an address");
            let envelope = Envelope { group: status.group_id.clone(), from, to: agent.id.clone(), epoch: 1 };
            let rpc = RpcClient::to_peer(address, &agent.id, &AgentCredentials::load(&credentials_dir));
            PeerConnection { rpc, connected_at: Instant::now(), address, credentials_dir, envelope }
        });
        Self {
            peers: peers.collect(),
            signer: RequestSigner::from_gateway(site),
            group: status.group_id,
            target: target.to_owned(),
            random: SeededRng::new(seed),
            answered: 0,
            last_error: String::new(),
        }
    }

    /// Writes through the leader, and sometimes replays the request. Fails if the replay gets a different
    /// response.
    pub(super) fn write(
        &mut self,
        expected: Option<Revision>,
        document: DocumentId,
    ) -> Result<CallOutcome, String> {
        let request_id = format!("{:016x}{:016x}", self.random.next_u64(), self.random.next_u64());
        let resource = Resource {
            name: MARKER_RESOURCE.to_owned(),
            target: self.target.clone(),
            description: format!("edit-{document}"),
        };
        let request = GatewayRequest {
            request_id: request_id.clone(),
            author: "on site".to_owned(),
            group: self.group.clone(),
            // Keeps the request valid at any log index.
            seen_index: u64::MAX,
            config: Some(ConfigChange { expected_revision: expected, put: Some(resource) }),
            epoch: 0,
        };
        let (outcome, response) = self.propose_with_retry(&request);
        if let Some(response) = response
            && self.random.below(REPLAY_ONE_IN) == 0
            && let (_, Some(replayed)) = self.propose_with_retry(&request)
            && replayed != response
        {
            return Err(format!("request {request_id} was answered {response}, and then {replayed}"));
        }
        Ok(outcome)
    }

    /// Returns an error if no request ever got a response, because the client then tested nothing.
    pub(super) fn error_if_never_answered(&self) -> Option<String> {
        let describe = || format!("no member responded to any request; last error: {}", self.last_error);
        (self.answered == 0).then(describe)
    }

    /// Tries the members in turn until one responds or the timeout expires.
    fn propose_with_retry(&mut self, request: &GatewayRequest) -> (CallOutcome, Option<Value>) {
        let (start, mut undecided) = (Instant::now(), CallOutcome::Rejected);
        let mut index = self.random.below(self.peers.len() as u64) as usize;
        while start.elapsed() < RETRY_TIMEOUT {
            index = (index + 1) % self.peers.len();
            match self.peers[index].propose(request, &self.signer) {
                ProposeResult::Decided(response) => {
                    self.answered += 1;
                    return (parse_outcome(&response).unwrap_or(CallOutcome::Unknown), Some(response));
                }
                ProposeResult::Indeterminate(reason) => {
                    undecided = CallOutcome::Unknown;
                    self.last_error = reason;
                }
                ProposeResult::NotSent(reason) => self.last_error = reason,
            }
            // Give the group time to elect a leader.
            crate::wait::sleep_until(Instant::now() + Duration::from_millis(20));
        }
        (undecided, None)
    }
}

impl PeerConnection {
    /// Reconnects with the latest certificate. Keeps the old connection while a renewal is half written.
    fn reconnect(&mut self) {
        let credentials = AgentCredentials::load(&self.credentials_dir);
        if credentials.client_config("h2").is_ok() {
            self.rpc = RpcClient::to_peer(self.address, &self.envelope.to, &credentials);
            self.connected_at = Instant::now();
        }
    }

    fn propose(&mut self, request: &GatewayRequest, signer: &RequestSigner) -> ProposeResult {
        if self.connected_at.elapsed() >= RECONNECT_INTERVAL {
            self.reconnect();
        }
        let timeout_ms = u32::try_from(CALL_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
        let envelope = Some(self.envelope.clone());
        let request = GatewayRequest { epoch: self.envelope.epoch, ..request.clone() }.encode_to_vec();
        let signature = signer.sign(&request);
        let proposal =
            ProposeRequest { envelope, timeout_ms, signed_request: request, signature, ..Default::default() };
        match self.rpc.call::<_, ProposeResponse>("Peer/Propose", proposal, CALL_TIMEOUT) {
            Ok(ProposeResponse { outcome: Some(ProposeOutcome::Decided(response)) }) => {
                serde_json::from_slice(&response).map_or_else(
                    |error| ProposeResult::Indeterminate(format!("no JSON: {error}")),
                    ProposeResult::Decided,
                )
            }
            // The failure may have happened before or after the request was appended to the log.
            Ok(ProposeResponse { outcome: Some(ProposeOutcome::Failed(reason)) }) => {
                ProposeResult::Indeterminate(reason)
            }
            Ok(ProposeResponse { outcome: None }) => ProposeResult::Indeterminate("nothing".to_owned()),
            Err(RpcError::Status { reason, message }) if reason == STALE_EPOCH => {
                self.envelope.epoch = message.parse().expect("an epoch is a number");
                ProposeResult::NotSent(reason)
            }
            Err(failure @ RpcError::NotSent(_)) => ProposeResult::NotSent(failure.to_string()),
            Err(failure) => ProposeResult::Indeterminate(failure.to_string()),
        }
    }
}

/// Parses `{"answer":{"Ok":{"revision":5}}}` or `{"answer":{"Err":{"stale":{"expected":5,"actual":6}}}}`.
fn parse_outcome(response: &Value) -> Option<CallOutcome> {
    let response = &response["answer"];
    let written = response["Ok"]["revision"].as_u64().map(|revision| CallOutcome::Written { revision });
    let stale = || response["Err"]["stale"]["actual"].as_u64().map(|actual| CallOutcome::Stale { actual });
    written.or_else(stale)
}
