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
use warren_alerting::Receivers;
use warren_api::v1::{
    CreateGroupRequest, CreateTokenRequest, EnrollRequest, EnrollResponse, RenewRequest, RenewResponse,
    agents_client::AgentsClient, audit_client::AuditClient, callers_client::CallersClient,
    config_client::ConfigClient, customers_client::CustomersClient, enrollment_client::EnrollmentClient,
    groups_client::GroupsClient, resources_client::ResourcesClient, sessions_client::SessionsClient,
    tokens_client::TokensClient, users_client::UsersClient,
};
use warren_core::id::{AgentId, GatewayId};
use warren_gateway_config::{
    config::{GatewayConfig, Overrides},
    setup::Foundation,
};
use warren_identity::{IdentityError, PeerIdentity, PrivateKey};
use warren_proxy::{
    dispatch::{DispatchLimits, Dispatcher},
    ingress::Ingress,
    neighbours::calls,
    registry::Registry,
    requester::{REASON, Requester},
    sessions::SessionLog,
    testing,
    tunnels::{TunnelLimits, Tunnels},
};
use warren_tunnel::Hello;

use super::site::Site;
use crate::{Context, routes};

pub(crate) struct World {
    pub(crate) context: Context,
    pub(crate) tunnels: Tunnels,
    routes: Routes,
    admin_token: String,
    folder: Arc<tempfile::TempDir>,
}

impl World {
    pub(crate) async fn new() -> Self {
        Self::on(Arc::new(tempfile::tempdir().unwrap()), GatewayId::from_random(7)).await
    }

    /// Starts a second gateway on the same store, which forwards requests to this one.
    pub(crate) async fn beside(&self) -> Self {
        let other = Self::on(self.folder.clone(), GatewayId::from_random(8)).await;
        let (near, far) = testing::tunnel(Hello::new(1, 1, 0));
        near.ready().await.unwrap();
        other.context.neighbours.seek();
        other.context.neighbours.up(self.context.gateway, near);
        let api = self.routes.clone().into_axum_router();
        tokio::spawn(async move {
            while let Some(incoming) = far.accept().await {
                tokio::spawn(calls::serve(incoming, api.clone()));
            }
        });
        other
    }

    async fn on(folder: Arc<tempfile::TempDir>, gateway: GatewayId) -> Self {
        let overrides = Overrides { data_dir: Some(folder.path().to_owned()), ..Overrides::default() };
        let config = Arc::new(GatewayConfig::parse("test", "", &overrides).unwrap());
        let foundation = Foundation::open(&config, SystemTime::now()).await.unwrap();
        let (registry, sessions, stop) =
            (Registry::default(), SessionLog::default(), CancellationToken::new());
        let dispatcher = Dispatcher::new(
            registry.clone(),
            Default::default(),
            sessions.clone(),
            DispatchLimits::default(),
            Default::default(),
        );
        let store = foundation.store.clone();
        let ingress =
            Ingress::new(&config.ingress, store.clone(), registry.clone(), dispatcher, stop.clone());
        let limits = TunnelLimits {
            gateway,
            machine: warren_tunnel::Config::default(),
            echo_every: config.tunnel.echo_interval,
            tunnels_max: 100,
            budget: warren_tunnel::Budget::new(64 << 20),
        };
        let tunnels = Tunnels::new(registry.clone(), store.clone(), limits, stop.clone());
        let context = Context {
            store,
            registry,
            ingress,
            sessions,
            neighbours: Default::default(),
            gateway,
            authority: foundation.authority,
            tokens: foundation.tokens,
            config,
            receivers: Receivers::new(Vec::new(), "https://gateway"),
            drain: stop,
        };
        let admin_token = fs::read_to_string(&foundation.token_path).unwrap().trim().to_owned();
        Self { routes: routes(context.clone()), context, tunnels, admin_token, folder }
    }

    /// Blocks writes to the store until the returned connection is dropped.
    pub(crate) async fn lock_store(&self) -> SqliteConnection {
        let file = self.folder.path().join("gateway.db");
        let options = SqliteConnectOptions::new().filename(file);
        let mut connection = SqliteConnection::connect_with(&options).await.unwrap();
        connection.execute("BEGIN IMMEDIATE").await.unwrap();
        connection
    }

    pub(crate) fn admin(&self) -> Client {
        self.client(&self.admin_token)
    }

    pub(super) fn admin_token(&self) -> &str {
        &self.admin_token
    }

    /// Returns a client with this bearer token, or with none if `token` is empty.
    pub(crate) fn client(&self, token: &str) -> Client {
        self.caller(token, None)
    }

    /// Returns an enrollment client that presents an agent's certificate.
    pub(crate) fn agent(&self, identity: PeerIdentity) -> EnrollmentClient<Calls> {
        EnrollmentClient::new(self.caller("", Some(identity)).calls)
    }

    fn caller(&self, token: &str, identity: Option<PeerIdentity>) -> Client {
        let caller = stranger(identity.ok_or(IdentityError::NoCertificate));
        let badge = Badge { token: token.to_owned(), caller };
        Client { calls: InterceptedService::new(self.routes.clone(), badge) }
    }

    /// Creates a registration token for a group.
    pub(crate) async fn token(&self, group: &str, max_uses: u32) -> String {
        let asked = CreateTokenRequest { group: group.into(), max_uses, ..Default::default() };
        self.admin().tokens().create(asked).await.unwrap().into_inner().token
    }

    pub(crate) async fn enrol_with(
        &self,
        token: &str,
        name: &str,
        key: &PrivateKey,
    ) -> Result<EnrollResponse, Status> {
        let asked = EnrollRequest {
            token: token.to_owned(),
            csr: key.csr_der().unwrap().into(),
            name: name.to_owned(),
            version: "1.0".to_owned(),
        };
        let mut client = EnrollmentClient::new(self.client("").calls);
        client.enroll(asked).await.map(tonic::Response::into_inner)
    }

    /// Enrolls a new agent in an existing group.
    pub(crate) async fn enrol(&self, group: &str, name: &str) -> AgentId {
        let token = self.token(group, 1).await;
        let key = PrivateKey::generate().unwrap();
        self.enrol_with(&token, name, &key).await.unwrap().agent_id.parse().unwrap()
    }

    /// Creates a group with one connected agent, `first`, which is the leader.
    pub(crate) async fn site(&self, group: &str) -> Site {
        self.site_of("", group, "first").await
    }

    /// Like [`Self::start_site`], with an existing customer and a given agent name.
    pub(crate) async fn site_of(&self, customer: &str, group: &str, agent: &str) -> Site {
        let asked = CreateGroupRequest { name: group.into(), customer: customer.into() };
        let id = self.admin().groups().create(asked).await.unwrap().into_inner().id;
        let token = self.token(&id, 1).await;
        let key = PrivateKey::generate().unwrap();
        let enrolled = self.enrol_with(&token, agent, &key).await.unwrap();
        Site::start(self, &enrolled).await
    }

    /// Handles an HTTP request from a client without a certificate.
    pub(super) async fn answer(&self, mut request: hyper::Request<Body>) -> axum::response::Response {
        request.extensions_mut().insert(stranger(Err(IdentityError::NoCertificate)));
        self.routes.clone().into_axum_router().oneshot(request).await.unwrap()
    }

    /// Calls a gRPC method with an encoded message and returns the raw response.
    pub(super) async fn call(&self, token: &str, method: &str, message: Vec<u8>) -> Answer {
        let mut body = vec![0];
        body.extend(u32::try_from(message.len()).unwrap().to_be_bytes());
        body.extend(message);
        let request = hyper::Request::post(format!("http://gateway/warren.v1.{method}"))
            .header("content-type", "application/grpc")
            .header("authorization", format!("Bearer {token}"))
            .body(Body::from(body))
            .unwrap();
        let answer = self.answer(request).await;
        let word = |name| answer.headers().get(name).map_or("", |value| value.to_str().unwrap()).to_owned();
        let (reason, message) = (word(REASON), word("grpc-message"));
        let body = to_bytes(answer.into_body(), usize::MAX).await.unwrap();
        Answer { reason, told: format!("{message}{}", String::from_utf8_lossy(&body)) }
    }

    pub(crate) async fn renew(&self, site: &Site) -> Result<RenewResponse, Status> {
        let key = PrivateKey::generate().unwrap();
        let asked = RenewRequest { csr: key.csr_der().unwrap().into() };
        self.agent(site.identity.clone()).renew(asked).await.map(tonic::Response::into_inner)
    }
}

/// A response's reason code, and all of its other content as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) reason: String,
    pub(super) told: String,
}

fn stranger(identity: Result<PeerIdentity, IdentityError>) -> Requester {
    Requester { address: SocketAddr::from(([192, 0, 2, 1], 4711)), identity, standing: Default::default() }
}

pub(crate) type Calls = InterceptedService<Routes, Badge>;

pub(crate) struct Client {
    calls: Calls,
}

impl Client {
    /// Returns the transport, for clients of services outside the admin API.
    pub(super) fn calls(self) -> Calls {
        self.calls
    }
}

macro_rules! services {
    ($($name:ident: $client:ident),+ $(,)?) => {
        impl Client {
            $(pub(crate) fn $name(&self) -> $client<Calls> {
                $client::new(self.calls.clone())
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
    users: UsersClient,
    callers: CallersClient,
}

/// Adds the bearer token and the client's address and identity to each request.
#[derive(Clone)]
pub(crate) struct Badge {
    token: String,
    caller: Requester,
}

impl Interceptor for Badge {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if !self.token.is_empty() {
            let bearer = format!("Bearer {}", self.token)
                .parse()
                .map_err(|_| Status::internal("the token is not a valid header value"))?;
            request.metadata_mut().insert("authorization", bearer);
        }
        request.extensions_mut().insert(self.caller.clone());
        Ok(request)
    }
}
