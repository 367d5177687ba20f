//! Tests for session forwarding, with real tunnels over in-memory pipes. The cluster tests cover
//! TLS.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use futures_util::FutureExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use warren_core::{
    config::{Resource, ResourceKind, SourceAcl},
    group::signed_config::testing,
    id::GatewayId,
};
use warren_fleet::{
    peer_responder::PeerResponder,
    peering::PeerGateways,
    registry::{PeerGroupReports, Registry, RemoteAgent},
    testing::*,
};
use warren_identity::{GatewayIdentity, Validity};
use warren_records::{SessionFailure, SessionLog, SessionOutcome, SessionRecord};
use warren_store::{GatewayRecord, Store};
use warren_tunnel::{
    Budget, Config, Hello, IncomingSession, OpenError, OpenRequest, OpenResult, TunnelHandle,
};

use super::PeerListener;
use crate::dispatch::{
    DispatchLimits, Dispatcher, SessionPurpose, ShutdownPhases,
    cancel_keys::{cancel_call, register_call},
    loopback_access,
};

struct TestGateway {
    id: GatewayId,
    store: Store,
    registry: Registry,
    sessions: SessionLog,
    peers: PeerGateways,
    dispatcher: Arc<Dispatcher>,
    shutdown: ShutdownPhases,
    peer_listener: Arc<PeerListener>,
    _dir: tempfile::TempDir,
}

impl TestGateway {
    async fn new(number: u64) -> Self {
        Self::with_agent_wait(number, Duration::from_secs(60)).await
    }

    /// Creates a gateway at which callers wait for an agent for at most `agent_wait_timeout`.
    async fn with_agent_wait(number: u64, agent_wait_timeout: Duration) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = open_test_store(&dir).await;
        let id = GatewayId::from_random(number);
        let registry = Registry::default();
        let sessions = SessionLog::default();
        let peers = PeerGateways::default();
        let shutdown = ShutdownPhases::default();
        let limits = DispatchLimits {
            agent_wait_timeout,
            ..Default::default()
        };
        let dispatcher = Dispatcher::new(
            registry.clone(),
            peers.clone(),
            sessions.clone(),
            limits,
            shutdown.clone(),
        );
        let peer_listener = PeerListener::new(
            PeerResponder::new(store.clone(), registry.clone(), peers.clone()),
            registry.clone(),
            dispatcher.clone(),
            id,
            Config::default(),
            Budget::new(1 << 30),
            shutdown.drain.clone(),
        );
        Self {
            id,
            store,
            registry,
            sessions,
            peers,
            dispatcher,
            shutdown,
            peer_listener,
            _dir: dir,
        }
    }

    /// Gives this gateway a tunnel to `other`.
    async fn connect_to(&self, other: &Self) -> TunnelHandle {
        let (near, far) = tunnel_pair(Hello::new(1, 1, 0));
        near.ready().await.unwrap();
        self.peers.enable_peering();
        self.peers.add_tunnel(other.id, near.clone());
        let peer_listener = other.peer_listener.clone();
        tokio::spawn(async move {
            peer_listener
                .accept_sessions(&far, &Default::default())
                .await
        });
        near
    }

    /// Authorizes a peer gateway. The error is the rejection's metric label.
    async fn check_peer(&self, identity: &GatewayIdentity) -> Result<(), &'static str> {
        let result = self.peer_listener.authorize_peer(identity).await;
        result.map_err(|rejection| rejection.status_and_reason().1)
    }

    /// Connects an agent whose group has the resource `db`.
    async fn connect_agent(&self, serve: fn(IncomingSession)) -> ConnectedAgent {
        let member = connect_agent(&self.registry, 1, serve).await;
        group_at(1, &[1], &["db"]).report(&self.registry, &member.tunnel);
        member
    }

    async fn connect_caller(&self) -> (TcpStream, SocketAddr) {
        let (near, accepted) = tcp_pair().await;
        let from = accepted.peer_addr().unwrap();
        self.dispatcher
            .spawn_tcp_session(accepted, loopback_access(&self.dispatcher, from, ""));
        (near, from)
    }

    /// Waits for a session to end, and returns its record.
    async fn ended_record(&self, number: u64) -> SessionRecord {
        wait_until("the session ends", || {
            self.sessions.open_session_count() == 0 && self.sessions.get(number).is_some()
        })
        .await;
        self.sessions.get(number).unwrap()
    }
}

/// Sends `text` and returns the target's whole response.
async fn round_trip(mut caller: TcpStream, text: &[u8]) -> std::io::Result<Vec<u8>> {
    let (mut read, mut write) = caller.split();
    let mut response = Vec::new();
    let send = async {
        write.write_all(text).await?;
        write.shutdown().await
    };
    tokio::try_join!(send, read.read_to_end(&mut response))?;
    Ok(response)
}

#[tokio::test]
async fn session_is_forwarded_to_peer_with_agent() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let _member = remote.connect_agent(echo_handler).await;
    let (caller, from) = local.connect_caller().await;
    let text: Vec<u8> = (0..50_000_u32)
        .flat_map(u32::to_be_bytes)
        .take(60_000)
        .collect();
    assert!(
        round_trip(caller, &text).await.unwrap() == text,
        "each byte once, in order"
    );
    let near = local.ended_record(1).await;
    let far = remote.ended_record(1).await;
    assert_eq!(
        (near.member, near.member_name),
        (None, format!("via {}", remote.id))
    );
    assert_eq!(
        (near.outcome.as_str(), near.bytes_up, near.bytes_down),
        ("closed", 60_000, 60_000)
    );
    assert_eq!(
        (far.member, far.caller, far.trace),
        (Some(test_agent_id(1)), from, near.trace)
    );
    assert_eq!(
        (far.outcome.as_str(), far.bytes_up, far.bytes_down),
        ("closed", 60_000, 60_000)
    );
}

#[tokio::test]
async fn local_agent_is_preferred_over_peer() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let _members = (
        local.connect_agent(echo_handler).await,
        remote.connect_agent(echo_handler).await,
    );
    assert_eq!(
        round_trip(local.connect_caller().await.0, b"hello")
            .await
            .unwrap(),
        b"hello"
    );
    assert_eq!(local.ended_record(1).await.member, Some(test_agent_id(1)));
    assert!(remote.sessions.get(1).is_none());
}

#[tokio::test]
async fn healthy_remote_agent_is_preferred_over_unhealthy_local() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let member = local.connect_agent(echo_handler).await;
    let mut down = group_at(1, &[1], &["db"]).snapshot;
    down.applied += 1;
    let status = warren_core::group::state::HealthState::Down;
    down.resource_health
        .entry((test_agent_id(1), name("db")))
        .or_default()
        .status = status;
    local.registry.apply_snapshot(&member.tunnel, down);
    let elsewhere = remote.connect_agent(echo_handler).await;
    assert_eq!(
        round_trip(local.connect_caller().await.0, b"hello")
            .await
            .unwrap(),
        b"hello"
    );
    assert_eq!(
        local.ended_record(1).await.member_name,
        format!("via {}", remote.id)
    );

    // Without an agent at the peer, the unhealthy local one is used anyway.
    remote.registry.remove_tunnel(&elsewhere.tunnel);
    assert_eq!(
        round_trip(local.connect_caller().await.0, b"hello")
            .await
            .unwrap(),
        b"hello"
    );
    assert_eq!(local.ended_record(2).await.member, Some(test_agent_id(1)));
}

#[tokio::test]
async fn target_refusal_is_not_forwarded() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let _members = (
        local.connect_agent(reject_as_refused).await,
        remote.connect_agent(reject_as_refused).await,
    );
    assert!(
        round_trip(local.connect_caller().await.0, b"hello")
            .await
            .is_err()
    );
    assert_eq!(local.ended_record(1).await.outcome.as_str(), "refused");
    assert!(remote.sessions.get(1).is_none());
}

#[tokio::test]
async fn waiting_caller_uses_agent_that_connects_to_peer() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let (caller, _) = local.connect_caller().await;
    let response = tokio::spawn(round_trip(caller, b"hello"));
    wait_until("it waits", || local.sessions.open_session_count() == 1).await;
    let _member = remote.connect_agent(echo_handler).await;
    assert_eq!(response.await.unwrap().unwrap(), b"hello");
}

#[tokio::test]
async fn waiting_callers_are_throttled_until_peer_accepts() {
    let local = TestGateway::new(1).await;
    let (near, far) = tunnel_pair(Hello::new(1, 1, 0));
    near.ready().await.unwrap();
    local.peers.enable_peering();
    local.peers.add_tunnel(GatewayId::from_random(2), near);
    let asked = Arc::new(AtomicU64::new(0));
    let takes = Arc::new(AtomicBool::new(false));
    let counts = asked.clone();
    let may = takes.clone();
    tokio::spawn(async move {
        while let Some(incoming) = far.accept().await {
            counts.fetch_add(1, Relaxed);
            if may.load(Relaxed) {
                echo_handler(incoming)
            } else {
                incoming.reject(OpenResult::Busy, "nobody yet")
            }
        }
    });
    let mut callers = Vec::new();
    for _ in 0..50 {
        callers.push(tokio::spawn(round_trip(
            local.connect_caller().await.0,
            b"hello",
        )));
    }
    wait_until("the peer is asked repeatedly", || asked.load(Relaxed) >= 3).await;
    assert!(
        asked.load(Relaxed) < 10,
        "{asked:?} times for {} callers",
        callers.len()
    );
    takes.store(true, Relaxed);
    for caller in callers {
        assert_eq!(caller.await.unwrap().unwrap(), b"hello");
    }
}

fn never_respond(incoming: IncomingSession) {
    tokio::spawn(async move { incoming.canceled().await });
}

#[tokio::test]
async fn new_local_agent_preempts_slow_peer() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let _silent = remote.connect_agent(never_respond).await;
    let (caller, _) = local.connect_caller().await;
    let response = tokio::spawn(round_trip(caller, b"hello"));
    wait_until("the other one tries", || {
        remote.sessions.open_session_count() == 1
    })
    .await;
    let _member = local.connect_agent(echo_handler).await;
    assert_eq!(response.await.unwrap().unwrap(), b"hello");
    let timed_out = SessionOutcome::NotOpened(SessionFailure::AgentTimeout);
    let outcome = remote.sessions.get(1).map(|record| record.outcome);
    assert_ne!(outcome, Some(timed_out), "the caller waited for the peer");
    assert_eq!(local.ended_record(1).await.member, Some(test_agent_id(1)));
}

#[tokio::test]
async fn session_without_agents_is_forwarded_only_one_hop() {
    let local = TestGateway::with_agent_wait(1, Duration::from_millis(600)).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    remote.connect_to(&local).await;
    assert!(
        round_trip(local.connect_caller().await.0, b"hello")
            .await
            .is_err()
    );
    let record = local.ended_record(1).await;
    assert_eq!(record.outcome.as_str(), "no_agent_available");
    let answer = format!(
        "forwarding to gateway {} failed: no agents in the group are connected to that gateway",
        remote.id
    );
    assert!(record.detail.ends_with(&answer), "{}", record.detail);
    assert!(
        local.sessions.get(2).is_none(),
        "the session was not forwarded back"
    );
}

#[tokio::test]
async fn draining_gateway_forwards_but_does_not_wait() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let (caller, _) = local.connect_caller().await;
    wait_until("it waits", || local.sessions.open_session_count() == 1).await;
    local.shutdown.drain.cancel();
    assert!(round_trip(caller, b"hello").await.is_err());
    assert_eq!(local.ended_record(1).await.outcome.as_str(), "stopping");

    let _member = remote.connect_agent(echo_handler).await;
    assert_eq!(
        round_trip(local.connect_caller().await.0, b"hello")
            .await
            .unwrap(),
        b"hello"
    );
    tokio::time::timeout(
        Duration::from_secs(5),
        local.dispatcher.wait_for_pending_opens(),
    )
    .await
    .unwrap();
}

fn reject_as_refused(incoming: IncomingSession) {
    incoming.reject(OpenResult::Refused, "by the target");
}

#[tokio::test]
async fn target_refusal_at_peer_is_final() {
    let local = TestGateway::new(1).await;
    let second = TestGateway::new(2).await;
    let third = TestGateway::new(3).await;
    local.connect_to(&second).await;
    local.connect_to(&third).await;
    let _members = (
        second.connect_agent(reject_as_refused).await,
        third.connect_agent(echo_handler).await,
    );
    assert!(
        round_trip(local.connect_caller().await.0, b"hello")
            .await
            .is_err()
    );
    assert_eq!(local.ended_record(1).await.outcome.as_str(), "refused");
    assert!(third.sessions.get(1).is_none());
}

#[tokio::test]
async fn peer_that_has_reported_the_group_is_tried_first_unless_closed() {
    let local = TestGateway::new(1).await;
    let second = TestGateway::new(2).await;
    let third = TestGateway::new(3).await;
    local.connect_to(&second).await;
    let link = local.connect_to(&third).await;
    let order = |agent: Option<u64>| {
        let ranked = local.registry.rank_peers(
            local.peers.available(),
            test_group_id(),
            agent.map(test_agent_id),
        );
        ranked.iter().map(|peer| peer.gateway).collect::<Vec<_>>()
    };
    let report = |gateways: &[GatewayId]| {
        let at = |gateway: &GatewayId| RemoteAgent {
            gateway: Some(*gateway),
            ..RemoteAgent::default()
        };
        let agents = (1..).map(test_agent_id).zip(gateways.iter().map(at));
        local.registry.set_peer_reports(
            test_group_id(),
            PeerGroupReports {
                agents: agents.collect(),
                ..Default::default()
            },
        );
    };
    local.registry.get_or_create_group(test_group_id());
    assert_eq!(order(None), [second.id, third.id]);
    report(&[third.id]);
    assert_eq!(order(None), [third.id, second.id]);
    report(&[third.id, second.id]);
    assert_eq!(order(Some(1)), [third.id, second.id]);
    assert_eq!(order(Some(2)), [second.id, third.id]);
    link.close(warren_tunnel::CloseReason::Shutdown, "gateway stops");
    link.closed().await;
    assert_eq!(order(Some(1)), [second.id]);
}

#[tokio::test]
async fn resource_missing_from_stale_view_is_forwarded() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let former = connect_agent(&local.registry, 1, echo_handler).await;
    group_at(1, &[1], &[]).report(&local.registry, &former.tunnel);
    local.registry.remove_tunnel(&former.tunnel);
    let _member = remote.connect_agent(echo_handler).await;
    assert_eq!(
        round_trip(local.connect_caller().await.0, b"hello")
            .await
            .unwrap(),
        b"hello"
    );
}

#[tokio::test]
async fn anonymous_session_from_a_stale_peer_needs_a_token() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let kind = ResourceKind::Http("app:80".parse().unwrap(), Default::default());
    let closed = Resource {
        kind,
        callers: SourceAcl::Token,
        ..Resource::new("app:80".parse().unwrap())
    };
    let member = connect_agent(&remote.registry, 1, echo_handler).await;
    group_at(1, &[1], &[])
        .with(vec![testing::resource(name("db"), closed)])
        .report(&remote.registry, &member.tunnel);
    assert!(
        round_trip(local.connect_caller().await.0, b"hello")
            .await
            .is_err()
    );
    assert_eq!(
        local.ended_record(1).await.outcome,
        SessionOutcome::NotOpened(SessionFailure::AgentRejected(OpenResult::Denied))
    );
}

#[tokio::test]
async fn peer_with_a_later_access_rule_ends_and_refuses_forwarded_sessions() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    local
        .registry
        .set_routing_inputs(test_group_id(), group_at(1, &[1], &["db"]).inputs());
    let member = remote.connect_agent(echo_handler).await;
    let open = async |caller| {
        let access = loopback_access(&local.dispatcher, "127.0.0.1:1".parse().unwrap(), caller);
        local
            .dispatcher
            .open_session(access, SessionPurpose::Plain)
            .await
    };
    let mut anonymous = open("").await.unwrap();
    let _with_token = open("etl").await.unwrap();
    let changed = Resource {
        callers: SourceAcl::Token,
        ..Resource::new("db.corp:5432".parse().unwrap())
    };
    let group = group_at(1, &[1], &["db"]).with(vec![testing::resource(name("db"), changed)]);
    group.report(&remote.registry, &member.tunnel);
    anonymous.agent_stream().wait_for_reset().await;
    wait_until("only the caller with a token is left", || {
        remote.sessions.open_session_count() == 1
    })
    .await;
    assert_eq!(
        remote.sessions.get(1).unwrap().detail,
        "this resource requires a token"
    );
    assert_eq!(
        remote.sessions.get(2).unwrap().outcome,
        SessionOutcome::Open
    );
    assert!(open("").await.is_err());
    assert!(open("etl").await.is_ok());
}

#[tokio::test]
async fn suspended_resource_is_neither_served_nor_forwarded() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let _members = [
        local.connect_agent(echo_handler).await,
        remote.connect_agent(echo_handler).await,
    ];
    let mut inputs = group_at(1, &[1], &["db"]).inputs();
    inputs.suspended.insert(name("db"));
    local.registry.set_routing_inputs(test_group_id(), inputs);
    assert!(
        round_trip(local.connect_caller().await.0, b"hello")
            .await
            .is_err()
    );
    assert_eq!(
        local.ended_record(1).await.outcome,
        SessionOutcome::NotOpened(SessionFailure::CallerDenied)
    );
}

#[tokio::test]
async fn unregistered_or_expired_peer_is_rejected() {
    let local = TestGateway::new(1).await;
    let identity = |number, left_s: i64| {
        let now = SystemTime::now();
        let off = Duration::from_secs(left_s.unsigned_abs());
        let not_after = if left_s < 0 { now - off } else { now + off };
        let validity = Validity {
            not_before: now - Duration::from_secs(600),
            not_after,
        };
        GatewayIdentity {
            gateway: GatewayId::from_random(number),
            validity,
        }
    };
    assert_eq!(
        local.check_peer(&identity(2, 60)).await,
        Err("unknown_gateway")
    );
    let record = GatewayRecord {
        id: GatewayId::from_random(2),
        url: "https://two".into(),
        address: "https://two".into(),
        version: "1".into(),
        heartbeat_age_s: 0,
    };
    local.store.gateways().heartbeat(&record).await.unwrap();
    assert_eq!(local.check_peer(&identity(2, 60)).await, Ok(()));
    assert_eq!(
        local.check_peer(&identity(2, -60)).await,
        Err("cert_expired")
    );
    assert_eq!(
        local.check_peer(&identity(1, 60)).await,
        Err("unknown_gateway"),
        "its own id"
    );
    local.store.gateways().deregister(record.id).await.unwrap();
    local.store.view().refresh().await.unwrap();
    assert_eq!(
        local.check_peer(&identity(2, 60)).await,
        Err("unknown_gateway")
    );

    local.store.gateways().heartbeat(&record).await.unwrap();
    local.check_peer(&identity(2, 60)).await.unwrap();
    local.store.close().await;
    assert_eq!(
        local.check_peer(&identity(2, 60)).await,
        Ok(()),
        "the peer was admitted before the store outage"
    );
    assert_eq!(
        local.check_peer(&identity(3, 60)).await,
        Err("unknown_gateway"),
        "the view of a SQLite store is complete"
    );
}

#[tokio::test]
async fn only_one_of_two_stopping_gateways_finds_a_successor() {
    let first = TestGateway::new(1).await;
    let second = TestGateway::new(2).await;
    first.connect_to(&second).await;
    second.connect_to(&first).await;
    assert!(first.peers.find_successor().await);
    assert!(!second.peers.find_successor().await);
}

#[tokio::test]
async fn call_is_canceled_through_a_peer() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    local.connect_to(&remote).await;
    let _member = remote.connect_agent(echo_handler).await;
    let access = loopback_access(&remote.dispatcher, "127.0.0.1:1".parse().unwrap(), "");
    let canceled = register_call(&remote.dispatcher, &access, b"call").unwrap();
    let mut canceled = Box::pin(canceled);

    cancel_call(&local.dispatcher, &access, b"another call").await;
    assert!(canceled.as_mut().now_or_never().is_none());
    cancel_call(&local.dispatcher, &access, b"call").await;
    assert!(canceled.now_or_never().is_some());
}

#[tokio::test]
async fn session_of_peer_calls_does_not_delay_a_drain() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    let tunnel = local.connect_to(&remote).await;
    assert!(local.peers.find_successor().await);
    assert_eq!(tunnel.drain(Duration::from_secs(3_600), "test").await, 0);
}

#[tokio::test]
async fn unknown_control_service_is_rejected() {
    let local = TestGateway::new(1).await;
    let remote = TestGateway::new(2).await;
    let tunnel = local.connect_to(&remote).await;
    let error = tunnel.open(OpenRequest::control()).await.unwrap_err();
    assert!(
        matches!(
            error,
            OpenError::Rejected {
                result: OpenResult::Unknown,
                ..
            }
        ),
        "{error}"
    );
}
