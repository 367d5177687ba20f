//! Test helpers: in-process agents on real tunnels over in-memory pipes, and callers on real sockets.
#![allow(clippy::unwrap_used, missing_debug_implementations, reason = "only tests use it")]

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::{
    io::duplex,
    net::{TcpListener, TcpStream},
};
use warren_api::convert::{Snapshot, SnapshotMember, SnapshotResource};
use warren_core::{
    config::Resource,
    group_view::MembershipRole as RaftRole,
    id::AgentId,
    quorum_view::VoterSet,
    state::{DEFAULT_WEIGHT, HealthRecord, MemberAdminState},
};
use warren_identity::{PeerIdentity, Validity};
pub use warren_store::testing::{enroll_agents, name, open_test_store, test_agent_id, test_group_id};
use warren_tunnel::{
    Budget, Config, Hello, IncomingSession, SessionKind, TunnelHandle, TunnelRole, echo::serve_echo,
};

use crate::registry::{AgentTunnel, Registry, TunnelAdmissionError};

pub fn identity(agent: AgentId) -> PeerIdentity {
    let now = SystemTime::now();
    let validity =
        Validity { not_before: now - Duration::from_secs(60), not_after: now + Duration::from_secs(600) };
    PeerIdentity { group: test_group_id(), agent, serial: "1".into(), validity }
}

/// Returns the gateway's and the agent's end of a new tunnel.
pub fn tunnel_pair(hello: Hello) -> (TunnelHandle, TunnelHandle) {
    let (near, far) = duplex(1 << 20);
    let budget = Budget::new(1 << 30);
    let end = |stream, role, hello| {
        let (handle, driver) =
            warren_tunnel::run(stream, Default::default(), role, Config::default(), hello, &budget);
        tokio::spawn(driver);
        handle
    };
    (end(near, TunnelRole::Gateway, Hello::new(9, 0, 0)), end(far, TunnelRole::Agent, hello))
}

/// A connected test agent: its end of the tunnel, and the registry's record of the gateway's end.
pub struct ConnectedAgent {
    pub agent_end: TunnelHandle,
    pub tunnel: Arc<AgentTunnel>,
}

/// Connects an agent that handles resource sessions with `serve`.
pub async fn connect_agent(registry: &Registry, number: u64, serve: fn(IncomingSession)) -> ConnectedAgent {
    connect_agent_with_hello(registry, number, Hello::new(number, 1, 0), serve).await.unwrap()
}

/// Like [`connect_agent`], with a custom hello.
///
/// # Errors
///
/// Fails if the registry rejects the tunnel.
pub async fn connect_agent_with_hello(
    registry: &Registry,
    number: u64,
    hello: Hello,
    serve: fn(IncomingSession),
) -> Result<ConnectedAgent, TunnelAdmissionError> {
    let (near, agent_end) = tunnel_pair(hello);
    let hello = near.ready().await.unwrap();
    let tunnel = registry.admit_tunnel(&identity(test_agent_id(number)), hello, near)?;
    if registry.electorate(test_group_id()).voters.is_empty() {
        let bootstrap = VoterSet { voters: [test_agent_id(number)].into(), ..Default::default() };
        registry.restore_view(test_group_id(), bootstrap, None);
    }
    let handle = agent_end.clone();
    tokio::spawn(async move {
        while let Some(incoming) = handle.accept().await {
            match incoming.request().kind {
                SessionKind::Resource => serve(incoming),
                _ => drop(tokio::spawn(serve_echo(incoming.accept()))),
            }
        }
    });
    Ok(ConnectedAgent { agent_end, tunnel })
}

/// A session handler that echoes all data.
pub fn echo_handler(incoming: IncomingSession) {
    tokio::spawn(serve_echo(incoming.accept()));
}

/// Returns the snapshot that agent `member` would report for a healthy group with these members and
/// resources.
pub fn snapshot(member: u64, members: &[u64], resources: &[&str]) -> Snapshot {
    let judged = HealthRecord::default;
    let fact = |id: &u64| SnapshotMember {
        name: format!("a{id}"),
        peer_address: String::new(),
        admin_state: MemberAdminState::Enabled,
        weight: DEFAULT_WEIGHT,
        tier: 0,
        health: judged(),
        role: Some(RaftRole::Voter),
        version: String::new(),
        attributes: Default::default(),
    };
    let resource = |text: &&str| {
        let target = "db.corp:5432".parse().unwrap();
        let resource = Resource::new(target);
        (name(text), Arc::new(SnapshotResource { resource, revision: 1 }))
    };
    Snapshot {
        secrets: Vec::new(),
        config: Arc::default(),
        member: test_agent_id(member),
        revision: 1,
        leader: Some(test_agent_id(members[0])),
        term: 1,
        quorum: true,
        applied: 1,
        error: String::new(),
        epoch: 1,
        raft: Default::default(),
        resources: Arc::new(resources.iter().map(resource).collect()),
        members: members.iter().map(|id| (test_agent_id(*id), fact(id))).collect(),
        resource_health: BTreeMap::new(),
        document: Arc::default(),
        self_report: Default::default(),
        usage: Default::default(),
        reachable_peers: None,
        exited_peers: Default::default(),
    }
}

/// Returns both ends of a TCP connection: the caller's, and the one that the gateway accepted.
pub async fn tcp_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (near, accepted) =
        tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
    (near.unwrap(), accepted.unwrap().0)
}

/// Waits until `condition` holds, and panics after 30 seconds.
pub async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let waited = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(30), waited).await.is_ok(),
        "timed out waiting until {what}"
    );
}
