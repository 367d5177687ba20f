//! The services of `proto/admin.proto`, one module each.

use std::sync::Arc;

use tonic::{Request, Response, Status, service::Routes};
use tracing::error;
use warren_api::v1;
use warren_store::audit::{UNSURE, called_from, caller};

use crate::{api::Api, auth::Actor, error::Problem, framing::REQUEST_BYTES_MAX, state::Door};

mod agents;
mod audit;
pub(crate) mod callers;
mod config;
mod customers;
mod groups;
pub(crate) mod health_reflection;
mod notifications;
pub(crate) mod resources;
mod secrets;
mod sessions;
mod tokens;
mod users;

/// Adds every admin service to `routes`.
pub(crate) fn mount(routes: Routes, door: &Door) -> Routes {
    let services = Arc::new(Services { door: door.clone() });
    macro_rules! mount {
        ($routes:ident, $($module:ident::$server:ident),+ $(,)?) => {
            $routes$(.add_service(
                v1::$module::$server::from_arc(services.clone()).max_decoding_message_size(REQUEST_BYTES_MAX),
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
        users_server::UsersServer,
        callers_server::CallersServer,
        secrets_server::SecretsServer,
        notifications_server::NotificationsServer,
        audit_server::AuditServer,
    )
}

/// Implements every admin service. Handlers reach data only through the calling user's [`Api`].
#[derive(Debug)]
struct Services {
    door: Door,
}

impl Services {
    /// Returns the API as seen by the user that the auth middleware identified.
    fn api<T>(&self, request: &Request<T>) -> Result<Api, Status> {
        Ok(Api::new(&self.door.context, &Actor::of(request)?))
    }

    /// Runs a mutating request and writes its audit entry. The change runs in its own task, so a client that
    /// disconnects cannot leave it half done.
    async fn change<T, M, F>(
        &self,
        request: Request<M>,
        action: &'static str,
        work: impl FnOnce(Api, Actor, M) -> F,
        subject: impl FnOnce(&M) -> String,
    ) -> Result<Response<T>, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Problem>> + Send + 'static,
    {
        let (api, actor) = (self.api(&request)?, Actor::of(&request)?);
        let asked = request.into_inner();
        let (door, notes, subject) = (self.door.clone(), api.notes.clone(), subject(&asked));
        let work = work(api, actor.clone(), asked);
        let task = async move {
            let done = work.await;
            if done.as_ref().is_err_and(|problem| problem.unsure) {
                notes.change(UNSURE.to_owned());
            }
            let outcome = done.as_ref().map(drop).map_err(|problem| problem.message.as_str());
            door.write_down(&actor.0, notes.take(), action, &subject, outcome).await;
            done
        };
        let task = match caller() {
            Some(from) => tokio::spawn(called_from(from, task)),
            None => tokio::spawn(task),
        };
        match task.await {
            Ok(done) => Ok(Response::new(done?)),
            Err(error) => {
                error!(%error, action, "request handler panicked");
                Err(Status::internal("internal error; see the gateway log for details"))
            }
        }
    }
}
