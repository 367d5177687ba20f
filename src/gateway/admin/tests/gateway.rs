//! An in-process gateway without sockets, with a real store, real keys and a real registry.

use std::{fs, net::SocketAddr, sync::Arc, time::SystemTime};

use axum::body::{Body, to_bytes};
use sqlx::{Connection, Executor, SqliteConnection, sqlite::SqliteConnectOptions};
use tokio_util::sync::CancellationToken;
use tonic::{
    Request, Status,
    service::{Interceptor, Routes, interceptor::InterceptedService},
};
use tower::ServiceExt;
use warren_alerting::{Receivers, sender::WebhookSender};
use warren_api::v1::{
    CreateGroupRequest, CreateTokenRequest, EnrollRequest, EnrollResponse, RenewRequest,
    RenewResponse, agents_client::AgentsClient, audit_client::AuditClient,
    callers_client::CallersClient, config_client::ConfigClient, customers_client::CustomersClient,
    enrollment_client::EnrollmentClient, groups_client::GroupsClient, leases_client::LeasesClient,
    resources_client::ResourcesClient, sessions_client::SessionsClient,
    tokens_client::TokensClient, updates_client::UpdatesClient, users_client::UsersClient,
    webhooks_client::WebhooksClient,
};
use warren_control::runtime::Control;
use warren_core::{
    id::{AgentId, GatewayId},
    limits::quota::{Quota, Quotas},
};
use warren_fleet::{
    client::info::{ClientInfo, REASON_HEADER},
    peering::forwarded_api,
    registry::{QuotaTable, Registry, RegistrySettings},
    testing,
    tunnels::{AgentTunnels, TunnelLimits},
};
use warren_gateway_config::{
    config::{GatewayConfig, GatewayOverrides},
    setup::GatewayState,
};
use warren_identity::{IdentityError, PeerIdentity, PrivateKey};
use warren_ports::{Ingress, dedicated::sync::follow_view, testing::echo_context};
use warren_records::SessionLog;
use warren_tunnel::Hello;

use super::fake_site::FakeSite;
use crate::{AdminContext, routes, timeouts::ApiTimeouts};

pub(crate) struct TestGateway {
    pub(crate) context: AdminContext,
    pub(crate) tunnels: Arc<AgentTunnels>,
    routes: Routes,
    admin_token: String,
    dir: Arc<tempfile::TempDir>,
}

impl TestGateway {
    pub(crate) async fn new() -> Self {
        Self::open(
            Arc::new(tempfile::tempdir().unwrap()),
            GatewayId::from_random(7),
        )
        .await
    }

    /// Starts a second gateway on the same store, which forwards requests to this one.
    pub(crate) async fn start_peer(&self) -> Self {
        let other = Self::open(self.dir.clone(), GatewayId::from_random(8)).await;
        let (near, far) = testing::tunnel_pair(Hello::new(1, 1, 0));
        near.ready().await.unwrap();
        other.context.peers.enable_peering();
        other.context.peers.add_tunnel(self.context.gateway, near);
        let api = self.routes.clone().into_axum_router();
        tokio::spawn(async move {
            while let Some(incoming) = far.accept().await {
                tokio::spawn(forwarded_api::serve_request(incoming, api.clone()));
            }
        });
        other
    }

    async fn open(dir: Arc<tempfile::TempDir>, gateway: GatewayId) -> Self {
        let overrides =
            GatewayOverrides::default().with(serde_json::json!({"data_dir": dir.path()}));
        let config = Arc::new(GatewayConfig::parse("test", "", &overrides).unwrap());
        let foundation = GatewayState::open(&config, SystemTime::now())
            .await
            .unwrap();
        let sessions = SessionLog::default();
        let stop = CancellationToken::new();
        // An unoptimized build needs many times the CPU time.
        let registry = Registry::new(RegistrySettings {
            quotas: QuotaTable::new(Quotas([(Quota::ApiCpuMsPerSecond, 10_000)].into()), &[]),
            ..RegistrySettings::default()
        });
        let store = foundation.store.clone();
        let ports = echo_context(store.clone(), registry.clone());
        let ingress = Ingress::new(&config.ingress, ports, stop.clone());
        store.view().add_follower(registry.clone());
        follow_view(&ingress);
        let limits = TunnelLimits {
            gateway,
            tunnel_config: warren_tunnel::Config::default(),
            echo_interval: config.tunnel.echo_interval,
            max_tunnels: 100,
            budget: warren_tunnel::Budget::new(64 << 20),
        };
        let relay = warren_fleet::peer_relay::PeerRelay::new(
            registry.clone(),
            store.clone(),
            Default::default(),
        );
        let tunnels =
            AgentTunnels::new(registry.clone(), store.clone(), relay, limits, stop.clone());
        let key = foundation.key_ring.clone();
        let control = Control::new(
            store.clone(),
            registry.clone(),
            ingress.clone(),
            key,
            gateway,
            stop.clone(),
        );
        tokio::spawn(control.clone().run());
        let context = AdminContext {
            threads: crate::ApiThreads::start().unwrap(),
            control,
            store,
            registry,
            ingress,
            sessions,
            peers: Default::default(),
            gateway,
            ca: foundation.ca,
            webhooks: WebhookSender::new(
                config.webhooks.clone(),
                &foundation.key_ring,
                "https://gateway",
            ),
            key_ring: foundation.key_ring,
            config,
            receivers: Receivers::new(Vec::new(), "https://gateway"),
            drain: stop,
            timeouts: ApiTimeouts::DEFAULT,
        };
        let admin_token = fs::read_to_string(&foundation.token_path)
            .unwrap()
            .trim()
            .to_owned();
        Self {
            routes: routes(context.clone()),
            context,
            tunnels,
            admin_token,
            dir,
        }
    }

    /// Loads the stored groups and agents into the registry, as a running gateway does by itself.
    pub(crate) async fn sync_registry(&self) {
        self.context.store.view().refresh().await.unwrap();
    }

    /// Returns the number of resources that the store has, in all groups.
    pub(crate) async fn stored_resource_count(&self) -> usize {
        let states = self.context.store.group_states();
        let mut count = 0;
        for group in states
            .list_changes(&warren_store::Keys::All)
            .await
            .unwrap()
            .into_keys()
        {
            count += states
                .load(group, &Arc::default())
                .await
                .unwrap()
                .config
                .resources()
                .count();
        }
        count
    }

    /// Blocks writes to the store until the returned connection is dropped.
    pub(crate) async fn lock_store(&self) -> SqliteConnection {
        let file = self.dir.path().join("gateway.db");
        let options = SqliteConnectOptions::new().filename(file);
        let mut connection = SqliteConnection::connect_with(&options).await.unwrap();
        connection.execute("BEGIN IMMEDIATE").await.unwrap();
        connection
    }

    pub(crate) fn admin(&self) -> TestClient {
        self.client(&self.admin_token)
    }

    pub(super) fn admin_token(&self) -> &str {
        &self.admin_token
    }

    /// Returns a client with this bearer token, or with none if `token` is empty.
    pub(crate) fn client(&self, token: &str) -> TestClient {
        self.client_with_identity(token, None)
    }

    /// Returns an enrollment client that presents an agent's certificate.
    pub(crate) fn agent(&self, identity: PeerIdentity) -> EnrollmentClient<TestChannel> {
        EnrollmentClient::new(self.client_with_identity("", Some(identity)).channel)
    }

    fn client_with_identity(&self, token: &str, identity: Option<PeerIdentity>) -> TestClient {
        let requester = test_requester(identity.ok_or(IdentityError::NoCertificate));
        let interceptor = AuthInterceptor {
            token: token.to_owned(),
            requester,
        };
        TestClient {
            channel: InterceptedService::new(self.routes.clone(), interceptor),
        }
    }

    /// Creates a registration token for a group.
    pub(crate) async fn create_registration_token(&self, group: &str, max_uses: u32) -> String {
        let request = CreateTokenRequest {
            group: group.into(),
            max_uses,
            ..Default::default()
        };
        self.admin()
            .tokens()
            .create(request)
            .await
            .unwrap()
            .into_inner()
            .token
    }

    pub(crate) async fn enroll_with_token(
        &self,
        token: &str,
        name: &str,
        key: &PrivateKey,
    ) -> Result<EnrollResponse, Status> {
        let request = EnrollRequest {
            token: token.to_owned(),
            csr: key.csr_der().unwrap().into(),
            name: name.to_owned(),
            version: "1.0".to_owned(),
        };
        let mut client = EnrollmentClient::new(self.client("").channel);
        client
            .enroll(request)
            .await
            .map(tonic::Response::into_inner)
    }

    /// Enrolls a new agent in an existing group.
    pub(crate) async fn enroll(&self, group: &str, name: &str) -> AgentId {
        let token = self.create_registration_token(group, 1).await;
        let key = PrivateKey::generate().unwrap();
        self.enroll_with_token(&token, name, &key)
            .await
            .unwrap()
            .agent_id
            .parse()
            .unwrap()
    }

    /// Creates a group with one connected agent, `first`, which is the leader.
    pub(crate) async fn start_site(&self, group: &str) -> FakeSite {
        self.start_customer_site("", group, "first").await
    }

    /// Like [`Self::start_site`], with an existing customer and a given agent name.
    pub(crate) async fn start_customer_site(
        &self,
        customer: &str,
        group: &str,
        agent: &str,
    ) -> FakeSite {
        let request = CreateGroupRequest {
            name: group.into(),
            customer: customer.into(),
            ..Default::default()
        };
        let id = self
            .admin()
            .groups()
            .create(request)
            .await
            .unwrap()
            .into_inner()
            .id;
        let token = self.create_registration_token(&id, 1).await;
        let key = PrivateKey::generate().unwrap();
        let enrolled = self.enroll_with_token(&token, agent, &key).await.unwrap();
        FakeSite::start(self, &enrolled).await
    }

    /// Handles an HTTP request from a client without a certificate.
    pub(super) async fn handle_http(
        &self,
        mut request: hyper::Request<Body>,
    ) -> axum::response::Response {
        request
            .extensions_mut()
            .insert(test_requester(Err(IdentityError::NoCertificate)));
        self.routes
            .clone()
            .into_axum_router()
            .oneshot(request)
            .await
            .unwrap()
    }

    /// Calls a gRPC method with an encoded message and returns the raw response.
    pub(super) async fn call_grpc(
        &self,
        token: &str,
        method: &str,
        message: Vec<u8>,
    ) -> RawResponse {
        let mut body = vec![0];
        body.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
        body.extend(message);
        let request = hyper::Request::post(format!("http://gateway/warren.v1.{method}"))
            .header("content-type", "application/grpc")
            .header("authorization", format!("Bearer {token}"))
            .body(Body::from(body))
            .unwrap();
        let response = self.handle_http(request).await;
        let header = |name| {
            response
                .headers()
                .get(name)
                .map_or("", |value| value.to_str().unwrap())
                .to_owned()
        };
        let reason = header(REASON_HEADER);
        let message = header("grpc-message");
        let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        RawResponse {
            reason,
            text: format!("{message}{}", String::from_utf8_lossy(&body)),
        }
    }

    pub(crate) async fn renew(&self, site: &FakeSite) -> Result<RenewResponse, Status> {
        let key = PrivateKey::generate().unwrap();
        let request = RenewRequest {
            csr: key.csr_der().unwrap().into(),
            ..Default::default()
        };
        self.agent(site.identity.clone())
            .renew(request)
            .await
            .map(tonic::Response::into_inner)
    }
}

/// A response's reason code, and all of its other content as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RawResponse {
    pub(super) reason: String,
    pub(super) text: String,
}

fn test_requester(identity: Result<PeerIdentity, IdentityError>) -> ClientInfo {
    ClientInfo {
        address: SocketAddr::from(([192, 0, 2, 1], 4711)),
        identity,
        auth_state: Default::default(),
    }
}

pub(crate) type TestChannel = InterceptedService<Routes, AuthInterceptor>;

pub(crate) struct TestClient {
    channel: TestChannel,
}

impl TestClient {
    /// Returns the transport, for clients of services outside the admin API.
    pub(super) fn into_channel(self) -> TestChannel {
        self.channel
    }
}

macro_rules! services {
    ($($name:ident: $client:ident),+ $(,)?) => {
        impl TestClient {
            $(pub(crate) fn $name(&self) -> $client<TestChannel> {
                $client::new(self.channel.clone())
            })+
        }
    };
}

services! {
    agents: AgentsClient,
    audit: AuditClient,
    config: ConfigClient,
    customers: CustomersClient,
    groups: GroupsClient,
    resources: ResourcesClient,
    sessions: SessionsClient,
    tokens: TokensClient,
    updates: UpdatesClient,
    users: UsersClient,
    callers: CallersClient,
    leases: LeasesClient,
    webhooks: WebhooksClient,
}

/// Adds the bearer token and the client's address and identity to each request.
#[derive(Clone)]
pub(crate) struct AuthInterceptor {
    token: String,
    requester: ClientInfo,
}

impl Interceptor for AuthInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if !self.token.is_empty() {
            let bearer = format!("Bearer {}", self.token)
                .parse()
                .map_err(|_| Status::internal("the token is not a valid header value"))?;
            request.metadata_mut().insert("authorization", bearer);
        }
        request.extensions_mut().insert(self.requester.clone());
        Ok(request)
    }
}
