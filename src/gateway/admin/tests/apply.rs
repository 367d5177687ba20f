//! Tests of declarative setup when a group cannot commit, and of documents that only look valid.

use tonic::Status;
use warren_api::v1::{ApplyRequest, ApplyResponse, CreateCallerRequest};

use super::gateway::{TestClient, TestGateway};

async fn apply(client: &TestClient, document: &str) -> Result<ApplyResponse, Status> {
    let request = ApplyRequest { document: document.into(), ..Default::default() };
    Ok(client.config().apply(request).await?.into_inner())
}

#[tokio::test]
async fn caller_can_be_granted_what_a_document_can_grant() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    apply(&admin, "{customers: [acme, rival], groups: {rival/site: {}}}").await.unwrap();
    let site = gateway.start_customer_site("acme", "site", "first").await;
    site.stop().await;
    apply(&admin, "groups: {acme/site: {resources: {db: {target: 'db:1'}}}}").await.unwrap();
    let caller = |grant: &str| CreateCallerRequest {
        name: "etl".into(),
        customer: "acme".into(),
        allow: vec![grant.into()],
        ..Default::default()
    };
    assert_eq!(admin.callers().create(caller("site/typo")).await.unwrap_err().code(), tonic::Code::NotFound);
    let created = admin.callers().create(caller("site/db")).await.unwrap().into_inner();
    assert_eq!(created.caller.unwrap().allow, ["acme/site/db"]);
}
