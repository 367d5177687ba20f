//! The CLI's gRPC client for the admin API.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{sync::Arc, time::Duration};

use tonic::{
    Request, Response, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::Endpoint,
};
use warren_api::{WARNING_HEADER, v1};
use warren_terminal::{
    exit::{CliError, OrUsage},
    output::print_stderr,
};
use warren_tunnel::dial::GatewayChannel;

mod connection_args;
pub mod context_file;
mod dial;
mod error;
pub mod site_key_pins;

pub use connection_args::{ConnectionArgs, ConnectionConfig, resolve_token};
pub use dial::GatewayDialer;
pub use error::RpcError;

/// Deadline of one RPC, including the time that the gateway waits for the group.
const RPC_TIMEOUT: Duration = warren_core::timeouts::API_CLIENT;
/// Extra time that the client waits past the deadline, so that it receives the gateway's own
/// timeout error.
const RPC_TIMEOUT_GRACE: Duration = Duration::from_secs(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// A connection to one gateway's admin API. Cheap to clone, and reconnects automatically.
#[derive(Debug, Clone)]
pub struct AdminClient {
    service: AuthChannel,
}

/// The transport used by the generated clients.
pub type AuthChannel = InterceptedService<GatewayChannel, BearerAuth>;

/// An interceptor that adds the bearer token and the deadline to every RPC. It rereads the token
/// each time, so that a long-running command outlives it.
#[derive(Debug, Clone)]
pub struct BearerAuth {
    config: Arc<ConnectionConfig>,
    header: MetadataValue<Ascii>,
}

macro_rules! service_clients {
    ($($name:ident: $module:ident::$client:ident;)*) => {
        impl AdminClient {
            $(pub fn $name(&self) -> v1::$module::$client<AuthChannel> {
                v1::$module::$client::new(self.service.clone())
            })*
        }
    };
}

service_clients! {
    customers: customers_client::CustomersClient;
    groups: groups_client::GroupsClient;
    agents: agents_client::AgentsClient;
    resources: resources_client::ResourcesClient;
    tokens: tokens_client::TokensClient;
    config: config_client::ConfigClient;
    sessions: sessions_client::SessionsClient;
    traffic: traffic_client::TrafficClient;
    gateways: gateways_client::GatewaysClient;
    updates: updates_client::UpdatesClient;
    users: users_client::UsersClient;
    callers: callers_client::CallersClient;
    locks: locks_client::LocksClient;
    secrets: secrets_client::SecretsClient;
    notifications: notifications_client::NotificationsClient;
    webhooks: webhooks_client::WebhooksClient;
    lifecycle_events: lifecycle_events_client::LifecycleEventsClient;
    audit: audit_client::AuditClient;
}

impl AdminClient {
    /// Connects eagerly, so that an unreachable gateway is reported before the first RPC and with a
    /// hint.
    pub async fn connect(config: &ConnectionConfig) -> Result<Self, CliError> {
        let header = bearer_header(&config.token)
            .ok_or_else(|| CliError::usage("the API token contains invalid characters"))?;
        let dialer = GatewayDialer::new(config)?;
        let connector = dialer.into_connector().await?;

        // The connector handles TLS. An https URI would make tonic require its own TLS
        // configuration.
        let endpoint = Endpoint::from_shared(format!("http://{}", config.authority()))
            .or_usage(format!("invalid gateway URL `{}`", config.api))?
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_while_idle(true);
        let channel = endpoint
            .connect_with_connector(connector)
            .await
            .map_err(|error| {
                CliError::unreachable(format!(
                    "failed to connect to the gateway at {}",
                    config.api
                ))
                .with_source(error)
            })?;

        let auth = BearerAuth {
            config: Arc::new(config.clone()),
            header,
        };
        Ok(Self {
            service: InterceptedService::new(GatewayChannel(channel), auth),
        })
    }
}

impl Interceptor for BearerAuth {
    #[allow(clippy::disallowed_methods, reason = "one-shot command")]
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(header) = self
            .config
            .reread_token()
            .as_deref()
            .and_then(bearer_header)
        {
            self.header = header;
        }
        request
            .metadata_mut()
            .insert("authorization", self.header.clone());
        if !request.metadata().contains_key("grpc-timeout") {
            request.set_timeout(RPC_TIMEOUT);
        }
        Ok(request)
    }
}

fn bearer_header(token: &str) -> Option<MetadataValue<Ascii>> {
    let mut header: MetadataValue<Ascii> = format!("Bearer {token}").parse().ok()?;
    header.set_sensitive(true);
    Some(header)
}

/// Awaits an RPC and returns its response message, or an error if it fails or exceeds
/// [`RPC_TIMEOUT`]. Prints the gateway's warning, if there is one.
pub async fn with_deadline<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, RpcError> {
    with_custom_deadline(RPC_TIMEOUT, call).await
}

/// Like [`with_deadline`], for a request that has set its own `timeout`.
pub async fn with_custom_deadline<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, RpcError> {
    match tokio::time::timeout(timeout + RPC_TIMEOUT_GRACE, call).await {
        Ok(Ok(response)) => {
            let warning = response.metadata().get(WARNING_HEADER);
            if let Some(text) = warning.and_then(|value| value.to_str().ok()) {
                print_stderr(format_args!("warning: {text}"));
            }
            Ok(response.into_inner())
        }
        Ok(Err(status)) => Err(RpcError::from(status)),
        Err(_) => Err(RpcError::timed_out(timeout)),
    }
}
