//! Tests of session handling over an in-memory tunnel.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use warren_agent_targets::{EgressPolicy, SiteControls, local_services::LocalServices};
use warren_core::{
    config::LoginTarget,
    trace::{Span, SpanId, SpanSink},
};
use warren_secrets::SecretStore;
use warren_tunnel::{
    Budget, Config, Hello, OpenError, OpenRequest, TunnelHandle, TunnelRole, echo::check_echo, run,
};

use super::*;
use crate::testing::{TEST_TIMEOUT, TestMember, TestSite, permissive_config, start_echo_server};

#[cfg(unix)]
mod hostile_gateway;

/// Both ends of a tunnel, with the agent's session handler behind it.
struct TestAgent {
    gateway: TunnelHandle,
    sessions: SessionHandler,
    verification: TunnelVerification,
    member: TestMember,
    _data_dir: tempfile::TempDir,
    #[cfg_attr(
        not(unix),
        expect(dead_code, reason = "only the Unix-only tests change it")
    )]
    live: watch::Sender<Arc<ReloadableConfig>>,
}

/// The numeric ID of the test's gateway.
const GATEWAY: u64 = 7;

async fn start_agent(site: &TestSite, limits: SessionLimits) -> TestAgent {
    start_traced_agent(site, limits, Tracer::default()).await
}

async fn start_traced_agent(site: &TestSite, limits: SessionLimits, tracer: Tracer) -> TestAgent {
    let member = bootstrap_member(site).await;
    let view = member.group.watch_view();
    serve_sessions(member, view, limits, tracer)
}

async fn bootstrap_member(site: &TestSite) -> TestMember {
    let member = site.start_member(1, 1).await;
    member.group.bootstrap().await.unwrap();
    crate::membership::membership_task::wait_until_member(member.group.watch_view(), member.id)
        .await;
    member
}

/// Starts a session handler that learns of new config revisions from `view`.
fn serve_sessions(
    member: TestMember,
    view: watch::Receiver<Arc<GroupView>>,
    limits: SessionLimits,
    tracer: Tracer,
) -> TestAgent {
    let (live_tx, live) = watch::channel(Arc::new(permissive_config()));
    let targets = TargetDialer::new(
        member.group.watch_view(),
        SiteControls::egress_only(EgressPolicy::new(live.clone())),
    );
    let secrets = SecretStore::new(
        ReloadableConfig::secrets_reader(live.clone()),
        member.sealed_secrets(),
    );
    let logins = LoginClient::new(targets.clone(), secrets.clone());
    let data_dir = tempfile::tempdir().unwrap();
    let applications = ApplicationClient::new(
        targets.clone(),
        secrets,
        LocalServices::new(live.clone(), data_dir.path(), member.group.clone()),
    );
    // The scenarios check the log. Here, its directory is gone once the files are open.
    let audit_log =
        AuditLog::open(tempfile::tempdir().unwrap().path(), &Default::default()).unwrap();
    let recorders = SessionRecorders { tracer, audit_log };
    let sessions =
        SessionHandler::new(targets, logins, applications, view, live, limits, recorders);
    let control = member.control_context(sessions.watch_open_count());
    let (gateway_io, agent_io) = tokio::io::duplex(256 * 1024);
    let budget = Budget::default();
    let config = Config::default();
    let hello = Hello::new(1, 1, 0);
    let (gateway, driver) = run(
        gateway_io,
        Default::default(),
        TunnelRole::Gateway,
        config.clone(),
        hello,
        &budget,
    );
    tokio::spawn(driver);
    let (handle, driver) = run(
        agent_io,
        Default::default(),
        TunnelRole::Agent,
        config,
        hello,
        &budget,
    );
    tokio::spawn(driver);
    let verification = TunnelVerification::default();
    let serving = sessions.clone();
    let agent_verification = verification.clone();
    tokio::spawn(async move {
        while let Some(incoming) = handle.accept().await {
            serving.serve(incoming, GATEWAY, &control, &agent_verification);
        }
    });
    TestAgent {
        gateway,
        sessions,
        verification,
        member,
        live: live_tx,
        _data_dir: data_dir,
    }
}

const HIGH_LIMITS: SessionLimits = SessionLimits {
    sessions: 100,
    pending_dials: 100,
};

async fn expect_rejection(agent: &TestAgent, request: OpenRequest) -> (OpenResult, String) {
    match agent.gateway.open(request).await {
        Err(OpenError::Rejected { result, detail }) => (result, detail),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn session_relays_bytes_in_both_directions() {
    let site = TestSite::new();
    let agent = start_agent(&site, HIGH_LIMITS).await;
    agent
        .member
        .put_tcp_resource("echo", &start_echo_server().await.to_string())
        .await;
    let mut session = agent
        .gateway
        .open(OpenRequest::resource("echo"))
        .await
        .unwrap();
    session.write_all(b"hello").await.unwrap();
    session.shutdown().await.unwrap();
    let mut echoed = Vec::new();
    session.read_to_end(&mut echoed).await.unwrap();
    assert_eq!(echoed, b"hello");
    timeout(TEST_TIMEOUT, agent.sessions.wait_until_idle())
        .await
        .unwrap();
    agent.member.shutdown().await;
}

#[tokio::test]
async fn database_is_not_contacted_without_an_authenticated_caller() {
    use warren_core::config::{LoginConfig, LoginProtocol, TargetTls, feature_level::FeatureLevel};

    let site = TestSite::new();
    let agent = start_agent(&site, HIGH_LIMITS).await;
    let mut view = agent.member.group.watch_view();
    timeout(
        TEST_TIMEOUT,
        view.wait_for(|view| view.state.level == FeatureLevel::NEWEST),
    )
    .await
    .unwrap()
    .unwrap();
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap().to_string();
    let password = "shop".parse().unwrap();
    let login = LoginConfig {
        user: "app".parse().unwrap(),
        password,
        database: None,
        tls: TargetTls::Off,
        implicit_tls: None,
    };
    let database = LoginTarget {
        protocol: LoginProtocol::Mysql,
        target: address.parse().unwrap(),
        login,
    };
    let kind = ResourceKind::Login(Box::new(database));
    agent
        .member
        .put_resource(
            "shop",
            Resource {
                kind,
                ..Resource::new(address.parse().unwrap())
            },
        )
        .await;
    let open = async |preface: &'static [u8]| {
        let request = OpenRequest {
            preface: preface.len().try_into().unwrap(),
            ..OpenRequest::resource("shop")
        };
        let (session, opened) = agent.gateway.open_early(request).await.unwrap();
        session
            .send_bytes(Bytes::from_static(preface))
            .await
            .unwrap();
        opened.await.map(|()| session)
    };
    assert_eq!(
        expect_rejection(&agent, OpenRequest::resource("shop"))
            .await
            .0,
        OpenResult::Unknown
    );
    assert!(matches!(
        open(warren_protocols::mysql::CONNECT_PREFACE).await,
        Err(OpenError::Rejected {
            result: OpenResult::Denied,
            ..
        })
    ));
    let session = open(CACHED_GREETING).await.unwrap();
    assert!(
        session.recv_bytes().await.unwrap().is_none(),
        "no health check has run"
    );
    assert!(server.accept().now_or_never().is_none());
    agent.member.shutdown().await;
}

#[tokio::test]
async fn echo_verifies_tunnel() {
    let site = TestSite::new();
    let agent = start_agent(&site, HIGH_LIMITS).await;
    check_echo(&agent.gateway, TEST_TIMEOUT).await.unwrap();
    timeout(TEST_TIMEOUT, agent.verification.wait_until_verified())
        .await
        .unwrap();
    assert_eq!(
        *agent.sessions.watch_open_count().borrow(),
        0,
        "an echo does not count as a session"
    );
    agent.member.shutdown().await;
}

#[tokio::test]
async fn rejections_have_specific_result_codes() {
    let site = TestSite::new();
    let agent = start_agent(
        &site,
        SessionLimits {
            sessions: 1,
            pending_dials: 1,
        },
    )
    .await;
    let (result, _) = expect_rejection(&agent, OpenRequest::resource("nothing")).await;
    assert_eq!(result, OpenResult::Unknown);
    let (result, _) = expect_rejection(&agent, OpenRequest::resource("No Name")).await;
    assert_eq!(result, OpenResult::Unknown);
    let revision = agent
        .member
        .put_tcp_resource("echo", &start_echo_server().await.to_string())
        .await;
    let ahead = OpenRequest {
        min_revision: revision + 1,
        ..OpenRequest::resource("echo")
    };
    assert_eq!(
        expect_rejection(&agent, ahead).await,
        (
            OpenResult::Busy,
            "the agent has not applied the latest config revision yet".into()
        )
    );

    let reached = OpenRequest {
        min_revision: revision,
        ..OpenRequest::resource("echo")
    };
    let first = agent.gateway.open(reached).await.unwrap();
    let (result, _) = expect_rejection(&agent, OpenRequest::resource("echo")).await;
    assert_eq!(result, OpenResult::Busy);
    drop(first);
    timeout(TEST_TIMEOUT, agent.sessions.wait_until_idle())
        .await
        .unwrap();

    agent.sessions.start_draining();
    let (result, _) = expect_rejection(&agent, OpenRequest::resource("echo")).await;
    assert_eq!(result, OpenResult::Draining);
    agent.member.shutdown().await;
}

#[tokio::test]
async fn session_waits_for_pending_config_revision() {
    let site = TestSite::new();
    let member = bootstrap_member(&site).await;
    // The revision is committed first and held back, because an fsync can outlast the session's
    // wait.
    let (view_tx, view) = watch::channel(warren_group::current_view(&member.group));
    member
        .put_tcp_resource("echo", &start_echo_server().await.to_string())
        .await;
    let agent = serve_sessions(member, view, HIGH_LIMITS, Tracer::default());
    let release_revision = async {
        // A session takes a dial permit just before it starts to wait.
        while agent.sessions.0.dial_permits.available_permits() == HIGH_LIMITS.pending_dials {
            tokio::task::yield_now().await;
        }
        view_tx.send_replace(warren_group::current_view(&agent.member.group));
    };
    let request = OpenRequest {
        min_revision: 1,
        ..OpenRequest::resource("echo")
    };
    let both = async { tokio::join!(agent.gateway.open(request), release_revision) };
    let (opened, ()) = timeout(TEST_TIMEOUT, both)
        .await
        .expect("the session did not wait");
    opened.unwrap();
    agent.member.shutdown().await;
}

/// A span sink that records every span.
#[derive(Debug, Clone, Default)]
struct RecordingSink(Arc<parking_lot::Mutex<Vec<Span>>>);

impl SpanSink for RecordingSink {
    fn export(&self, span: Span) {
        self.0.lock().push(span);
    }
}

#[tokio::test]
async fn dial_span_is_exported_before_session_span() {
    let site = TestSite::new();
    let sink = RecordingSink::default();
    let agent = start_traced_agent(&site, HIGH_LIMITS, Tracer::new(Arc::new(sink.clone()))).await;
    let target = start_echo_server().await;
    agent
        .member
        .put_tcp_resource("echo", &target.to_string())
        .await;
    let trace = TraceId([7; 16]);
    let request = OpenRequest {
        trace: trace.0,
        ..OpenRequest::resource("echo")
    };
    let mut session = agent.gateway.open(request).await.unwrap();
    let gateway_span = SpanId::for_attempt(trace, GATEWAY, session.id());
    {
        let exported = sink.0.lock();
        assert_eq!(
            exported.iter().map(|span| span.name).collect::<Vec<_>>(),
            ["dial"]
        );
        assert_eq!(exported[0].parent, Some(gateway_span.server_span(trace)));
    }
    session.shutdown().await.unwrap();
    session.read_to_end(&mut Vec::new()).await.unwrap();
    drop(session);
    timeout(TEST_TIMEOUT, agent.sessions.wait_until_idle())
        .await
        .unwrap();
    let ended = async {
        while sink.0.lock().len() < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, ended).await.unwrap();
    let exported = sink.0.lock()[1].clone();
    assert_eq!(
        (exported.name, exported.id, exported.parent),
        (
            "session",
            gateway_span.server_span(trace),
            Some(gateway_span)
        )
    );
    agent.member.shutdown().await;
}
