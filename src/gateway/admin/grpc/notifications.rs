//! The `Notifications` service: lists and tests the receivers of alerts.

use tonic::{Code, Request, Response, Status};
use warren_alerting::{State, TestError};
use warren_api::{
    time,
    v1::{
        ListReceiversRequest, ListReceiversResponse, Receiver, ReceiverType, TestReceiverRequest,
        TestReceiverResponse, notifications_server::Notifications,
    },
};
use warren_store::Scope;

use super::Services;
use crate::{api::Api, error::Problem};

#[tonic::async_trait]
impl Notifications for Services {
    async fn list(
        &self,
        request: Request<ListReceiversRequest>,
    ) -> Result<Response<ListReceiversResponse>, Status> {
        let api = self.api(&request)?;
        let listed = api.context.receivers.list(api.records.within(&Scope::All)?).await;
        let receivers = listed.map_err(Problem::from)?.into_iter().map(shown).collect();
        Ok(Response::new(ListReceiversResponse { receivers }))
    }

    async fn test(
        &self,
        request: Request<TestReceiverRequest>,
    ) -> Result<Response<TestReceiverResponse>, Status> {
        let work = |api: Api, _, asked: TestReceiverRequest| async move {
            let refused = api.context.receivers.test(&asked.receiver).await.map_err(|error| {
                let (code, reason) = match error {
                    TestError::Unknown { .. } => (Code::NotFound, "unknown_receiver"),
                    TestError::NotTaken { .. } => (Code::FailedPrecondition, "delivery_failed"),
                };
                Problem::new(code, reason, error.to_string())
            })?;
            Ok(TestReceiverResponse { warning: refused.unwrap_or_default() })
        };
        self.change(request, "notifications.test", work, |asked| asked.receiver.clone()).await
    }
}

fn shown(state: State) -> Receiver {
    Receiver {
        name: state.name.to_string(),
        r#type: if state.way == "webhook" { ReceiverType::Webhook } else { ReceiverType::Email }.into(),
        destination: state.place,
        last_send_time: state.last_ok_ms.and_then(time::from_millis),
        last_error: state.last_error,
        pending_groups: u32::try_from(state.waiting).unwrap_or(u32::MAX),
    }
}
