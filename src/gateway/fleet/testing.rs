//! Test helpers: in-process agents on real tunnels over in-memory pipes, and callers on real
//! sockets.
#![allow(
    clippy::unwrap_used,
    missing_debug_implementations,
    reason = "only tests use it"
)]

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::{
    io::duplex,
    net::{TcpListener, TcpStream},
};
use warren_api::convert::Snapshot;
use warren_balance::routing_inputs::RoutingInputs;
use warren_core::{
    config::Resource,
    group::{
        membership::{MemberInfo, VoterSet, voters_of},
        signed_config::{Setting, SignedConfig, testing},
        state::HealthRecord,
        view::MembershipRole,
    },
    id::{AgentId, GroupId},
};
use warren_identity::{PeerIdentity, Validity};
pub use warren_store::testing::{
    enroll_agents, name, open_test_store, test_agent_id, test_group_id,
};
use warren_tunnel::{
    Budget, Config, Hello, IncomingSession, SessionKind, TunnelHandle, TunnelRole, echo::serve_echo,
};

use crate::registry::{AgentTunnel, EnrolledAgent, Registry, RoutingTable, TunnelAdmissionError};

pub fn identity(agent: AgentId) -> PeerIdentity {
    let now = SystemTime::now();
    let validity = Validity {
        not_before: now - Duration::from_secs(60),
        not_after: now + Duration::from_secs(600),
    };
    PeerIdentity {
        group: test_group_id(),
        agent,
        serial: "1".into(),
        validity,
    }
}

/// Returns the gateway's and the agent's end of a new tunnel.
pub fn tunnel_pair(hello: Hello) -> (TunnelHandle, TunnelHandle) {
    let (near, far) = duplex(1 << 20);
    let budget = Budget::new(1 << 30);
    let end = |stream, role, hello| {
        let (handle, driver) = warren_tunnel::run(
            stream,
            Default::default(),
            role,
            Config::default(),
            hello,
            &budget,
        );
        tokio::spawn(driver);
        handle
    };
    (
        end(near, TunnelRole::Gateway, Hello::new(9, 0, 0)),
        end(far, TunnelRole::Agent, hello),
    )
}

/// A connected test agent: its end of the tunnel, and the registry's record of the gateway's end.
pub struct ConnectedAgent {
    pub agent_end: TunnelHandle,
    pub tunnel: Arc<AgentTunnel>,
}

/// Connects an agent that handles resource sessions with `serve`.
pub async fn connect_agent(
    registry: &Registry,
    number: u64,
    serve: fn(IncomingSession),
) -> ConnectedAgent {
    connect_agent_with_hello(registry, number, Hello::new(number, 1, 0), serve)
        .await
        .unwrap()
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

/// A group as one of its agents reports it, with the config that the group has.
#[derive(Clone)]
pub struct TestGroup {
    pub snapshot: Snapshot,
    pub config: SignedConfig,
}

/// Returns a healthy group with these members and resources, as agent `member` reports it.
pub fn group_at(member: u64, members: &[u64], resources: &[&str]) -> TestGroup {
    let info = |id: &u64| {
        Box::new(MemberInfo {
            name: format!("a{id}"),
            role: Some(MembershipRole::Voter),
            ..MemberInfo::default()
        })
    };
    let resource =
        |text: &&str| testing::resource(name(text), Resource::new("db.corp:5432".parse().unwrap()));
    let snapshot = Snapshot {
        member: test_agent_id(member),
        config: Default::default(),
        replicated_config: Default::default(),
        feature_level: Default::default(),
        known_voters: None,
        leader: Some(test_agent_id(members[0])),
        term: 1,
        quorum: true,
        applied: 1,
        error: String::new(),
        epoch: 1,
        raft: Default::default(),
        members: Arc::new(
            members
                .iter()
                .map(|id| (test_agent_id(*id), info(id)))
                .collect(),
        ),
        member_health: members
            .iter()
            .map(|id| (test_agent_id(*id), HealthRecord::default()))
            .collect(),
        resource_health: BTreeMap::new(),
        self_report: Default::default(),
        usage: Default::default(),
        reachable_peers: None,
        exited_peers: Default::default(),
        lost_peers: Default::default(),
    };
    TestGroup {
        snapshot,
        config: SignedConfig::default(),
    }
    .with(resources.iter().map(resource).collect())
}

impl TestGroup {
    /// Returns the group after it has installed `settings`.
    #[must_use]
    pub fn with(mut self, settings: Vec<Setting>) -> Self {
        self.config = testing::edited(&self.config, settings);
        self.snapshot.config = self.config.version();
        self.snapshot.replicated_config = self.config.version();
        self
    }

    pub fn member_mut(&mut self, number: u64) -> &mut MemberInfo {
        Arc::make_mut(&mut self.snapshot.members)
            .get_mut(&test_agent_id(number))
            .unwrap()
    }

    /// Returns what a controller decides once all members have reported this.
    pub fn inputs(&self) -> RoutingInputs {
        let Snapshot {
            members,
            epoch,
            applied,
            ..
        } = self.snapshot.clone();
        RoutingInputs {
            config: Arc::new(self.config.clone()),
            installed_revision: self.config.revision(),
            voters: VoterSet {
                epoch,
                applied,
                voters: voters_of(&members),
            },
            routable: members.keys().map(|id| (*id, u64::MAX)).collect(),
            members,
            epoch,
            ..RoutingInputs::default()
        }
    }

    /// Returns the routing table once all members have reported this.
    pub fn table(&self) -> RoutingTable {
        let reports = self
            .snapshot
            .members
            .keys()
            .map(|id| (*id, &self.snapshot))
            .collect();
        RoutingTable::default().rebuilt(&self.inputs(), &reports, std::iter::empty())
    }

    /// Reports the group over `tunnel`, and decides in place of its controller.
    pub fn report(self, registry: &Registry, tunnel: &AgentTunnel) {
        registry.set_routing_inputs(test_group_id(), self.inputs());
        registry.apply_snapshot(tunnel, self.snapshot);
    }
}

/// Returns both ends of a TCP connection: the caller's, and the one that the gateway accepted.
pub async fn tcp_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (near, accepted) = tokio::join!(
        TcpStream::connect(listener.local_addr().unwrap()),
        listener.accept()
    );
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
        tokio::time::timeout(Duration::from_secs(30), waited)
            .await
            .is_ok(),
        "timed out waiting until {what}"
    );
}

/// Adds a stored group with the resource `db` and agent 1, which is not connected. Its label is its
/// ID.
pub fn add_offline_group(registry: &Registry, group: GroupId) {
    let entry = registry.get_or_create_group(group);
    entry.set_label_and_customer(&group.to_string(), None);
    let agent = Box::new(EnrolledAgent::named(name("a1")));
    entry.with_health_tracker(|tracker| tracker.facts.enrolled.insert(test_agent_id(1), agent));
    registry.set_routing_inputs(group, group_at(1, &[1], &["db"]).inputs());
}
