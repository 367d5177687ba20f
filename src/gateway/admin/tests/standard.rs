//! Tests of gRPC health checking and reflection.

use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use super::world::World;

#[tokio::test]
async fn load_balancers_hear_that_a_gateway_stops() {
    let world = World::new().await;
    let watched = HealthClient::new(world.client("").calls()).watch(HealthCheckRequest::default()).await;
    let mut told = watched.unwrap().into_inner();
    assert_eq!(told.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    world.context.drain.cancel();
    assert_eq!(told.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
}

#[tokio::test]
async fn tools_learn_the_calls_from_the_gateway_itself() {
    let world = World::new().await;
    let ask = async |asked| {
        let asked = ServerReflectionRequest { host: String::new(), message_request: Some(asked) };
        let answers = ServerReflectionClient::new(world.client("").calls())
            .server_reflection_info(tokio_stream::once(asked))
            .await;
        answers.unwrap().into_inner().message().await.unwrap().unwrap().message_response.unwrap()
    };
    let MessageResponse::ListServicesResponse(services) =
        ask(MessageRequest::ListServices(String::new())).await
    else {
        panic!("it lists its services");
    };
    assert!(services.service.iter().any(|service| service.name == "warren.v1.Resources"));
    let file = ask(MessageRequest::FileContainingSymbol("warren.v1.Resources.Update".to_owned())).await;
    assert!(matches!(file, MessageResponse::FileDescriptorResponse(_)), "{file:?}");
}
