//! Tests of the table and JSON output of each view. Timestamps are left unset, because relative
//! times would vary.

use serde::Serialize;
use serde_json::{Value, json};
use warren_api::v1;

use super::*;
use crate::output::{TableRow, TextPage, View};

fn render_page(view: &impl View) -> String {
    let mut page = TextPage::plain();
    view.render(&mut page);
    page.finish()
}

fn render_table<T: TableRow>(item: T) -> String {
    let mut page = TextPage::plain();
    page.rows(&[item]);
    page.finish()
}

fn to_json(view: &impl Serialize) -> Value {
    let value = serde_json::to_value(view).unwrap();
    let yaml = serde_saphyr::to_string(view).unwrap();
    assert_eq!(
        serde_saphyr::from_str::<Value>(&yaml).unwrap(),
        value,
        "YAML and JSON differ:\n{yaml}"
    );
    value
}

fn agent() -> v1::Agent {
    v1::Agent {
        id: "agt-1".into(),
        name: "site-a".into(),
        group: "site".into(),
        status: v1::AgentStatus::Active.into(),
        tunnels: 2,
        version: "0.1.0".into(),
        peer_address: "10.0.0.1:7400".into(),
        ..Default::default()
    }
}

#[test]
fn agent_renders_as_table_and_json() {
    assert_eq!(
        render_table(agent()),
        "ID     NAME    GROUP  STATUS  VERSION  TUNNELS  SESSIONS  ENROLLED  CERT EXPIRES\n\
         agt-1  site-a  site   Active  0.1.0    2        0         -         -\n"
    );
    assert!(render_page(&agent()).contains("peer address  10.0.0.1:7400\n"));
    assert!(!render_page(&agent()).contains("identity"));
    let cloned = || v1::Agent {
        name: "a".into(),
        status: v1::AgentStatus::Active.into(),
        clone_detect_time: warren_api::time::from_seconds(1),
        ..Default::default()
    };
    assert!(render_table(cloned()).contains("Active, cloned"));
    assert!(render_page(&cloned()).contains("clone detected"));
    assert_eq!(
        to_json(&agent()),
        json!({"id": "agt-1", "name": "site-a", "group": "site", "status": "active", "tunnels": 2, "sessions": 0,
               "version": "0.1.0", "peer_address": "10.0.0.1:7400", "ephemeral": false, "platform": "", "remote_address": "",
               "display_name": "", "external_id": "", "labels": {}, "routing_labels": [], "conditions": [],
               "gateway_urls": []})
    );
}

/// The heading of a table of `T` on an 80-column terminal, with cells too wide for all columns to
/// fit.
fn narrow_heading<T: TableRow>() -> String {
    let mut page = TextPage::plain();
    page.width = Some(80);
    page.table(T::COLUMNS, vec![vec!["x".repeat(20); T::COLUMNS.len()]; 2]);
    page.finish().lines().next().unwrap().to_owned()
}

#[test]
fn important_columns_survive_a_narrow_terminal() {
    for (heading, important) in [
        (
            narrow_heading::<v1::Session>(),
            &["RESOURCE", "OUTCOME"][..],
        ),
        (
            narrow_heading::<v1::Agent>(),
            &["NAME", "STATUS", "VERSION", "SESSIONS"],
        ),
        (
            narrow_heading::<v1::Group>(),
            &["NAME", "CUSTOMER", "STATE"],
        ),
        (
            narrow_heading::<v1::Resource>(),
            &["TYPE", "LISTEN", "AUTH", "HEALTHY"],
        ),
        (narrow_heading::<v1::Token>(), &["STATE", "EXPIRES"]),
        (narrow_heading::<v1::User>(), &["ROLE", "EXPIRES"]),
        (narrow_heading::<v1::Caller>(), &["NAME", "EXPIRES"]),
        (
            narrow_heading::<v1::AuditEntry>(),
            &["ACTION", "ACTOR", "OUTCOME"],
        ),
        (narrow_heading::<v1::Receiver>(), &["LAST ERROR"]),
    ] {
        assert!(
            important.iter().all(|column| heading.contains(column)),
            "{heading}"
        );
    }
}

#[test]
fn customer_renders_as_table_and_json() {
    let customer = || {
        let groups = vec!["a".into(), "b".into()];
        v1::Customer {
            id: "cus-1".into(),
            name: "acme".into(),
            groups,
            ..Default::default()
        }
    };
    assert_eq!(
        render_table(customer()),
        "ID     NAME  GROUPS  CREATED\ncus-1  acme  a, b    -\n"
    );
    assert_eq!(
        render_page(&customer()),
        "id      cus-1\nname    acme\ngroups  a, b\n"
    );
    assert_eq!(to_json(&customer())["groups"], json!(["a", "b"]));
}

#[test]
fn group_renders_as_table_and_json() {
    let group = |customer: &str| {
        let state = v1::ServiceState::Healthy.into();
        let id = "grp-1".into();
        let name = "site".into();
        let customer = customer.into();
        v1::Group {
            id,
            name,
            customer,
            state,
            agents: 3,
            ..Default::default()
        }
    };
    assert_eq!(
        render_table(group("acme")),
        "ID     NAME  CUSTOMER  STATE    AGENTS  CREATED\ngrp-1  site  acme      Healthy  3       -\n"
    );
    assert!(render_page(&group("")).contains("customer  none\n"));
    assert_eq!(to_json(&group(""))["customer"], "");
}

#[test]
fn resource_renders_as_table_and_json() {
    let resource = || v1::Resource {
        name: "db".into(),
        group: "site".into(),
        target: Some("db.corp:5432".into()),
        r#type: v1::ResourceType::Tcp.into(),
        auth: v1::Auth::None.into(),
        policy: v1::BalancingPolicy::P2c.into(),
        listen: Some("127.0.0.1:5432".into()),
        revision: 4,
        state: v1::ServiceState::Healthy.into(),
        healthy_agents: 2,
        total_agents: 3,
        ..Default::default()
    };
    assert_eq!(
        render_table(resource()),
        "RESOURCE  GROUP  TYPE  LISTEN          AUTH  STATE    HEALTHY  TARGET        POLICY  REVISION  DESCRIPTION\n\
         db        site   tcp   127.0.0.1:5432  none  Healthy  2/3      db.corp:5432  p2c     4         -\n"
    );
    assert!(render_page(&resource()).contains("healthy agents  2 of 3\n"));
    assert_eq!(
        (
            to_json(&resource())["healthy_agents"].clone(),
            to_json(&resource())["total_agents"].clone()
        ),
        (json!(2), json!(3))
    );
}

#[test]
fn token_renders_as_table_and_json() {
    let token = |max_uses| {
        let id = "tok-1".into();
        let group = "site".into();
        let state = v1::TokenState::Active.into();
        v1::Token {
            id,
            group,
            state,
            max_uses,
            uses: 1,
            generation: 2,
            ..Default::default()
        }
    };
    assert_eq!(
        render_table(token(3)),
        "ID     GROUP  CUSTOMER  STATE   USES    APPROVAL  OPTIONS  GENERATION  CREATED  EXPIRES\n\
         tok-1  site   -         active  1 of 3  -         -        2           -        -\n"
    );
    assert_eq!(describe_max_uses(0), "any number of agents");
    assert_eq!(describe_max_uses(1), "one agent");
    let needs_approval = v1::Token {
        id: "tok-2".into(),
        require_approval: true,
        ..Default::default()
    };
    assert!(render_table(needs_approval).contains("  required  "));
    assert!(
        render_table(token(0)).contains("  1     -  "),
        "an unlimited token shows no maximum"
    );
    assert_eq!(
        to_json(&v1::CreateTokenResponse {
            info: Some(token(0)),
            ..Default::default()
        })["info"]["max_uses"],
        0
    );
}

#[test]
fn user_and_audit_entry_render_as_table_and_json() {
    let user = || {
        let id = "usr-1".into();
        let name = "ann".into();
        let role = v1::UserRole::Viewer.into();
        v1::User {
            id,
            name,
            role,
            group: "acme/site".into(),
            ..Default::default()
        }
    };
    assert_eq!(
        render_table(user()),
        "ID     NAME  ROLE    SCOPE      CREATED  EXPIRES\nusr-1  ann   viewer  acme/site  -        -\n"
    );
    assert_eq!(
        describe_user(&user()),
        "user ann: role viewer, scope acme/site"
    );
    let new = to_json(&v1::CreateUserResponse {
        user: Some(user()),
        token: "wrn_x".into(),
    });
    assert_eq!(new["token"], "wrn_x");
    assert_eq!(new["user"]["role"], "viewer");
    let actor = "ann".into();
    let action = "groups.create".into();
    let entry = v1::AuditEntry {
        create_time: None,
        actor,
        action,
        subject: "site".into(),
        outcome: "ok".into(),
        id: 7,
        actor_address: "192.0.2.1:9".into(),
        changes: vec!["- weight 1".into(), "+ weight 2".into()],
        ..Default::default()
    };
    let list = v1::ListAuditResponse {
        entries: vec![entry.clone()],
        ..Default::default()
    };
    assert_eq!(to_json(&list)["entries"][0]["id"], 7);
    assert_eq!(
        render_table(entry),
        "TIME  ACTION         TARGET  ACTOR  OUTCOME  SOURCE       CHANGE\n\
         -     groups.create  site    ann    ok       192.0.2.1:9  - weight 1\n\
         \x20                                                         + weight 2\n"
    );
}

#[test]
fn config_history_and_diff_render_as_text_and_json() {
    let document = "resources:\n  db:\n    target: h:1\n".to_owned();
    let view = ConfigDocumentView {
        response: v1::ConfigDocument {
            stale: false,
            revision: 4,
            document: document.clone(),
        },
        config: json!({"resources": {}}),
    };
    assert_eq!(
        render_page(&view),
        document,
        "the text output is valid input"
    );
    assert_eq!(
        to_json(&view),
        json!({"document": document, "revision": 4, "stale": false, "config": {"resources": {}}})
    );
    let diff = vec!["- resource a".into(), "+ resource b".into()];
    let entry = v1::HistoryEntry {
        revision: 4,
        author: "ann".into(),
        create_time: None,
        diff: diff.clone(),
        document: String::new(),
    };
    let expected = json!({"revision": 4, "author": "ann", "diff": diff, "document": ""});
    let history = v1::ConfigHistory {
        entries: vec![entry.clone()],
    };
    assert_eq!(to_json(&history)["entries"][0], expected);
    assert_eq!(
        render_table(entry),
        "REVISION  TIME  AUTHOR  CHANGE\n4         -     ann     - resource a\n                        + resource b\n"
    );
    let differs = ConfigDiffView {
        from: "3".into(),
        to: "4".into(),
        diff,
    };
    assert_eq!(render_page(&differs), "- resource a\n+ resource b\n");
}

#[test]
fn empty_list_renders_header_or_empty_array() {
    let none = v1::ListAgentsResponse::default();
    assert!(render_page(&none).starts_with("ID") && render_page(&none).lines().count() == 1);
    assert_eq!(
        to_json(&none),
        json!({"agents": [], "next_page_token": "", "total_size": 0})
    );
}

#[test]
fn session_renders_as_table_row() {
    let session = v1::Session {
        id: "7".into(),
        group: "site".into(),
        resource: "db".into(),
        caller_address: "127.0.0.1:9".into(),
        bytes_to_target: 2_048,
        outcome: "no_agent_available".into(),
        ..Default::default()
    };
    assert_eq!(
        render_table(session),
        "ID  RESOURCE  CALLER       AGENT  OPENED  SENT     RECEIVED  OUTCOME             ATTEMPTS\n\
         7   site/db   127.0.0.1:9  -      -       2.0 KiB  0 B       no_agent_available  0\n"
    );
}
