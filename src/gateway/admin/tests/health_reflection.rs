//! Tests of gRPC health checking and reflection.

use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use super::gateway::TestGateway;

#[tokio::test]
async fn health_check_reports_not_serving_during_drain() {
    let gateway = TestGateway::new().await;
    let watched = HealthClient::new(gateway.client("").into_channel())
        .watch(HealthCheckRequest::default())
        .await;
    let mut statuses = watched.unwrap().into_inner();
    assert_eq!(
        statuses.message().await.unwrap().unwrap().status(),
        ServingStatus::Serving
    );
    gateway.context.drain.cancel();
    assert_eq!(
        statuses.message().await.unwrap().unwrap().status(),
        ServingStatus::NotServing
    );
}

#[tokio::test]
async fn reflection_lists_services_and_descriptors() {
    let gateway = TestGateway::new().await;
    let reflect = async |request| {
        let request = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(request),
        };
        let responses = ServerReflectionClient::new(gateway.client("").into_channel())
            .server_reflection_info(tokio_stream::once(request))
            .await;
        responses
            .unwrap()
            .into_inner()
            .message()
            .await
            .unwrap()
            .unwrap()
            .message_response
            .unwrap()
    };
    let MessageResponse::ListServicesResponse(services) =
        reflect(MessageRequest::ListServices(String::new())).await
    else {
        panic!("it lists its services");
    };
    assert!(
        services
            .service
            .iter()
            .any(|service| service.name == "warren.v1.Resources")
    );
    let file = reflect(MessageRequest::FileContainingSymbol(
        "warren.v1.Resources.Update".to_owned(),
    ))
    .await;
    assert!(
        matches!(file, MessageResponse::FileDescriptorResponse(_)),
        "{file:?}"
    );
}
