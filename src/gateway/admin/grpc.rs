//! The services of `proto/admin.proto`, one module each.

use std::sync::Arc;

use futures_util::{TryFutureExt, future::BoxFuture};
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, service::Routes};
use tracing::error;
use warren_api::{WARNING_HEADER, v1};
use warren_problem::{Problem, RpcResult};
use warren_store::{
    IdempotentRequest, UserRecord,
    audit_writer::{AuditRecorder, client_address, with_client_address},
    with_idempotency_key, with_tenant_account,
};

use crate::{
    api::ScopedApi, api_state::ApiState, auth::Actor, framing::MAX_REQUEST_BYTES,
    limits::request_account::key_to_claim, method_table::MethodSpec,
};

mod agents;
pub(crate) mod apply;
pub(crate) mod audit_query;
pub(crate) mod callers;
mod config;
mod customers;
mod gateways;
mod groups;
pub(crate) mod health_reflection;
mod leases;
mod lifecycle_events;
mod locks;
mod notifications;
pub(crate) mod resources;
mod secrets;
mod sessions;
mod tokens;
mod traffic;
mod updates;
mod users;
pub(crate) mod webhooks;

/// Adds every admin service to `routes`.
pub(crate) fn mount(routes: Routes, state: &ApiState) -> Routes {
    let services = Arc::new(AdminServices {
        state: state.clone(),
    });
    macro_rules! mount {
        ($routes:ident, $($module:ident::$server:ident),+ $(,)?) => {
            $routes$(.add_service(
                v1::$module::$server::from_arc(services.clone()).max_decoding_message_size(MAX_REQUEST_BYTES),
            ))+
        };
    }
    mount!(
        routes,
        customers_server::CustomersServer,
        groups_server::GroupsServer,
        agents_server::AgentsServer,
        resources_server::ResourcesServer,
        tokens_server::TokensServer,
        config_server::ConfigServer,
        sessions_server::SessionsServer,
        traffic_server::TrafficServer,
        gateways_server::GatewaysServer,
        updates_server::UpdatesServer,
        users_server::UsersServer,
        callers_server::CallersServer,
        leases_server::LeasesServer,
        locks_server::LocksServer,
        secrets_server::SecretsServer,
        notifications_server::NotificationsServer,
        webhooks_server::WebhooksServer,
        lifecycle_events_server::LifecycleEventsServer,
        audit_server::AuditServer,
    )
}

/// Implements every admin service. Handlers reach data only through the calling user's
/// [`ScopedApi`].
#[derive(Debug)]
struct AdminServices {
    state: ApiState,
}

impl AdminServices {
    /// Returns the API as seen by the user that the auth middleware identified.
    fn scoped_api<T>(&self, request: &Request<T>) -> Result<ScopedApi, Status> {
        let api = ScopedApi::new(&self.state.context, &Actor::from_request(request)?.0);
        Ok(ScopedApi {
            fanout: request.extensions().get().cloned(),
            ..api
        })
    }

    /// Runs a mutating request and writes its audit entry. The change runs in its own task, so a
    /// client that disconnects cannot leave it half done.
    async fn run_change<T, M, F>(
        &self,
        request: Request<M>,
        apply: impl FnOnce(ScopedApi, M) -> F,
        subject: impl FnOnce(&M) -> String,
    ) -> RpcResult<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Problem>> + Send + 'static,
    {
        let api = self.scoped_api(&request)?;
        let user = api.user.clone();
        let spec = *request.extensions().get().ok_or_else(internal_error)?;
        let key = key_to_claim(request.metadata(), user.id);
        let params = request.into_inner();
        let recorder = api.audit.clone();
        let warning = api.warning.clone();
        let subject = subject(&params);
        let (sender, response) = oneshot::channel();
        let change = apply(api, params).map_ok(move |response| drop(sender.send(response)));
        self.spawn_and_audit(Box::pin(change), user, recorder, spec, subject, key)
            .await?;
        let mut response = Response::new(response.await.map_err(|_| internal_error())?);
        if let Some(value) = warning.get().and_then(|text| text.parse().ok()) {
            response.metadata_mut().insert(WARNING_HEADER, value);
        }
        Ok(response)
    }

    /// The part of [`Self::run_change`] that is not generic, so that it is compiled only
    /// once.
    async fn spawn_and_audit(
        &self,
        change: BoxFuture<'static, Result<(), Problem>>,
        user: UserRecord,
        recorder: AuditRecorder,
        spec: MethodSpec,
        subject: String,
        key: Option<IdempotentRequest>,
    ) -> Result<(), Status> {
        let state = self.state.clone();
        let task = async move {
            let action = spec.audit_action();
            let change = Box::pin(with_tenant_account(user.scope.tenant(), change));
            let audited = Box::pin(state.run_audited(&user, &recorder, &action, &subject, change));
            match with_idempotency_key(key, audited).await {
                (Err(problem), true) => Err(problem.after_possible_change()),
                (result, _) => result,
            }
        };
        let task = match client_address() {
            Some(from) => self
                .state
                .context
                .threads
                .spawn(with_client_address(from, task)),
            None => self.state.context.threads.spawn(task),
        };
        match task.await {
            Ok(result) => Ok(result?),
            Err(error) => {
                error!(%error, method = spec.method, "request handler panicked");
                Err(internal_error())
            }
        }
    }
}

fn internal_error() -> Status {
    Status::internal("internal error; see the gateway log for details")
}
