//! Lifecycle tests that run a complete agent against a fake gateway.

use std::sync::Arc;

use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::mpsc,
    task::JoinHandle,
    time::timeout,
};
use tonic::transport::{Channel, Endpoint};
use warren_agent_config::ConfigOverrides;
use warren_api::v1::{self, control_client::ControlClient};
use warren_core::{config::Resource, id::GroupId};
use warren_tunnel::{OpenError, OpenRequest, OpenResult};

use super::*;
use crate::testing::{
    TEST_TIMEOUT, TestSite,
    gateway::{FakeGateway, VALID_TOKEN, closed_port},
    start_echo_server, with_signed_resource,
};

fn overrides(
    gateway: &FakeGateway,
    site: &TestSite,
    name: &str,
    token: Option<&str>,
) -> ConfigOverrides {
    ConfigOverrides::default().with(serde_json::json!({
        "data_dir": site.path(name),
        "gateways": [gateway.url],
        "ca": gateway.ca,
        "token": token,
        "name": name,
        "peer_listen": "127.0.0.1:0",
        "drain_timeout": "5s",
    }))
}

struct RunningAgent {
    ready: AgentInfo,
    readiness: watch::Receiver<ConditionSet>,
    drain: CancellationToken,
    stop: CancellationToken,
    task: JoinHandle<()>,
    _reload: mpsc::Sender<()>,
}

async fn start_agent(overrides: ConfigOverrides) -> RunningAgent {
    let agent = Agent::build(
        AgentConfig::load(None, overrides).unwrap(),
        Tracer::default(),
    )
    .await
    .unwrap();
    let drain = CancellationToken::new();
    let stop = CancellationToken::new();
    let (reload, reloads) = mpsc::channel(1);
    let ready = agent.wait_until_ready();
    let readiness = agent.handover.conditions.subscribe();
    let task = tokio::spawn(agent.run(drain.clone(), stop.clone(), reloads));
    let ready = timeout(TEST_TIMEOUT, ready).await.unwrap();
    RunningAgent {
        ready,
        readiness,
        drain,
        stop,
        task,
        _reload: reload,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_enrolls_serves_drains_and_restarts() {
    let site = Arc::new(TestSite::new());
    let mut gateway = FakeGateway::start(site.clone(), 1).await;
    let target = start_echo_server().await;
    let [settings, successor_settings] = ["db", "successor"].map(|dir| {
        overrides(&gateway, &site, "db", Some(VALID_TOKEN)).with(serde_json::json!({
            "data_dir": site.path(dir),
            "app.host": target.ip().to_string(),
            "app.port": target.port().to_string(),
            // Longer than `TEST_TIMEOUT`, so that the drain must end with the last session.
            "drain_timeout": "5m",
        }))
    });
    // `start` waits for a verified tunnel, so the gateway must verify concurrently.
    let (running, (tunnel, _second)) = tokio::join!(start_agent(settings), async {
        (gateway.next_tunnel().await, gateway.next_tunnel().await)
    });
    assert!(running.readiness.borrow().is_ready());

    install_db(&tunnel, target).await;
    let request = OpenRequest {
        min_revision: 1,
        ..OpenRequest::resource("db")
    };
    let mut session = open_with_retry(&tunnel, request).await;
    session.write_all(b"before").await.unwrap();
    let mut bytes = [0; 6];
    session.read_exact(&mut bytes).await.unwrap();

    // The drain starts only once another agent serves the resource.
    running.drain.cancel();
    let (successor, _tunnels) = tokio::join!(start_agent(successor_settings), async {
        (gateway.next_tunnel().await, gateway.next_tunnel().await)
    });
    let mut status = tunnel.status();
    timeout(
        TEST_TIMEOUT,
        status.wait_for(|status| status.peer_drain.is_some()),
    )
    .await
    .unwrap()
    .unwrap();
    assert!(!running.readiness.borrow().is_ready());
    let refused = tunnel.open(OpenRequest::resource("db")).await;
    assert!(
        matches!(
            refused,
            Err(OpenError::Rejected {
                result: OpenResult::Draining,
                ..
            })
        ),
        "{refused:?}"
    );
    session.write_all(b"during").await.unwrap();
    session.read_exact(&mut bytes).await.unwrap();
    assert_eq!(&bytes, b"during");
    session.shutdown().await.unwrap();
    timeout(TEST_TIMEOUT, running.task).await.unwrap().unwrap();

    let settings = overrides(&gateway, &site, "db", Some("spent"));
    let (restarted, _tunnel) = tokio::join!(start_agent(settings), gateway.next_tunnel());
    assert_eq!(restarted.ready, running.ready, "same id, same peer port");
    assert_eq!(
        gateway.enrollment_count(),
        2,
        "each agent uses the token once"
    );
    for agent in [restarted, successor] {
        agent.stop.cancel();
        timeout(TEST_TIMEOUT, agent.task).await.unwrap().unwrap();
    }
}

async fn control_client(tunnel: &warren_tunnel::TunnelHandle) -> ControlClient<Channel> {
    let mut session = Some(TokioIo::new(
        tunnel.open(OpenRequest::control()).await.unwrap(),
    ));
    let connector = tower::service_fn(move |_| {
        std::future::ready(session.take().ok_or_else(|| std::io::Error::other("taken")))
    });
    let channel = Endpoint::from_static("http://agent")
        .connect_with_connector(connector)
        .await
        .unwrap();
    ControlClient::new(channel)
}

/// Installs the resource that a gateway would create for the agent's declaration.
async fn install_db(tunnel: &warren_tunnel::TunnelHandle, target: std::net::SocketAddr) {
    let db = Resource::new(target.to_string().parse().unwrap());
    let config = with_signed_resource(&Default::default(), GroupId::from_random(1), "db", db);
    let update = serde_json::to_vec(&config).unwrap().into();
    control_client(tunnel)
        .await
        .install_config(v1::InstallConfigRequest {
            update,
            is_catch_up: false,
        })
        .await
        .unwrap();
}

/// Opens a session, retrying until the agent has applied its config.
async fn open_with_retry(
    tunnel: &warren_tunnel::TunnelHandle,
    request: OpenRequest,
) -> warren_tunnel::SessionStream {
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    loop {
        match tunnel.open(request.clone()).await {
            Ok(session) => return session,
            Err(error) if tokio::time::Instant::now() > deadline => panic!("{error}"),
            Err(_) => sleep(Duration::from_millis(50)).await,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_agent_joins_existing_group() {
    let site = Arc::new(TestSite::new());
    let mut gateway = FakeGateway::start(site.clone(), 1).await;
    let settings = overrides(&gateway, &site, "one", Some(VALID_TOKEN));
    let (first, _t1) = tokio::join!(start_agent(settings), gateway.next_tunnel());
    let settings = overrides(&gateway, &site, "two", Some(VALID_TOKEN));
    let (second, _t2) = tokio::join!(start_agent(settings), async {
        // The first agent's other tunnel may arrive in between.
        (gateway.next_tunnel().await, gateway.next_tunnel().await)
    });
    assert_eq!(first.ready.group, second.ready.group);
    assert_ne!(first.ready.id, second.ready.id);
    first.stop.cancel();
    second.stop.cancel();
    timeout(TEST_TIMEOUT, first.task).await.unwrap().unwrap();
    timeout(TEST_TIMEOUT, second.task).await.unwrap().unwrap();
}

/// An honest gateway never sends these.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_is_refused_if_it_is_not_newer_or_the_site_has_not_opted_in() {
    const KEY: &str = "RWQAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
    let own = warren_core::release::version();
    let rebuilt = format!("{own}+rebuilt");
    let not_newer = [
        ("0.0.1", "not newer"),
        (own, "not newer"),
        (&rebuilt, "not newer"),
    ];
    let no_key = [("999.0.0", "pinned no release key")];
    for (keys, cases) in [(&[KEY][..], &not_newer[..]), (&[], &no_key)] {
        let site = Arc::new(TestSite::new());
        let mut gateway = FakeGateway::start(site.clone(), 1).await;
        let settings = overrides(&gateway, &site, "one", Some(VALID_TOKEN));
        let settings = settings.with(serde_json::json!({ "release_keys": keys }));
        let (agent, tunnel) = tokio::join!(start_agent(settings), gateway.next_tunnel());
        let mut client = control_client(&tunnel).await;
        for (version, reason) in cases {
            let request = v1::InstallReleaseRequest {
                version: (*version).to_owned(),
                ..Default::default()
            };
            client.install_release(request).await.unwrap();
            let mut snapshots = client
                .watch(v1::WatchRequest {})
                .await
                .unwrap()
                .into_inner();
            let report = loop {
                let snapshot = snapshots.message().await.unwrap().unwrap();
                let report = snapshot.self_.unwrap().update.unwrap();
                if report.state() != v1::UpdateState::InProgress {
                    break report;
                }
            };
            assert_eq!(report.state(), v1::UpdateState::Refused);
            assert!(report.reason.contains(reason), "{version}: {report:?}");
        }
        agent.stop.cancel();
        timeout(TEST_TIMEOUT, agent.task).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn rejected_token_fails_startup_with_reason() {
    let site = Arc::new(TestSite::new());
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let config = AgentConfig::load(None, overrides(&gateway, &site, "a", Some("old"))).unwrap();
    let error = Agent::build(config, Tracer::default()).await.unwrap_err();
    assert_eq!(error.exit_code(), 3);
    let message = crate::identity::enrollment_client::error_chain(&error);
    assert!(
        message.contains("token_rotated") && message.contains("rotated away"),
        "{message}"
    );

    let config = AgentConfig::load(None, overrides(&gateway, &site, "b", None)).unwrap();
    assert_eq!(
        Agent::build(config, Tracer::default())
            .await
            .unwrap_err()
            .exit_code(),
        2
    );
}

#[tokio::test]
async fn enrollment_waits_for_approval_and_reports_it() {
    let site = Arc::new(TestSite::new());
    let gateway = FakeGateway::start(site.clone(), 1).await;
    gateway.require_approval(u32::MAX);
    let config =
        AgentConfig::load(None, overrides(&gateway, &site, "a", Some(VALID_TOKEN))).unwrap();
    let conditions = ProcessConditions::default();
    let kind = ConditionKind::AwaitingApproval;
    let mut raised = conditions.subscribe();
    let building = tokio::spawn(Agent::build_with_hooks(
        config.clone(),
        Tracer::default(),
        ProcessHooks {
            conditions,
            ..ProcessHooks::default()
        },
    ));
    let raised = timeout(TEST_TIMEOUT, raised.wait_for(|now| now.contains(kind)))
        .await
        .unwrap()
        .unwrap()
        .clone();
    let message = &raised.get(kind).unwrap().detail;
    assert_eq!(
        message,
        "agt-1 needs approval (run `warren agents approve agt-1`)"
    );
    let report = warren_agent_doctor::run_doctor(
        &config,
        warren_agent_doctor::DoctorOptions {
            total_timeout: TEST_TIMEOUT,
            test_throughput: false,
        },
        &mut |_| (),
    )
    .await;
    let identity = report
        .checks
        .iter()
        .find(|check| check.name == warren_agent_doctor::CheckKind::Identity)
        .unwrap();
    assert!(
        identity.message.contains("warren agents approve agt-1"),
        "{identity:?}"
    );
    gateway.require_approval(1);
    timeout(TEST_TIMEOUT, building)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(gateway.enrollment_count(), 1);
    assert!(!site.path("a").join("pending-approval").exists());
}

#[tokio::test]
async fn enrollment_retries_while_gateway_is_unreachable() {
    let site = Arc::new(TestSite::new());
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let mut settings = overrides(&gateway, &site, "a", Some(VALID_TOKEN));
    let unreachable = format!("https://{}", closed_port());
    settings
        .keys
        .add(serde_json::json!({"gateways": [unreachable]}));
    let build = Agent::build(
        AgentConfig::load(None, settings.clone()).unwrap(),
        Tracer::default(),
    );
    assert!(
        timeout(Duration::from_secs(2), build).await.is_err(),
        "enrollment should still be retrying"
    );
    // With a second, reachable gateway, enrollment succeeds.
    settings
        .keys
        .add(serde_json::json!({"gateways": [unreachable, gateway.url]}));
    timeout(
        TEST_TIMEOUT,
        Agent::build(
            AgentConfig::load(None, settings).unwrap(),
            Tracer::default(),
        ),
    )
    .await
    .unwrap()
    .unwrap();
    assert_eq!(gateway.enrollment_count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_agent_is_not_ready() {
    let site = Arc::new(TestSite::new());
    let mut gateway = FakeGateway::start(site.clone(), 1).await;
    let settings = overrides(&gateway, &site, "a", Some(VALID_TOKEN));
    let (running, tunnel) = tokio::join!(start_agent(settings), gateway.next_tunnel());
    gateway.revoke_all();
    tunnel.close(warren_tunnel::CloseReason::Revoked, "revoked by ann");
    let mut readiness = running.readiness.clone();
    timeout(
        TEST_TIMEOUT,
        readiness.wait_for(|readiness| readiness.contains(ConditionKind::Revoked)),
    )
    .await
    .unwrap()
    .unwrap();
    assert!(!readiness.borrow().is_ready());
    running.stop.cancel();
    timeout(TEST_TIMEOUT, running.task).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_timeout_resets_remaining_sessions() {
    let site = Arc::new(TestSite::new());
    let mut gateway = FakeGateway::start(site.clone(), 1).await;
    let target = start_echo_server().await;
    let mut settings = overrides(&gateway, &site, "db", Some(VALID_TOKEN));
    settings.keys.add(serde_json::json!({
        "app.host": target.ip(),
        "app.port": target.port(),
        "drain_timeout": "200ms",
    }));
    let (running, tunnel) = tokio::join!(start_agent(settings), gateway.next_tunnel());
    install_db(&tunnel, target).await;
    let request = OpenRequest {
        min_revision: 1,
        ..OpenRequest::resource("db")
    };
    let session = open_with_retry(&tunnel, request).await;
    running.drain.cancel();
    let cut = timeout(TEST_TIMEOUT, session.wait_for_reset())
        .await
        .unwrap();
    assert_eq!(cut.reason, warren_tunnel::ResetReason::Draining);
    timeout(TEST_TIMEOUT, running.task).await.unwrap().unwrap();
}
