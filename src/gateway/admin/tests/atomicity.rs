//! Tests that a change, its audit entry and its idempotency key commit together or not at all.

use sqlx::{AssertSqlSafe, Executor};
use warren_api::v1::CreateCustomerRequest;
use warren_control::runtime::load_rollout;
use warren_identity::PrivateKey;
use warren_store::import_export::export_store;

use super::{
    gateway::TestGateway,
    request_cost::LAST_METHODS,
    scopes::{Tenant, build_request},
};
use crate::method_table::METHODS;

/// The methods for which the test's tenant has nothing to change.
const WITHOUT_EFFECT: [&str; 5] = [
    "Groups/Recover",
    "Agents/ClearClone",
    "Callers/Update",
    "Webhooks/RetryDelivery",
    "Customers/Delete",
];

/// Runs `request` while the statements that `event` describes fail.
pub(super) async fn while_failing<T>(
    gateway: &TestGateway,
    event: &str,
    request: impl Future<Output = T>,
) -> T {
    let execute = async |text: &str| {
        let text = AssertSqlSafe(format!("{text}; COMMIT"));
        gateway.lock_store().await.execute(text).await.unwrap();
    };
    let create = format!("CREATE TRIGGER fail BEFORE {event} BEGIN SELECT RAISE(ABORT, 'x'); END");
    execute(&create).await;
    let output = Box::pin(request).await;
    execute("DROP TRIGGER fail").await;
    output
}

/// Returns the store's content, without what the gateway writes in the background.
async fn dump(gateway: &TestGateway) -> Vec<String> {
    let store = &gateway.context.store;
    let text = export_store(store).await.unwrap().to_text(0);
    let mut rows: Vec<_> = text.lines().map(str::to_owned).collect();
    rows.pop();
    for table in ["audit", "agents", "group_states", "settings"] {
        rows.retain(|row| !row.contains(&format!(r#""table":"{table}""#)));
    }
    for agent in store.agents().list().await.unwrap() {
        let state = (agent.is_revoked(), agent.approval, agent.metadata);
        rows.push(format!("{state:?}"));
    }
    rows.push(format!("{:?}", load_rollout(store).await.unwrap()));
    rows
}

#[tokio::test]
async fn no_method_changes_the_store_without_its_audit_entry() {
    let gateway = TestGateway::new().await;
    let customer = CreateCustomerRequest {
        name: "acme".into(),
        ..Default::default()
    };
    gateway.admin().customers().create(customer).await.unwrap();
    let tenant = Tenant::new(&gateway, "acme", "plant").await;

    let token = gateway.create_registration_token("plant", 1).await;
    let key = PrivateKey::generate().unwrap();
    let before = dump(&gateway).await;
    let enroll = gateway.enroll_with_token(&token, "second", &key);
    let enrolled = while_failing(&gateway, "INSERT ON audit", enroll).await;
    assert_eq!(dump(&gateway).await, before, "{enrolled:?}");

    let mut specs = METHODS.to_vec();
    specs.retain(|spec| spec.is_mutating);
    specs.sort_by_key(|spec| LAST_METHODS.iter().position(|name| *name == spec.method));
    let mut without_effect = Vec::new();
    for spec in specs {
        let message = build_request(spec.method, &tenant.names);
        let call = || gateway.call_grpc(gateway.admin_token(), spec.method, message.clone());
        let before = dump(&gateway).await;
        let event = if spec.method.starts_with("Leases/") {
            "INSERT ON lease_audit"
        } else {
            "INSERT ON audit"
        };
        while_failing(&gateway, event, call()).await;
        assert_eq!(dump(&gateway).await, before, "{}", spec.method);
        call().await;
        if dump(&gateway).await == before && !spec.acts_outside_store() {
            without_effect.push(spec.method);
        }
    }
    assert_eq!(without_effect, WITHOUT_EFFECT);
}
