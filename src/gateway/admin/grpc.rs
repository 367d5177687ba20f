//! The services of `proto/admin.proto`, one module each.

use std::sync::Arc;

use futures_util::{TryFutureExt, future::BoxFuture};
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, service::Routes};
use tracing::error;
use warren_api::{WARNING_HEADER, v1};
use warren_problem::{Problem, RpcResult};

use crate::{
    api::ScopedApi, api_state::ApiState, dry_run, framing::MAX_REQUEST_BYTES,
    method_table::MethodSpec,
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
        ScopedApi::for_request(&self.state.context, request)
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
        let spec: MethodSpec = *request.extensions().get().ok_or_else(internal_error)?;
        let subject = subject(request.get_ref());
        let api = self
            .scoped_api(&request)?
            .for_action(&spec.audit_action(), &subject);
        let warning = api.warning.clone();

        let (sender, response) = oneshot::channel();
        let change = apply(api.clone(), request.into_inner())
            .map_ok(move |response| drop(sender.send(response)));
        self.spawn_and_audit(Box::pin(change), api, spec, subject)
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
        api: ScopedApi,
        spec: MethodSpec,
        subject: String,
    ) -> Result<(), Status> {
        let state = self.state.clone();
        let account = api.account.clone();
        let task = async move {
            // There is nothing to audit. A request that would change nothing reaches no commit.
            if api.is_dry_run {
                return change.await.and(Err(dry_run::passed()));
            }

            let action = spec.audit_action();
            let result = Box::pin(state.run_audited(&api, &action, &subject, change)).await;
            if api.keyed.is_some_and(|keyed| keyed.claim.may_be_claimed()) {
                return result.map_err(Problem::after_possible_change);
            }
            result
        };

        let task = self.state.context.threads.spawn(account, task);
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
