//! The CLI's gRPC client for the admin API.

use std::{future::Future, time::Duration};

use tonic::{
    Request, Response, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};
use warren_api::v1;

use crate::exit::Failure;

mod access;
mod dial;
mod refusal;

pub(crate) use access::{Access, ApiArgs, secret};
pub(crate) use dial::{tls_of, untrusted_advice};
pub(crate) use refusal::Refusal;

/// Deadline of one RPC, including the time that the gateway waits for the group.
const CALL: Duration = Duration::from_secs(10);
/// Extra time that the client waits past the deadline, so that it receives the gateway's own timeout error.
const GRACE: Duration = Duration::from_secs(1);
const KEEPALIVE: Duration = Duration::from_secs(5);

/// A connection to one gateway's admin API. Cheap to clone, and reconnects automatically.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    service: Service,
}

/// The transport used by the generated clients.
pub(crate) type Service = InterceptedService<Channel, Bearer>;

/// An interceptor that adds the bearer token and the deadline to every RPC.
#[derive(Debug, Clone)]
pub(crate) struct Bearer(MetadataValue<Ascii>);

macro_rules! nouns {
    ($($noun:ident: $module:ident::$client:ident;)*) => {
        impl Api {
            $(pub(crate) fn $noun(&self) -> v1::$module::$client<Service> {
                v1::$module::$client::new(self.service.clone())
            })*
        }
    };
}

nouns! {
    customers: customers_client::CustomersClient;
    groups: groups_client::GroupsClient;
    agents: agents_client::AgentsClient;
    resources: resources_client::ResourcesClient;
    tokens: tokens_client::TokensClient;
    config: config_client::ConfigClient;
    sessions: sessions_client::SessionsClient;
    users: users_client::UsersClient;
    callers: callers_client::CallersClient;
    secrets: secrets_client::SecretsClient;
    notifications: notifications_client::NotificationsClient;
    audit: audit_client::AuditClient;
}

impl Api {
    /// Connects eagerly, so that an unreachable gateway is reported before the first RPC and with a hint.
    pub(crate) async fn connect(access: &Access) -> Result<Self, Failure> {
        let mut header: MetadataValue<Ascii> = format!("Bearer {}", access.token)
            .parse()
            .map_err(|_| Failure::usage("the API token contains invalid characters"))?;
        header.set_sensitive(true);
        let dialer = dial::Dialer::new(access)?;
        let connector = dialer.connector().await?;
        // The connector handles TLS. An https URI would make tonic require its own TLS configuration.
        let endpoint = Endpoint::from_shared(format!("http://{}", access.authority()))
            .map_err(|error| Failure::usage(format!("invalid gateway URL `{}`", access.api)).because(error))?
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_while_idle(true);
        let channel = endpoint.connect_with_connector(connector).await.map_err(|error| {
            Failure::unreachable(format!("failed to connect to the gateway at {}", access.api)).because(error)
        })?;
        Ok(Self { service: InterceptedService::new(channel, Bearer(header)) })
    }
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert("authorization", self.0.clone());
        request.set_timeout(CALL);
        Ok(request)
    }
}

/// Awaits an RPC and returns its response message, or an error if it fails or exceeds [`RPC_TIMEOUT`].
pub(crate) async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Refusal> {
    match tokio::time::timeout(CALL + GRACE, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(Refusal::from(status)),
        Err(_) => Err(Refusal::silent(CALL)),
    }
}
