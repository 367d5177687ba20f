//! Tests of declarative setup when a group cannot commit, and of documents that only look valid.

use tonic::Status;
use warren_api::v1::{
    ApplyRequest, ApplyResponse, CreateCallerRequest, CreateUserRequest, ExternalValue, UserRole,
};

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

/// Returns the paths of the errors that a dry run reports.
async fn list_errors(client: &TestClient, request: ApplyRequest) -> Vec<String> {
    let response = client.config().apply(ApplyRequest { dry_run: true, ..request }).await.unwrap();
    response.into_inner().errors.into_iter().map(|error| error.path).collect()
}

#[tokio::test]
async fn dry_run_reports_what_would_fail_halfway() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let token = format!("wrn_{}", "a".repeat(32));
    let request = |document: &str| ApplyRequest {
        document: document.into(),
        values: vec![ExternalValue {
            source: "env:TOKEN".into(),
            value: token.clone(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let setup = "{customers: [acme, rival], groups: {acme/site: {}, rival/site: {}}, \
                 callers: {rival/etl: {allow: ['site/*'], token: {env: TOKEN}}}}";
    admin.config().apply(request(setup)).await.unwrap();
    let user = CreateUserRequest {
        name: "ann".into(),
        role: UserRole::Admin.into(),
        customer: "acme".into(),
        ..Default::default()
    };
    let tenant = gateway.client(&admin.users().create(user).await.unwrap().into_inner().token);
    for (document, expected) in [
        ("callers: {etl: {allow: ['site/*'], token: {env: TOKEN}}}", &["callers.etl.token"][..]),
        ("callers: {acme/etl: {allow: ['site/*']}, etl: {allow: ['site/*']}}", &["callers.etl"]),
        ("callers: {etl: {allow: [[], site/none]}}", &["callers.etl.allow[0]", "callers.etl.allow[1]"]),
    ] {
        assert_eq!(list_errors(&tenant, request(document)).await, expected, "{document}");
    }
}
