//! The admin API and enrolment: gRPC calls of people, programs and agents, and the same as REST.
//!
//! Each service of `proto/admin.proto` is one file. Every call takes the same steps. [`auth`] identifies the
//! user and checks what [`verbs`] requires for the call. [`records`] holds what is in the user's scope, and
//! [`find`] turns names into records. The store or the group makes the change. [`audit`] records every change
//! that was tried, and [`error`] reports all errors in one form.
//!
//! [`console`] has the pages for people, who may sign in there by [`login`].

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use warren_alerting::Receivers;
use warren_api::v1;
use warren_core::id::GatewayId;
use warren_gateway_config::{config::GatewayConfig, setup::Ca};
use warren_identity::TokenKey;
use warren_proxy::{
    ingress::Ingress, neighbours::Neighbours, registry::Registry, requester::Requester, sessions::SessionLog,
};
use warren_store::{Store, clock};

use crate::enrol::EnrollmentService;

mod agents;
mod api;
pub(crate) mod audit;
mod auth;
mod callers;
mod config;
pub mod console;
mod customers;
mod door;
mod drill;
mod elsewhere;
mod enrol;
pub(crate) mod error;
mod everywhere;
mod find;
mod groups;
pub mod heirs;
mod issued;
mod log;
mod login;
mod notifications;
mod page;
mod ports;
pub(crate) mod propose;
mod records;
mod resources;
mod rest;
pub mod revoked;
mod secrets;
mod sessions;
mod standard;
mod status;
mod tokens;
mod trials;
pub mod unasked;
mod users;
mod validate;
mod verbs;

use api::{Api, Services};
use door::Door;

/// The largest request of the admin API, in bytes: a whole config of a thousand resources fits.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Everything that the services use.
#[derive(Debug, Clone)]
pub struct Context {
    pub store: Arc<dyn Store>,
    pub registry: Registry,
    pub ingress: Ingress,
    pub sessions: SessionLog,
    /// Other gateways, which answer for groups without a tunnel here.
    pub neighbours: Neighbours,
    /// This gateway's id.
    pub gateway: GatewayId,
    pub authority: Ca,
    pub tokens: Arc<TokenKey>,
    pub config: Arc<GatewayConfig>,
    /// Who is told of trouble.
    pub receivers: Receivers,
    /// The gateway takes nothing new from then on.
    pub drain: CancellationToken,
}

/// What the listener mounts: enrolment, the admin API by gRPC and as REST, and the console. Requests must carry a [`Requester`].
pub fn routes(context: Context) -> Routes {
    let door = Door::new(context.clone());
    let services = Arc::new(Services::new(door.clone()));
    macro_rules! mount {
        ($routes:ident, $($module:ident::$server:ident),+ $(,)?) => {
            $routes$(.add_service(
                v1::$module::$server::from_arc(services.clone()).max_decoding_message_size(REQUEST_BYTES_MAX),
            ))+
        };
    }
    let routes = Routes::new(EnrollmentService::new(&context).into_server());
    let routes = mount!(
        routes,
        customers_server::CustomersServer,
        groups_server::GroupsServer,
        agents_server::AgentsServer,
        resources_server::ResourcesServer,
        tokens_server::TokensServer,
        config_server::ConfigServer,
        sessions_server::SessionsServer,
        users_server::UsersServer,
        callers_server::CallersServer,
        secrets_server::SecretsServer,
        notifications_server::NotificationsServer,
        audit_server::AuditServer,
    );
    let routes = standard::mount(routes, context.drain);
    let pass_on = axum::middleware::from_fn_with_state(door.clone(), elsewhere::pass_on);
    let pages = console::router(&context.config).merge(login::router(&door));
    let guard = axum::middleware::from_fn_with_state(door.clone(), auth::guard);
    let grpc = routes.into_axum_router().layer(pass_on).layer(guard);
    let rest = rest::router(&grpc, &door);
    Routes::from(grpc.merge(rest).merge(pages))
}

#[cfg(test)]
pub(crate) mod tests;
