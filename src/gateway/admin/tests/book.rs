//! Tests of the audit log's content and visibility.

use warren_api::v1::{
    AuditEntry, CreateCustomerRequest, CreateGroupRequest, CreateTokenRequest, CreateUserRequest,
    DeleteResourceRequest, ListAuditRequest, SetAgentWeightRequest, SetConfigRequest, UpdateResourceRequest,
};

use super::{
    add_group, create, newest,
    world::{Client, World},
};

async fn entries(by: &Client, asked: ListAuditRequest) -> Vec<AuditEntry> {
    by.audit().list(asked).await.unwrap().into_inner().entries
}

#[tokio::test]
async fn an_entry_tells_from_where_by_whom_and_what_was_before() {
    let world = World::new().await;
    let admin = world.admin();
    let site = world.site("site").await;
    let made = admin.resources().create(create("127.0.0.1:0")).await.unwrap().into_inner();
    let update = UpdateResourceRequest {
        group: "site".into(),
        name: "db".into(),
        target: Some("db2.corp:5432".into()),
        ..Default::default()
    };
    admin.resources().update(update).await.unwrap();
    let weight = SetAgentWeightRequest { agent: "first".into(), weight: 7 };
    admin.agents().set_weight(weight).await.unwrap();
    let gone = DeleteResourceRequest { group: "site".into(), name: "db".into(), expected_revision: None };
    admin.resources().delete(gone).await.unwrap();
    let asked = CreateTokenRequest { group: "site".into(), max_uses: 1, ..Default::default() };
    let token = admin.tokens().create(asked).await.unwrap().into_inner().info.unwrap().id;

    let told = entries(&admin, newest(5)).await;
    assert!(
        told.iter()
            .all(|entry| entry.actor_address == "192.0.2.1:4711" && entry.actor_id.starts_with("usr-"))
    );
    assert!(
        told[0].changes[0].starts_with(&format!("+ token {token}, max uses 1, expires 20")),
        "{:?}",
        told[0]
    );
    let changes: Vec<_> = told[1..].iter().map(|entry| (&*entry.action, entry.changes.join("; "))).collect();
    let db = "resource db {type: tcp, target: db";
    let listen = &made.listen;
    let expected = [
        ("resources.delete", format!("+ revision 3; - {db}2.corp:5432, policy: p2c}}; - listen {listen}")),
        ("agents.set-weight", "- weight 100; + weight 7".to_owned()),
        (
            "resources.update",
            format!("+ revision 2; - {db}.corp:5432, policy: p2c}}; + {db}2.corp:5432, policy: p2c}}"),
        ),
        ("resources.create", format!("+ revision 1; + {db}.corp:5432, policy: p2c}}; + listen {listen}")),
    ];
    assert_eq!(changes, expected);

    let enrolled = ListAuditRequest { action: "agents.enroll".into(), ..newest(1) };
    let enrolled = entries(&admin, enrolled).await.remove(0);
    assert!(
        enrolled.actor_id.starts_with("tok-") && enrolled.actor == format!("token {}", enrolled.actor_id)
    );
    assert_eq!(enrolled.actor_address, "192.0.2.1:4711");
    assert_eq!(enrolled.subject, format!("{} first", site.agent));
    let of_group = ListAuditRequest { group: site.group.to_string(), ..newest(100) };
    assert!(entries(&admin, of_group).await.contains(&enrolled), "the entry belongs to the group");
}

#[tokio::test]
async fn an_entry_tells_which_rules_have_changed_with_the_resources() {
    let world = World::new().await;
    let admin = world.admin();
    let _site = world.site("site").await;
    for (document, expected) in [
        (
            "{resources: {db: {target: 'db:1'}}, destinations: {deny: [10.0.0.0/8]}}",
            "+ revision 1; + resource db {type: tcp, target: db:1, policy: p2c}; + deny 10.0.0.0/8",
        ),
        ("{resources: {db: {target: 'db:1'}}}", "+ revision 2; - deny 10.0.0.0/8"),
    ] {
        let set = SetConfigRequest { group: "site".into(), document: document.into(), ..Default::default() };
        admin.config().set(set).await.unwrap();
        assert_eq!(entries(&admin, newest(1)).await[0].changes.join("; "), expected);
    }
}

#[tokio::test]
async fn nobody_pushes_others_out_of_the_audit_by_failing() {
    let world = World::new().await;
    let admin = world.admin();
    add_group(&admin, "site", "").await;
    let again = || CreateGroupRequest { name: "site".into(), ..Default::default() };
    let started = std::time::Instant::now();
    for _ in 0..40 {
        admin.groups().create(again()).await.unwrap_err();
    }
    let failed = entries(&admin, ListAuditRequest { failed: true, ..newest(100) }).await.len();
    // A burst of 10, and then one entry every 200 ms.
    let allowed = 11 + started.elapsed().as_millis() as usize / 200;
    assert!((10..=allowed).contains(&failed), "{failed} entries");
    add_group(&admin, "other", "").await;
    assert_eq!(entries(&admin, newest(1)).await[0].subject, "other", "a successful change is always audited");
}

#[tokio::test]
async fn failures_of_one_user_do_not_hide_those_of_another_at_the_same_address() {
    let world = World::new().await;
    let admin = world.admin();
    let role = warren_api::v1::UserRole::Viewer.into();
    let viewer = CreateUserRequest { name: "vera".into(), role, ..Default::default() };
    let viewer = world.client(&admin.users().create(viewer).await.unwrap().into_inner().token);
    for (client, failures) in [(&viewer, 40), (&admin, 10)] {
        for _ in 0..failures {
            client.groups().create(CreateGroupRequest::default()).await.unwrap_err();
        }
    }
    let filter = ListAuditRequest { actor: "admin".into(), failed: true, ..newest(100) };
    assert_eq!(entries(&admin, filter).await.len(), 10);
}

#[tokio::test]
async fn a_customer_reads_what_was_done_to_it_and_not_from_where_others_did_it() {
    let world = World::new().await;
    let admin = world.admin();
    for name in ["acme", "zulu"] {
        admin.customers().create(CreateCustomerRequest { name: name.into() }).await.unwrap();
        add_group(&admin, "site", name).await;
    }
    let asked = CreateUserRequest {
        name: "ann".into(),
        role: warren_api::v1::UserRole::Admin.into(),
        customer: "acme".into(),
        ..Default::default()
    };
    let ann = world.client(&admin.users().create(asked).await.unwrap().into_inner().token);
    add_group(&ann, "own", "").await;
    let told = entries(&ann, newest(10)).await;
    let told: Vec<_> =
        told.iter().map(|entry| (&*entry.actor, &*entry.subject, entry.actor_address.is_empty())).collect();
    let expected = [("acme/ann", "own", false), ("admin", "acme/ann admin", true), ("admin", "site", true)];
    assert_eq!(told, expected);
}
