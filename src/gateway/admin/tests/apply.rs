//! Tests of declarative setup when a group cannot commit, and of documents that only look valid.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::Status;
use warren_api::v1::{
    ApplyRequest, ApplyResponse, CreateCallerRequest, CreateUserRequest, DeleteCallerRequest,
    ExternalValue, UserRole,
};
use warren_core::config::SourceAcl;

use super::gateway::{TestClient, TestGateway};

async fn apply(client: &TestClient, document: &str) -> Result<ApplyResponse, Status> {
    let request = ApplyRequest {
        document: document.into(),
        ..Default::default()
    };
    Ok(client.config().apply(request).await?.into_inner())
}

#[tokio::test]
async fn caller_can_be_granted_what_a_document_can_grant() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    apply(
        &admin,
        "{customers: [acme, globex], groups: {globex/site: {}}}",
    )
    .await
    .unwrap();
    let site = gateway.start_customer_site("acme", "site", "first").await;
    site.stop().await;
    apply(
        &admin,
        "groups: {acme/site: {resources: {db: {target: 'db:1'}}}}",
    )
    .await
    .unwrap();
    let caller = |grant: &str| CreateCallerRequest {
        name: "etl".into(),
        customer: "acme".into(),
        allow: vec![grant.into()],
        ..Default::default()
    };
    assert_eq!(
        admin
            .callers()
            .create(caller("site/typo"))
            .await
            .unwrap_err()
            .code(),
        tonic::Code::NotFound
    );
    let created = admin
        .callers()
        .create(caller("site/db"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(created.caller.unwrap().allow, ["acme/site/db"]);
}

#[tokio::test]
async fn prune_keeps_leases() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let document = "groups: {site: {}}";
    apply(&admin, document).await.unwrap();
    let lease = super::scopes::lease_request("run", "site", "db");
    admin.leases().create(lease).await.unwrap();
    let request = ApplyRequest {
        document: document.into(),
        prune: true,
        ..Default::default()
    };
    let applied = admin.config().apply(request).await.unwrap().into_inner();
    assert_eq!(applied.changes, []);
}

/// Returns the paths of the errors that a dry run reports.
async fn list_errors(client: &TestClient, request: ApplyRequest) -> Vec<String> {
    let response = client
        .config()
        .apply(ApplyRequest {
            dry_run: true,
            ..request
        })
        .await
        .unwrap();
    response
        .into_inner()
        .errors
        .into_iter()
        .map(|error| error.path)
        .collect()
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
    let setup = "{customers: [acme, globex], groups: {acme/site: {}, globex/site: {}}, \
                 callers: {globex/etl: {allow: ['site/*'], token: {env: TOKEN}}}}";
    admin.config().apply(request(setup)).await.unwrap();
    let user = CreateUserRequest {
        name: "ann".into(),
        role: UserRole::Admin.into(),
        customer: "acme".into(),
        ..Default::default()
    };
    let tenant = gateway.client(&admin.users().create(user).await.unwrap().into_inner().token);
    for (document, expected) in [
        (
            "callers: {etl: {allow: ['site/*'], token: {env: TOKEN}}}",
            &["callers.etl.token"][..],
        ),
        (
            "callers: {acme/etl: {allow: ['site/*']}, etl: {allow: ['site/*']}}",
            &["callers.etl"],
        ),
        (
            "callers: {etl: {allow: ['site/*', []]}, sync: {allow: ['site/*', site/none]}}",
            &["callers.etl.allow[1]", "callers.sync.allow[1]"],
        ),
    ] {
        assert_eq!(
            list_errors(&tenant, request(document)).await,
            expected,
            "{document}"
        );
    }
}

#[tokio::test]
async fn declared_token_survives_a_rename_but_not_a_deletion() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let token = ExternalValue {
        source: "env:T".into(),
        value: format!("wrn_{}", "a".repeat(32)),
        ..Default::default()
    };
    let request = |name: &str| ApplyRequest {
        document: format!(
            "{{groups: {{site: {{}}}}, callers: {{{name}: {{allow: ['site/*'], token: {{env: T}}}}}}}}"
        ),
        values: vec![token.clone()],
        owner: "setup".into(),
        ..Default::default()
    };
    for name in ["old", "new", "old"] {
        admin.config().apply(request(name)).await.unwrap();
    }
    admin
        .callers()
        .delete(DeleteCallerRequest {
            caller: "old".into(),
        })
        .await
        .unwrap();
    assert_eq!(
        list_errors(&admin, request("new")).await,
        ["callers.new.token"]
    );
}

#[tokio::test]
async fn port_and_access_rule_change_together_while_the_change_is_pending() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let site = gateway.start_site("site").await;
    let document = |settings: &str| {
        format!("groups: {{site: {{resources: {{db: {{target: 'db:1', {settings}}}}}}}}}\n")
    };
    apply(&admin, &document("listen: '127.0.0.1:0', callers: open"))
        .await
        .unwrap();
    let address = || {
        gateway
            .context
            .ingress
            .address(site.group, &"db".parse().unwrap())
            .unwrap()
    };
    let wait_for_quorum = async |expected: bool| {
        let group = || gateway.context.registry.group(site.group).unwrap();
        let seen = async {
            while group()
                .view
                .as_ref()
                .is_none_or(|view| view.quorum != expected)
            {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(30), seen).await.unwrap();
    };
    site.lose_quorum();
    wait_for_quorum(false).await;

    let public = document("listen: '0.0.0.0:0', allowed_networks: [192.0.2.0/24]");
    for changes in [1, 0] {
        let response = apply(&admin, &public).await.unwrap();
        assert_eq!(
            (response.changes.len(), response.pending_groups),
            (changes, vec!["site".to_owned()])
        );
    }
    let table = gateway.context.registry.routing_table(site.group);
    assert!(address().ip().is_unspecified());
    assert!(
        table
            .resources
            .values()
            .all(|db| matches!(db.resource.callers, SourceAcl::Networks(_)))
    );

    site.regain_quorum();
    wait_for_quorum(true).await;
    let committed = async {
        while !apply(&admin, &public)
            .await
            .unwrap()
            .pending_groups
            .is_empty()
        {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(30), committed).await.unwrap();
}

#[tokio::test]
async fn failed_run_leaves_no_caller_whose_token_nobody_knows() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let mut store = gateway.lock_store().await;
    let reject = "CREATE TRIGGER reject BEFORE INSERT ON callers WHEN new.name = 'second' \
                  BEGIN SELECT RAISE(FAIL, 'injected'); END; COMMIT";
    sqlx::raw_sql(reject).execute(&mut store).await.unwrap();
    let document =
        "{groups: {site: {}}, callers: {first: {allow: ['site/*']}, second: {allow: ['site/*']}}}";
    apply(&admin, document).await.unwrap_err();
    sqlx::raw_sql("DROP TRIGGER reject")
        .execute(&mut store)
        .await
        .unwrap();
    let changes = apply(&admin, document).await.unwrap().changes;
    assert_eq!(
        changes
            .iter()
            .filter(|change| change.token.starts_with("wrn_"))
            .count(),
        2,
        "{changes:?}"
    );
}

#[tokio::test]
async fn oversized_documents_get_a_short_error() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let request = |document| ApplyRequest {
        document,
        ..Default::default()
    };
    let groups: String = (0..20_001).map(|number| format!(" g{number}:\n")).collect();
    assert_eq!(
        list_errors(&admin, request(format!("groups:\n{groups}"))).await,
        ["groups"]
    );

    // Every caller gets its own copy of the value.
    let callers: String = (0..40)
        .map(|number| format!(" c{number}: {{token: {{env: T}}}}\n"))
        .collect();
    let value = ExternalValue {
        source: "env:T".into(),
        value: "a".repeat(1 << 20),
        ..Default::default()
    };
    let copies = ApplyRequest {
        values: vec![value],
        dry_run: true,
        ..request(format!("callers:\n{callers}"))
    };
    let errors = admin
        .config()
        .apply(copies)
        .await
        .unwrap()
        .into_inner()
        .errors;
    assert_eq!(
        errors
            .iter()
            .filter(|error| error.message.contains("exceed 32 MiB"))
            .count(),
        8
    );

    // The path of each unknown key repeats the resource's name.
    apply(&admin, "groups: {site: {}}").await.unwrap();
    let keys: String = (0..100).map(|number| format!("k{number}: 1, ")).collect();
    let document = format!("resources:\n ? {}\n : {{{keys}}}", "a".repeat(10_000));
    let validate = warren_api::v1::ValidateConfigRequest {
        group: "site".into(),
        document,
    };
    let errors = admin
        .config()
        .validate(validate)
        .await
        .unwrap()
        .into_inner()
        .errors;
    assert!(
        errors.len() == 1 && errors[0].message.contains("longer than 256 bytes"),
        "{} errors",
        errors.len()
    );
}
