//! The gateway's APIs: the admin API (gRPC and REST), the web console and SSO.
//!
//! ```text
//! rest ─▶ auth ─▶ forward ─▶ grpc ─▶ api ─▶ store, or the group's controller
//! ```
//! [`rest`] transcodes JSON requests to gRPC, so every request takes the same path. [`auth`]
//! authenticates the user and checks the role that [`method_table`] requires. [`forward`]
//! hands a request to the gateway that can serve it. [`grpc`] has one module per service, built on the
//! scope-checked operations in [`api`]. [`audit`] records every attempted change, and [`warren_problem`]
//! gives all errors one form.
//!
//! [`console`] serves the web UI, [`auth::oidc`] and [`auth::token_sign_in`] sign its users in,
//! and [`reconcilers`] holds the background work.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use axum::middleware::from_fn_with_state;
use tonic::service::Routes;
use warren_enroll::{EnrollmentService, downloads};

mod api;
mod api_state;
mod audit;
mod auth;
pub mod console;
mod context;
mod dry_run;
mod forward;
mod framing;
mod grpc;
mod keyed_change;
mod limits;
mod method_table;
mod peer_request;
pub mod reconcilers;
mod rest;
pub mod timeouts;
mod validate;

pub use context::AdminContext;
pub use limits::api_threads::ApiThreads;

/// Builds the routes for enrollment, the admin API and the console. Every request must carry a
/// [`ClientInfo`](warren_fleet::client::info::ClientInfo) extension.
pub fn routes(context: AdminContext) -> Routes {
    let state = api_state::ApiState::new(context.clone());
    let enrollment = context.for_enrollment();

    let routes = Routes::new(EnrollmentService::new(&enrollment).into_server());
    let routes = grpc::mount(routes, &state);
    let routes = grpc::health_reflection::mount(routes, rest::DESCRIPTORS, context.drain);

    let threads = from_fn_with_state(context.threads.clone(), limits::api_threads::middleware);
    let grpc = routes
        .into_axum_router()
        .layer(from_fn_with_state(
            state.clone(),
            forward::forward_middleware,
        ))
        .layer(from_fn_with_state(state.clone(), auth::auth_middleware));
    let rest = rest::router(&grpc, &state);

    let sign_in_url = auth::oidc::sign_in_url(
        context.config.oidc.as_ref(),
        context.config.public_url.as_ref(),
    );
    let pages = console::router(sign_in_url.as_deref())
        .merge(console::gateway_router(&state.context))
        .merge(auth::oidc::router(&state))
        .merge(auth::token_sign_in::router(&state))
        .merge(downloads::router(&enrollment));

    Routes::from(grpc.merge(rest).merge(pages).layer(threads))
}

#[cfg(test)]
mod tests;
