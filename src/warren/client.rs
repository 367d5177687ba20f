//! The command line's client for the admin API.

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

/// How long one call may take, including the time that the gateway waits for the group.
const CALL: Duration = Duration::from_secs(10);
/// How much longer than the gateway the client waits, so that the gateway's own timeout error arrives.
const GRACE: Duration = Duration::from_secs(1);
const KEEPALIVE: Duration = Duration::from_secs(5);

/// A connection to one gateway's admin API. Cheap to clone. Connects again by itself after the connection was
/// lost.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    service: Service,
}

/// The transport of the generated clients.
pub(crate) type Service = InterceptedService<Channel, Bearer>;

/// Adds the caller's token and the deadline to every call.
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
    /// Connects before the first call, so that an unreachable gateway is reported at once and in plain words.
    pub(crate) async fn connect(access: &Access) -> Result<Self, Failure> {
        let mut header: MetadataValue<Ascii> = format!("Bearer {}", access.token)
            .parse()
            .map_err(|_| Failure::usage("the API token contains invalid characters"))?;
        header.set_sensitive(true);
        let dialer = dial::Dialer::new(access)?;
        let connector = dialer.connector().await?;
        // The connector does TLS itself. With an https URI tonic would require its own TLS.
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

/// Waits for the answer of one call, within the deadline.
pub(crate) async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Refusal> {
    match tokio::time::timeout(CALL + GRACE, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(Refusal::from(status)),
        Err(_) => Err(Refusal::silent(CALL)),
    }
}
