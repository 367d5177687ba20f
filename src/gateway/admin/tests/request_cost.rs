//! Tests that the store's work for a request does not grow with the number of other tenants.

use std::{collections::BTreeMap, ops::Range};

use prost::Message;
use prost_reflect::{DynamicMessage, Value};
use sqlx::{AssertSqlSafe, Executor};
use warren_api::v1::CreateCustomerRequest;
use warren_core::id::{AgentId, CallerId, CustomerId, GroupId, TokenId, UserId, WebhookId};
use warren_identity::PrivateKey;
use warren_store::StoreWork;

use super::{
    gateway::TestGateway,
    scopes::{Tenant, build_request},
};
use crate::rest::operations;

const PAGE_SIZE: u32 = 20;
/// The statements of background tasks are counted too. They can only add to a request's count, so a
/// request passes if any one of this many walks is within the limit.
const MAX_WALKS: usize = 5;
/// The methods that remove what others need, in an order in which they succeed.
pub(super) const LAST_METHODS: [&str; 10] = [
    "Locks/Delete",
    "Callers/Delete",
    "Leases/Release",
    "Webhooks/Delete",
    "Secrets/Delete",
    "Resources/Delete",
    "Users/Delete",
    "Agents/Revoke",
    "Groups/Delete",
    "Customers/Delete",
];

/// The work of each request, by a description of it.
type Costs = BTreeMap<String, StoreWork>;

#[tokio::test]
async fn no_method_does_more_work_with_ten_times_the_tenants() {
    let gateway = TestGateway::new().await;
    add_tenants(&gateway, 0..100).await;
    let mut limits = Box::pin(walk_all_methods(&gateway, "first")).await;
    add_tenants(&gateway, 100..1_000).await;
    let mut costs = Costs::new();
    for walk in 0..MAX_WALKS {
        costs = Box::pin(walk_all_methods(&gateway, &format!("walk-{walk}"))).await;
        limits.retain(|request, small| {
            let large = costs[request];
            large.statements > 2 * small.statements || large.rows > 2 * small.rows
        });
        if limits.is_empty() {
            return;
        }
    }
    costs.retain(|request, _| limits.contains_key(request));
    panic!("with 100 tenants: {limits:#?}\nwith 1,000 tenants: {costs:#?}");
}

/// Creates a customer, and calls every method on its records as a global admin. Methods with pages
/// are also called without any filter.
async fn walk_all_methods(gateway: &TestGateway, customer: &str) -> Costs {
    let request = CreateCustomerRequest {
        name: customer.into(),
        ..Default::default()
    };
    gateway.admin().customers().create(request).await.unwrap();
    let tenant = Tenant::new(gateway, customer, customer).await;
    let mut costs = Costs::new();
    let call = async |method: &str, message: Vec<u8>| {
        measure(
            gateway,
            gateway.call_grpc(gateway.admin_token(), method, message),
        )
        .await
    };

    let token = gateway.create_registration_token(customer, 1).await;
    let key = PrivateKey::generate().unwrap();
    let enroll = async {
        gateway
            .enroll_with_token(&token, "second", &key)
            .await
            .unwrap()
    };
    costs.insert("Enrollment/Enroll".into(), measure(gateway, enroll).await);
    let renew = async { gateway.renew(&tenant.site).await.unwrap() };
    costs.insert("Enrollment/Renew".into(), measure(gateway, renew).await);

    // Every tenant has a group, an agent, a user and a caller with these names.
    for (method, name) in [
        ("Groups/Get", "site"),
        ("Agents/Get", "agent"),
        ("Users/Get", "ann"),
        ("Callers/Get", "etl"),
    ] {
        // This encodes the name as field 1.
        let message = name.to_owned().encode_to_vec();
        costs.insert(
            format!("{method} with a common name"),
            call(method, message).await,
        );
    }

    // The operations come from the service descriptors, and `build_request` panics for a new one.
    let mut all = operations::list_all();
    all.sort_by_key(|operation| LAST_METHODS.iter().position(|name| *name == operation.name));
    for operation in all {
        let method = &operation.name;
        let mut message = build_request(method, &tenant.names);
        let mut page = DynamicMessage::new(operation.input.clone());
        if page
            .try_set_field_by_name("page_size", Value::U32(PAGE_SIZE))
            .is_ok()
        {
            costs.insert(
                format!("{method} without filters"),
                call(method, page.encode_to_vec()).await,
            );
            message.extend(page.encode_to_vec());
        }
        costs.insert(method.clone(), call(method, message).await);
    }
    costs
}

async fn measure(gateway: &TestGateway, request: impl Future) -> StoreWork {
    let before = gateway.context.store.work();
    Box::pin(request).await;
    let after = gateway.context.store.work();
    StoreWork {
        statements: after.statements - before.statements,
        rows: after.rows - before.rows,
    }
}

/// Adds customers that each have one record of every kind. The API would take too long for that.
async fn add_tenants(gateway: &TestGateway, numbers: Range<u64>) {
    let mut script = String::new();
    for number in numbers {
        let id = 1_000 + number;
        let name = format!("tenant-{number}");
        let customer = CustomerId::from_random(id);
        let group = GroupId::from_random(id);
        let token = TokenId::from_random(id);
        let agent = AgentId::from_random(id);
        let user = UserId::from_random(id);
        let caller = CallerId::from_random(id);
        let webhook = WebhookId::from_random(id);
        script += &format!(
            "INSERT INTO customers (id, name, created_s) VALUES ('{customer}', '{name}', 1);
             INSERT INTO groups (id, sort_key, name, customer, created_s)
                 VALUES ('{group}', '{name},site,', 'site', '{customer}', 1);
             INSERT INTO tokens (id, group_id, customer, created_s, expires_s, generation)
                 VALUES ('{token}', '{group}', '{customer}', 1, 2, 1);
             INSERT INTO agents (id, group_id, name, token, key_hash, version, enrolled_s)
                 VALUES ('{agent}', '{group}', 'agent', '{token}', randomblob(32), '1.0', 1);
             INSERT INTO resource_metadata (group_id, resource, display_name) VALUES ('{group}', 'db', 'Orders');
             INSERT INTO users (id, sort_key, name, role, customer, created_s, token_hash, token_created_s)
                 VALUES ('{user}', '{name},,ann', 'ann', 'viewer', '{customer}', 1, randomblob(32), 1);
             INSERT INTO callers (id, sort_key, name, customer, allowed_resources, created_s, token_hash)
                 VALUES ('{caller}', '{name},,etl', 'etl', '{customer}', '{group}/*', 1, randomblob(32));
             INSERT INTO webhooks (id, sort_key, customer, url, event_types, description, paused, created_s, secret,
                 previous_secret, previous_expires_s)
                 VALUES ('{webhook}', '{name},,{webhook}', '{customer}', '', '', '', 0, 1, '', '', 0);"
        );
    }
    let mut connection = gateway.lock_store().await;
    connection
        .execute(AssertSqlSafe(script + "COMMIT"))
        .await
        .unwrap();
    gateway.sync_registry().await;
}
