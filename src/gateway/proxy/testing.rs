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
    belief::Electorate,
    config::Resource,
    id::AgentId,
    state::{Intent, Judged, WEIGHT_DEFAULT},
    view::Role as RaftRole,
};
use warren_identity::{PeerIdentity, Validity};
pub use warren_store::testing::{agent, enrol, group, name, store};
use warren_tunnel::{Budget, Config, Handle, Hello, Incoming, Role, SessionKind, echo::serve_echo};

use crate::registry::{NotAdmitted, Registry, Tunnel};

pub fn identity(agent: AgentId) -> PeerIdentity {
    let now = SystemTime::now();
    let validity =
        Validity { not_before: now - Duration::from_secs(60), not_after: now + Duration::from_secs(600) };
    PeerIdentity { group: group(), agent, serial: "1".into(), validity }
}

/// Returns the gateway's and the agent's end of a new tunnel.
pub fn tunnel(hello: Hello) -> (Handle, Handle) {
    let (near, far) = duplex(1 << 20);
    let budget = Budget::new(1 << 30);
    let end = |stream, role, hello| {
        let (handle, driver) =
            warren_tunnel::run(stream, Default::default(), role, Config::default(), hello, &budget);
        tokio::spawn(driver);
        handle
    };
    (end(near, Role::Gateway, Hello::new(9, 0, 0)), end(far, Role::Agent, hello))
}

/// A connected test agent: its end of the tunnel, and the registry's record of the gateway's end.
pub struct Connected {
    pub far: Handle,
    pub tunnel: Arc<Tunnel>,
}

/// Connects an agent that handles resource sessions with `serve`.
pub async fn connect(registry: &Registry, number: u64, serve: fn(Incoming)) -> Connected {
    connect_as(registry, number, Hello::new(number, 1, 0), serve).await.unwrap()
}

/// Like [`connect`], with a custom hello.
///
/// # Errors
///
/// Fails if the registry rejects the tunnel.
pub async fn connect_as(
    registry: &Registry,
    number: u64,
    hello: Hello,
    serve: fn(Incoming),
) -> Result<Connected, NotAdmitted> {
    let (near, far) = tunnel(hello);
    let hello = near.ready().await.unwrap();
    let tunnel = registry.admit(&identity(agent(number)), hello, near)?;
    if registry.electorate(group()).voters.is_empty() {
        let founder = Electorate { voters: [agent(number)].into(), ..Default::default() };
        registry.remember(group(), founder, None);
    }
    let handle = far.clone();
    tokio::spawn(async move {
        while let Some(incoming) = handle.accept().await {
            match incoming.request().kind {
                SessionKind::Resource => serve(incoming),
                _ => drop(tokio::spawn(serve_echo(incoming.accept()))),
            }
        }
    });
    Ok(Connected { far, tunnel })
}

/// A session handler that echoes all data.
pub fn echoing(incoming: Incoming) {
    tokio::spawn(serve_echo(incoming.accept()));
}

/// Returns the snapshot that agent `member` would report for a healthy group with these members and
/// resources.
pub fn snapshot(member: u64, members: &[u64], resources: &[&str]) -> Snapshot {
    let judged = Judged::default;
    let fact = |id: &u64| SnapshotMember {
        name: format!("a{id}"),
        peer_address: String::new(),
        intent: Intent::Enabled,
        weight: WEIGHT_DEFAULT,
        tier: 0,
        verdict: judged(),
        role: Some(RaftRole::Voter),
        version: String::new(),
    };
    let resource = |text: &&str| {
        let target = "db.corp:5432".parse().unwrap();
        let resource = Resource::new(target);
        (name(text), Arc::new(SnapshotResource { resource, revision: 1 }))
    };
    Snapshot {
        secrets: Vec::new(),
        member: agent(member),
        revision: 1,
        leader: Some(agent(members[0])),
        term: 1,
        quorum: true,
        applied: 1,
        trouble: String::new(),
        epoch: 1,
        resources: Arc::new(resources.iter().map(resource).collect()),
        members: members.iter().map(|id| (agent(*id), fact(id))).collect(),
        verdicts: BTreeMap::new(),
        document: Arc::default(),
        own: Default::default(),
        vitals: Default::default(),
        hears: None,
        ended: Default::default(),
    }
}

/// Returns both ends of a TCP connection: the caller's, and the one that the gateway accepted.
pub async fn caller() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (near, accepted) =
        tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
    (near.unwrap(), accepted.unwrap().0)
}

/// Waits until `condition` holds, and panics after five seconds.
pub async fn until(what: &str, mut is: impl FnMut() -> bool) {
    let waited = async {
        while !is() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(5), waited).await.is_ok(),
        "timed out waiting until {what}"
    );
}
