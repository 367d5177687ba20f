//! Tests of the audit log's content and visibility.

use warren_api::v1::{
    AuditEntry, CreateCallerRequest, CreateCustomerRequest, CreateGroupRequest, CreateTokenRequest,
    CreateUserRequest, DeleteResourceRequest, ListAuditRequest, Resource, SetAgentWeightRequest,
    SetConfigRequest, UpdateCallerRequest,
};

use super::{
    add_group, create_resource_request,
    gateway::{TestClient, TestGateway},
    newest_audit_entries,
};

async fn list_entries(client: &TestClient, request: ListAuditRequest) -> Vec<AuditEntry> {
    client
        .audit()
        .list(request)
        .await
        .unwrap()
        .into_inner()
        .entries
}

#[tokio::test]
async fn entry_records_address_actor_and_old_values() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let site = gateway.start_site("site").await;
    let created = admin
        .resources()
        .create(create_resource_request("127.0.0.1:0"))
        .await
        .unwrap()
        .into_inner();
    let update = Resource {
        group: "site".into(),
        name: "db".into(),
        target: Some("db2.corp:5432".into()),
        ..Default::default()
    };
    admin.resources().update(update).await.unwrap();
    let weight = SetAgentWeightRequest {
        agent: "first".into(),
        weight: 7,
    };
    admin.agents().set_weight(weight).await.unwrap();
    let gone = DeleteResourceRequest {
        group: "site".into(),
        name: "db".into(),
        ..Default::default()
    };
    admin.resources().delete(gone).await.unwrap();
    let request = CreateTokenRequest {
        group: "site".into(),
        max_uses: 1,
        ..Default::default()
    };
    let token = admin
        .tokens()
        .create(request)
        .await
        .unwrap()
        .into_inner()
        .info
        .unwrap()
        .id;

    let recorded = list_entries(&admin, newest_audit_entries(5)).await;
    assert!(
        recorded
            .iter()
            .all(|entry| entry.actor_address == "192.0.2.1:4711"
                && entry.actor_id.starts_with("usr-"))
    );
    assert!(
        recorded[0].changes[0].starts_with(&format!("+ token {token}, max uses 1, expires 20")),
        "{:?}",
        recorded[0]
    );
    let changes: Vec<_> = recorded[1..]
        .iter()
        .map(|entry| (&*entry.action, entry.changes.join("; ")))
        .collect();
    let db = "resource db {type: tcp, target: db";
    let listen = created.listen();
    let expected = [
        (
            "resources.delete",
            format!("+ revision 4; - {db}2.corp:5432, policy: p2c}}; - listen {listen}"),
        ),
        (
            "agents.set-weight",
            format!(
                "+ revision 3; - agent {0} weight 100; + agent {0} weight 7",
                site.agent
            ),
        ),
        (
            "resources.update",
            format!(
                "+ revision 2; - {db}.corp:5432, policy: p2c}}; + {db}2.corp:5432, policy: p2c}}"
            ),
        ),
        (
            "resources.create",
            format!("+ revision 1; + {db}.corp:5432, policy: p2c}}; + listen {listen}"),
        ),
    ];
    assert_eq!(changes, expected);

    let enrolled = ListAuditRequest {
        action: "agents.enroll".into(),
        ..newest_audit_entries(1)
    };
    let enrolled = list_entries(&admin, enrolled).await.remove(0);
    assert!(
        enrolled.actor_id.starts_with("tok-")
            && enrolled.actor == format!("token {}", enrolled.actor_id)
    );
    assert_eq!(enrolled.actor_address, "192.0.2.1:4711");
    assert_eq!(enrolled.subject, format!("{} first", site.agent));
    let of_group = ListAuditRequest {
        group: site.group.to_string(),
        ..newest_audit_entries(100)
    };
    assert!(
        list_entries(&admin, of_group).await.contains(&enrolled),
        "the entry belongs to the group"
    );
}

#[tokio::test]
async fn entries_that_use_ids_are_named_and_found_by_name() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let site = gateway.start_site("plant").await;
    let weight = SetAgentWeightRequest {
        agent: site.agent.to_string(),
        weight: 7,
    };
    admin.agents().set_weight(weight).await.unwrap();
    let searching = |text: &str| ListAuditRequest {
        search: text.into(),
        action: "agents.set-weight".into(),
        ..newest_audit_entries(9)
    };
    for (text, count) in [("FIRST", 1), ("plan", 1), ("second", 0)] {
        assert_eq!(
            list_entries(&admin, searching(text)).await.len(),
            count,
            "{text}"
        );
    }
    let entry = list_entries(&admin, searching("")).await.remove(0);
    assert_eq!(entry.names[&site.agent.to_string()], "first");
    assert_eq!(
        (
            entry.group.as_str(),
            entry.names[&site.group.to_string()].as_str()
        ),
        ("plant", "plant")
    );

    let earlier = ListAuditRequest {
        until_time: entry.create_time,
        ..searching("")
    };
    assert!(list_entries(&admin, earlier).await.is_empty());
    let rejected = admin.audit().list(searching("a\0")).await.unwrap_err();
    assert_eq!(rejected.code(), tonic::Code::InvalidArgument);
}

#[tokio::test]
async fn entry_records_changed_destination_rules() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let _site = gateway.start_site("site").await;
    for (document, expected) in [
        (
            "{resources: {db: {target: 'db:1'}}, destinations: {deny: [10.0.0.0/8]}}",
            "+ revision 1; + resource db {type: tcp, target: db:1, policy: p2c}; + deny 10.0.0.0/8",
        ),
        (
            "{resources: {db: {target: 'db:1'}}}",
            "+ revision 2; - deny 10.0.0.0/8",
        ),
    ] {
        let set = SetConfigRequest {
            group: "site".into(),
            document: document.into(),
            ..Default::default()
        };
        admin.config().set(set).await.unwrap();
        assert_eq!(
            list_entries(&admin, newest_audit_entries(1)).await[0]
                .changes
                .join("; "),
            expected
        );
    }
}

#[tokio::test]
async fn failures_are_rate_limited_and_successes_always_audited() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    add_group(&admin, "site", "").await;
    let again = || CreateGroupRequest {
        name: "site".into(),
        ..Default::default()
    };
    let started = std::time::Instant::now();
    for _ in 0..40 {
        admin.groups().create(again()).await.unwrap_err();
    }
    let failed = list_entries(
        &admin,
        ListAuditRequest {
            failed: true,
            ..newest_audit_entries(100)
        },
    )
    .await
    .len();
    // A burst of 10, and then one entry every 200 ms.
    let allowed = 11 + started.elapsed().as_millis() as usize / 200;
    assert!((10..=allowed).contains(&failed), "{failed} entries");
    add_group(&admin, "other", "").await;
    assert_eq!(
        list_entries(&admin, newest_audit_entries(1)).await[0].subject,
        "other",
        "a successful change is always audited"
    );
}

#[tokio::test]
async fn failures_of_one_user_do_not_hide_those_of_another_at_the_same_address() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    let role = warren_api::v1::UserRole::Viewer.into();
    let viewer = CreateUserRequest {
        name: "vera".into(),
        role,
        ..Default::default()
    };
    let viewer = gateway.client(
        &admin
            .users()
            .create(viewer)
            .await
            .unwrap()
            .into_inner()
            .token,
    );
    for (client, failures) in [(&viewer, 40), (&admin, 10)] {
        for _ in 0..failures {
            client
                .groups()
                .create(CreateGroupRequest::default())
                .await
                .unwrap_err();
        }
    }
    let filter = ListAuditRequest {
        actor: "admin".into(),
        failed: true,
        ..newest_audit_entries(100)
    };
    assert_eq!(list_entries(&admin, filter).await.len(), 10);
}

#[tokio::test]
async fn customer_sees_own_entries_without_addresses_of_outside_users() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    for name in ["acme", "zulu"] {
        admin
            .customers()
            .create(CreateCustomerRequest {
                name: name.into(),
                ..Default::default()
            })
            .await
            .unwrap();
        add_group(&admin, "site", name).await;
    }
    let request = CreateUserRequest {
        name: "ann".into(),
        role: warren_api::v1::UserRole::Admin.into(),
        customer: "acme".into(),
        ..Default::default()
    };
    let ann = gateway.client(
        &admin
            .users()
            .create(request)
            .await
            .unwrap()
            .into_inner()
            .token,
    );
    add_group(&ann, "own", "").await;
    let recorded = list_entries(&ann, newest_audit_entries(10)).await;
    let recorded: Vec<_> = recorded
        .iter()
        .map(|entry| {
            (
                &*entry.actor,
                &*entry.subject,
                entry.actor_address.is_empty(),
            )
        })
        .collect();
    let expected = [
        ("acme/ann", "own", false),
        ("admin", "acme/ann admin", true),
        ("admin", "site", true),
    ];
    assert_eq!(recorded, expected);
}

#[tokio::test]
async fn entry_about_global_caller_is_hidden_from_customers_of_its_groups() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    for name in ["acme", "zulu"] {
        let customer = CreateCustomerRequest {
            name: name.into(),
            ..Default::default()
        };
        admin.customers().create(customer).await.unwrap();
        add_group(&admin, "site", name).await;
    }
    let role = warren_api::v1::UserRole::Viewer.into();
    let user = CreateUserRequest {
        name: "ann".into(),
        role,
        customer: "acme".into(),
        ..Default::default()
    };
    let ann = gateway.client(&admin.users().create(user).await.unwrap().into_inner().token);
    let create = |allow: [&str; 2]| CreateCallerRequest {
        name: "etl".into(),
        allow: allow.map(String::from).to_vec(),
        ..Default::default()
    };
    admin
        .callers()
        .create(create(["acme/site/*", "zulu/typo/*"]))
        .await
        .unwrap_err();
    admin
        .callers()
        .create(create(["acme/site/*", "zulu/site/*"]))
        .await
        .unwrap();
    let allow = vec!["zulu/site/*".into(), "acme/site/*".into()];
    admin
        .callers()
        .update(UpdateCallerRequest {
            caller: "etl".into(),
            allow,
        })
        .await
        .unwrap();

    let of_callers = || ListAuditRequest {
        action: "callers".into(),
        ..newest_audit_entries(9)
    };
    assert_eq!(list_entries(&admin, of_callers()).await.len(), 3);
    let visible = list_entries(&ann, of_callers()).await;
    assert!(visible.is_empty(), "{visible:?}");
}

#[tokio::test]
async fn failed_request_of_a_global_admin_names_no_other_customer_to_a_tenant() {
    let gateway = TestGateway::new().await;
    let admin = gateway.admin();
    for name in ["acme", "globex"] {
        let customer = CreateCustomerRequest {
            name: name.into(),
            ..Default::default()
        };
        admin.customers().create(customer).await.unwrap();
        add_group(&admin, "site", name).await;
    }
    let caller = CreateCallerRequest {
        name: "etl".into(),
        customer: "acme".into(),
        allow: vec!["globex/site/*".into()],
        ..Default::default()
    };
    admin.callers().create(caller).await.unwrap_err();
    let viewer = CreateUserRequest {
        name: "vera".into(),
        role: warren_api::v1::UserRole::Viewer.into(),
        customer: "acme".into(),
        ..Default::default()
    };
    let viewer = gateway.client(
        &admin
            .users()
            .create(viewer)
            .await
            .unwrap()
            .into_inner()
            .token,
    );
    let names_other =
        |entries: Vec<AuditEntry>| entries.iter().any(|entry| entry.outcome.contains("globex"));
    assert!(names_other(
        list_entries(&admin, newest_audit_entries(100)).await
    ));
    assert!(!names_other(
        list_entries(&viewer, newest_audit_entries(100)).await
    ));
}
