//! The `Notifications` service: lists and tests the receivers of alerts.

use tonic::{Code, Request, Response};
use warren_alerting::TestNotificationError;
use warren_api::v1::{
    ListReceiversRequest, ListReceiversResponse, TestReceiverRequest, TestReceiverResponse,
    notifications_server::Notifications,
};
use warren_problem::{Problem, RpcResult};
use warren_store::Scope;

use super::AdminServices;
use crate::api::ScopedApi;

impl Notifications for AdminServices {
    async fn list(
        &self,
        request: Request<ListReceiversRequest>,
    ) -> RpcResult<ListReceiversResponse> {
        let api = self.scoped_api(&request)?;
        let listed = api
            .context
            .receivers
            .list_status(api.store.checked_for_scope(&Scope::All)?)
            .await;
        let receivers = listed.map_err(Problem::from)?;
        Ok(Response::new(ListReceiversResponse { receivers }))
    }

    async fn test(&self, request: Request<TestReceiverRequest>) -> RpcResult<TestReceiverResponse> {
        self.run_change(request, test_receiver, |params| params.receiver.clone())
            .await
    }
}

async fn test_receiver(
    api: ScopedApi,
    params: TestReceiverRequest,
) -> Result<TestReceiverResponse, Problem> {
    let warning = api
        .context
        .receivers
        .send_test(&params.receiver)
        .await
        .map_err(|error| {
            let (code, reason) = match error {
                TestNotificationError::UnknownReceiver { .. } => {
                    (Code::NotFound, "unknown_receiver")
                }
                TestNotificationError::DeliveryFailed { .. } => {
                    (Code::FailedPrecondition, "delivery_failed")
                }
            };
            Problem::new(code, reason, error.to_string())
        })?;
    Ok(TestReceiverResponse {
        warning: warning.unwrap_or_default(),
    })
}
