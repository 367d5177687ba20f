//! Tests of a complete gateway on loopback, with real TLS, enrollment and tunnels.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinHandle,
};
use tokio_rustls::TlsConnector;
use tonic::{
    metadata::MetadataValue,
    service::interceptor::InterceptedService,
    transport::{Channel, Endpoint},
};
use warren_api::v1::{self, enrollment_client::EnrollmentClient};
use warren_core::{
    config::QuickStartDeclaration,
    id::{AgentId, GroupId, Name},
};
use warren_fleet::testing::{group_at, wait_until};
use warren_gateway_config::config::GatewayOverrides;
use warren_identity::{PrivateKey, SwappableKey, TrustStore};
use warren_net::dial::{DialError, Direct};
use warren_tunnel::{
    Budget, CloseReason, Hello, SessionKind, TunnelHandle, TunnelRole, dial::dial, echo::serve_echo,
};

use super::*;

/// A running gateway.
struct TestGateway {
    components: GatewayComponents,
    ready: GatewayInfo,
    ca: String,
    drain: CancellationToken,
    stop: CancellationToken,
    task: JoinHandle<usize>,
}

/// The identity and TLS configuration of an enrolled agent.
struct EnrolledAgent {
    group: GroupId,
    agent: AgentId,
    tls: Arc<rustls::ClientConfig>,
}

impl TestGateway {
    async fn start(dir: &tempfile::TempDir, extra: &str) -> Self {
        let text = format!(
            "data_dir: {}\nlisten: 127.0.0.1:0\ndrain_timeout: 2s\nagent_wait_timeout: 1s\n{extra}",
            dir.path().join("gateway").display()
        );
        let config = GatewayConfig::parse("test", &text, &GatewayOverrides::default()).unwrap();
        let gateway = Gateway::build(config, Tracer::default(), &Default::default(), None)
            .await
            .unwrap();
        let components = gateway.components.clone();
        let ready = gateway.info().clone();
        let mut readiness = gateway.readiness();
        let drain = CancellationToken::new();
        let stop = CancellationToken::new();
        let task = tokio::spawn(gateway.run(drain.clone(), stop.clone()));
        readiness.wait_for(|ready| *ready).await.unwrap();
        let ca = std::fs::read_to_string(&ready.ca_path).unwrap();
        Self {
            components,
            ready,
            ca,
            drain,
            stop,
            task,
        }
    }

    fn tls(&self, key: Option<Arc<SwappableKey>>, alpn: &str) -> Arc<rustls::ClientConfig> {
        tls::agent_client_config(TrustStore::from_pem(&self.ca).unwrap(), key, &[alpn]).unwrap()
    }

    async fn channel(&self) -> Channel {
        let address = self.ready.listen;
        let config = self.tls(None, "h2");
        let connector = tower::service_fn(move |_| {
            let config = config.clone();
            async move {
                let socket = TcpStream::connect(address).await?;
                let stream = TlsConnector::from(config)
                    .connect("localhost".try_into().unwrap(), socket)
                    .await?;
                Ok::<_, io::Error>(hyper_util::rt::TokioIo::new(stream))
            }
        });
        Endpoint::from_static("http://gateway")
            .connect_with_connector(connector)
            .await
            .unwrap()
    }

    /// Creates a group and a registration token, and enrolls an agent through the API.
    async fn enroll_agent(&self, group: &str) -> EnrolledAgent {
        let channel = self.channel().await;
        let token = std::fs::read_to_string(&self.ready.token_path).unwrap();
        let bearer: MetadataValue<_> = format!("Bearer {}", token.trim()).parse().unwrap();
        let admin = move |mut request: tonic::Request<()>| {
            request
                .metadata_mut()
                .insert("authorization", bearer.clone());
            Ok(request)
        };
        let service = InterceptedService::new(channel.clone(), admin);
        let create = v1::CreateGroupRequest {
            name: group.to_owned(),
            customer: String::new(),
            ..Default::default()
        };
        v1::groups_client::GroupsClient::new(service.clone())
            .create(create)
            .await
            .unwrap();
        let request = v1::CreateTokenRequest {
            group: group.to_owned(),
            ..Default::default()
        };
        let token = v1::tokens_client::TokensClient::new(service)
            .create(request)
            .await
            .unwrap()
            .into_inner()
            .token;
        let key = PrivateKey::generate().unwrap();
        let request = v1::EnrollRequest {
            token,
            csr: key.csr_der().unwrap().into(),
            name: "a1".to_owned(),
            version: "0.1.0".to_owned(),
        };
        let enrolled = EnrollmentClient::new(channel)
            .enroll(request)
            .await
            .unwrap()
            .into_inner();
        let key = SwappableKey::new(&enrolled.certificate, key.to_rustls()).unwrap();
        EnrolledAgent {
            group: enrolled.group_id.parse().unwrap(),
            agent: enrolled.agent_id.parse().unwrap(),
            tls: self.tls(Some(key), "http/1.1"),
        }
    }

    async fn dial(&self, tls: Arc<rustls::ClientConfig>) -> Result<TunnelHandle, DialError> {
        let url = format!("https://127.0.0.1:{}", self.ready.listen.port());
        let dialed = dial(&url, tls, &Direct).await?;
        let config = warren_tunnel::Config::default();
        let hello = Hello::new(5, 1, 0);
        let budget = Budget::new(1 << 30);
        let (handle, driver) = warren_tunnel::run(
            dialed.stream,
            dialed.read_buf,
            TunnelRole::Agent,
            config,
            hello,
            &budget,
        );
        tokio::spawn(driver);
        let serving = handle.clone();
        tokio::spawn(async move {
            while let Some(incoming) = serving.accept().await {
                match incoming.request().kind {
                    SessionKind::Control => {
                        incoming.reject(warren_tunnel::OpenResult::Unknown, "no group here")
                    }
                    _ => drop(tokio::spawn(serve_echo(incoming.accept()))),
                }
            }
        });
        Ok(handle)
    }

    async fn wait_for_tunnel(&self, group: GroupId) {
        wait_until("the tunnel is verified", || {
            !self.components.registry.tunnels().is_empty()
        })
        .await;
        assert!(self.components.registry.group(group).is_some());
    }

    /// Reports a resource to the gateway and returns the address on which it listens.
    async fn add_resource(&self, enrolled: &EnrolledAgent, resource: &str) -> SocketAddr {
        let GatewayComponents {
            registry,
            control,
            ingress,
            state,
            ..
        } = &self.components;
        let group = control.group(enrolled.group);
        let agent = state
            .store
            .agents()
            .get(enrolled.agent)
            .await
            .unwrap()
            .unwrap();
        group.plan_first_join(&state.store, &agent).await.unwrap();
        let mut report = group_at(1, &[1], &[]);
        let declaration = QuickStartDeclaration {
            resource: resource.parse().unwrap(),
            target: "db:1".parse().unwrap(),
        };
        report.member_mut(1).attributes.quick_start = Some(declaration);
        report.snapshot.members =
            Arc::new([(enrolled.agent, Box::new(report.member_mut(1).clone()))].into());
        report.snapshot.member = enrolled.agent;
        let tunnel = registry.tunnels().remove(0);
        registry.apply_snapshot(&tunnel, report.snapshot.clone());
        let name: Name = resource.parse().unwrap();
        let address = || ingress.address(enrolled.group, &name);
        wait_until("the resource listens", || address().is_some()).await;
        report.snapshot.config = group.read(|controller| controller.config().version());
        report.snapshot.replicated_config = report.snapshot.config;
        registry.apply_snapshot(&tunnel, report.snapshot);
        address().unwrap()
    }
}

async fn open_echo_session(address: SocketAddr) -> TcpStream {
    let mut caller = TcpStream::connect(address).await.unwrap();
    caller.write_all(b"x").await.unwrap();
    assert_eq!(caller.read_u8().await.unwrap(), b'x');
    caller
}

#[tokio::test]
async fn revocation_closes_tunnel_and_sessions_of_enrolled_agent() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = TestGateway::start(&dir, "").await;
    let enrolled = gateway.enroll_agent("site").await;
    let handle = gateway.dial(enrolled.tls.clone()).await.unwrap();
    gateway.wait_for_tunnel(enrolled.group).await;
    let address = gateway.add_resource(&enrolled, "db").await;
    let mut caller = open_echo_session(address).await;
    gateway
        .components
        .state
        .store
        .agents()
        .revoke(enrolled.agent, 1)
        .await
        .unwrap();
    // The gateway is not notified. It must find the revocation in the store.
    let closed = timeout(Duration::from_secs(30), handle.closed())
        .await
        .unwrap();
    assert_eq!(closed.reason, CloseReason::Revoked);
    assert_eq!(
        caller.read_u8().await.unwrap_err().kind(),
        io::ErrorKind::ConnectionReset
    );
    let Err(DialError::Rejected { status, body, .. }) = gateway.dial(enrolled.tls.clone()).await
    else {
        panic!("a revoked agent was accepted")
    };
    assert_eq!(status, 403);
    assert!(body.contains("has been revoked"), "{body}");
    gateway.stop.cancel();
    gateway.task.await.unwrap();
}

#[tokio::test]
async fn tunnel_requires_certificate_from_gateway_ca() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = TestGateway::start(&dir, "").await;
    let none = gateway.dial(gateway.tls(None, "http/1.1")).await.err();
    assert!(
        matches!(none, Some(DialError::Rejected { status: 401, .. })),
        "{none:?}"
    );
    let other = tempfile::tempdir().unwrap();
    let foreign_agent = TestGateway::start(&other, "")
        .await
        .enroll_agent("site")
        .await;
    // This agent's certificate and trusted root both belong to a different CA.
    let error = gateway.dial(foreign_agent.tls).await.err();
    assert!(matches!(error, Some(DialError::Tls { .. })), "{error:?}");
}

#[tokio::test]
async fn oversized_and_unknown_requests_are_rejected_and_counted() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    // The gateway's tasks run on this thread.
    let _recorder_guard = metrics::set_default_local_recorder(&recorder);
    let dir = tempfile::tempdir().unwrap();
    let gateway = TestGateway::start(&dir, "").await;
    let large = v1::EnrollRequest {
        token: "x".repeat(100_000),
        ..Default::default()
    };
    let error = EnrollmentClient::new(gateway.channel().await)
        .enroll(large)
        .await
        .unwrap_err();
    assert_eq!(error.code(), tonic::Code::OutOfRange);
    let send = async |request: String| {
        let socket = TcpStream::connect(gateway.ready.listen).await.unwrap();
        let tls = TlsConnector::from(gateway.tls(None, "http/1.1"));
        let mut stream = tls
            .connect("localhost".try_into().unwrap(), socket)
            .await
            .unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = [0; 12];
        // The connection may be closed during the write, without a response.
        let _ = stream.read_exact(&mut response).await;
        String::from_utf8_lossy(&response).into_owned()
    };
    assert_eq!(
        send("GET /nothing HTTP/1.1\r\nhost: localhost\r\n\r\n".to_owned()).await,
        "HTTP/1.1 404"
    );
    send(format!(
        "GET / HTTP/1.1\r\nx: {}\r\n\r\n",
        "x".repeat(20_000)
    ))
    .await;
    for reason in ["request_too_large", "unknown_path", "headers_too_large"] {
        let counted = format!("warren_gateway_rejected_total{{reason=\"{reason}\"}} 1");
        wait_until(reason, || recorder.handle().render().contains(&counted)).await;
    }
}

#[tokio::test]
async fn silent_connections_do_not_block_agents() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = TestGateway::start(&dir, "limits:\n  unauthenticated_connections: 100\n").await;
    let enrolled = gateway.enroll_agent("site").await;
    let mut silent = Vec::new();
    // More than the limit, but fewer than the usual limit on open files.
    for _ in 0..300 {
        silent.push(TcpStream::connect(gateway.ready.listen).await.unwrap());
    }
    gateway.dial(enrolled.tls.clone()).await.unwrap();
    gateway.wait_for_tunnel(enrolled.group).await;
    // The gateway closes them: the oldest at once, the rest at the deadline.
    let mut byte = [0];
    let newest = silent[299]
        .try_read(&mut byte)
        .map_err(|error| error.kind());
    assert_eq!(
        newest,
        Err(io::ErrorKind::WouldBlock),
        "the agent had to wait for the deadline"
    );
    let oldest = timeout(Duration::from_secs(1), silent[0].read(&mut byte))
        .await
        .unwrap();
    assert!(!matches!(oldest, Ok(1..)));
    let last = timeout(Duration::from_secs(12), silent[299].read(&mut byte))
        .await
        .unwrap();
    assert!(!matches!(last, Ok(1..)));
}

#[tokio::test]
async fn idle_unauthenticated_api_clients_do_not_block_agents() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = TestGateway::start(
        &dir,
        "limits:\n  connections: 40\n  unauthenticated_connections: 20\n",
    )
    .await;
    let enrolled = gateway.enroll_agent("site").await;
    let mut clients = Vec::new();
    for _ in 0..60 {
        let channel = gateway.channel().await;
        let mut groups = v1::groups_client::GroupsClient::new(channel);
        let error = groups
            .list(v1::ListGroupsRequest::default())
            .await
            .unwrap_err();
        assert_eq!(error.code(), tonic::Code::Unauthenticated);
        clients.push(groups);
    }
    gateway.dial(enrolled.tls.clone()).await.unwrap();
    gateway.wait_for_tunnel(enrolled.group).await;
}

#[tokio::test]
async fn drain_waits_for_sessions_then_terminates_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = TestGateway::start(&dir, "").await;
    let enrolled = gateway.enroll_agent("site").await;
    let handle = gateway.dial(enrolled.tls.clone()).await.unwrap();
    gateway.wait_for_tunnel(enrolled.group).await;
    let address = gateway.add_resource(&enrolled, "db").await;
    let mut finishing = open_echo_session(address).await;
    let mut lingering = open_echo_session(address).await;
    gateway.drain.cancel();
    finishing.write_all(b"y").await.unwrap();
    assert_eq!(finishing.read_u8().await.unwrap(), b'y');
    finishing.shutdown().await.unwrap();
    assert_eq!(finishing.read(&mut [0]).await.unwrap(), 0);
    wait_until("the agent is notified of the drain", || {
        handle.status().borrow().peer_drain.is_some()
    })
    .await;
    assert!(
        TcpStream::connect(address).await.is_err(),
        "new callers are refused"
    );
    // Shorter than the default drain timeout.
    let reset = timeout(Duration::from_secs(20), lingering.read_u8())
        .await
        .unwrap();
    assert_eq!(reset.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    assert_eq!(gateway.task.await.unwrap(), 1, "one session was terminated");
    assert_eq!(
        timeout(Duration::from_secs(2), handle.closed())
            .await
            .unwrap()
            .reason,
        CloseReason::Shutdown
    );
}

#[tokio::test]
async fn restart_preserves_identities_and_resource_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = TestGateway::start(&dir, "").await;
    let enrolled = gateway.enroll_agent("site").await;
    gateway.dial(enrolled.tls.clone()).await.unwrap();
    gateway.wait_for_tunnel(enrolled.group).await;
    let address = gateway.add_resource(&enrolled, "db").await;
    open_echo_session(address).await;
    let id = gateway.ready.id;
    let port = gateway.ready.listen.port();
    gateway.stop.cancel();
    gateway.task.await.unwrap();
    let restarted = TestGateway::start(&dir, "").await;
    assert_eq!(
        (restarted.ready.id, restarted.ca.as_str()),
        (id, gateway.ca.as_str())
    );
    assert_ne!(port, 0);
    restarted.dial(enrolled.tls.clone()).await.unwrap();
    restarted.wait_for_tunnel(enrolled.group).await;
    assert_eq!(restarted.add_resource(&enrolled, "db").await, address);
    open_echo_session(address).await;
}
