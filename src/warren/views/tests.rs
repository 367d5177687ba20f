//! Tests of the table and JSON output of each view. Timestamps are left unset, because relative times would
//! vary.

use serde_json::{Value, json};
use warren_api::v1;

use super::*;
use crate::output::{List, Page, Row, View};

fn page(view: &impl View) -> String {
    let mut page = Page::new(false);
    view.page(&mut page);
    page.finish()
}

fn table<T: Row>(item: T) -> String {
    page(&List(vec![item]))
}

fn data(view: &impl Serialize) -> Value {
    let value = serde_json::to_value(view).unwrap();
    let yaml = serde_saphyr::to_string(view).unwrap();
    assert_eq!(serde_saphyr::from_str::<Value>(&yaml).unwrap(), value, "YAML and JSON differ:\n{yaml}");
    value
}

fn agent() -> Agent {
    Agent::from(v1::Agent {
        id: "agt-1".into(),
        name: "site-a".into(),
        group: "site".into(),
        status: v1::AgentStatus::Active.into(),
        tunnels: 2,
        version: "0.1.0".into(),
        peer_address: "10.0.0.1:7400".into(),
        ..Default::default()
    })
}

#[test]
fn agents() {
    assert_eq!(
        table(agent()),
        "ID     NAME    GROUP  STATUS  VERSION  TUNNELS  SESSIONS  ENROLLED  CERT EXPIRES\n\
         agt-1  site-a  site   Active  0.1.0    2        0         -         -\n"
    );
    assert!(page(&agent()).contains("peer address  10.0.0.1:7400\n"));
    assert!(!page(&agent()).contains("identity"));
    let copied = || {
        Agent::from(v1::Agent {
            name: "a".into(),
            status: v1::AgentStatus::Active.into(),
            clone_detect_time: warren_api::time::from_seconds(1),
            ..Default::default()
        })
    };
    assert!(table(copied()).contains("Active, cloned"));
    assert!(page(&copied()).contains("revoke this agent, clear its data directory and enroll it again"));
    assert_eq!(
        data(&agent()),
        json!({"id": "agt-1", "name": "site-a", "group": "site", "status": "active", "tunnels": 2, "sessions": 0,
               "version": "0.1.0", "peer_address": "10.0.0.1:7400", "enrolled": null, "certificate_expires": null,
               "clone_detected": null})
    );
}

/// The heading of a table of `T` on an 80-column terminal, with cells too wide for all columns to fit.
fn narrow_heading<T: Row>() -> String {
    let mut page = Page::new(false).within(Some(80));
    page.table(T::COLUMNS, vec![vec!["x".repeat(20); T::COLUMNS.len()]; 2]);
    page.finish().lines().next().unwrap().to_owned()
}

#[test]
fn important_columns_survive_a_narrow_terminal() {
    for (heading, important) in [
        (narrow_heading::<Session>(), &["RESOURCE", "OUTCOME"][..]),
        (narrow_heading::<Agent>(), &["NAME", "STATUS", "VERSION", "SESSIONS"]),
        (narrow_heading::<Group>(), &["NAME", "CUSTOMER", "STATE"]),
        (narrow_heading::<Resource>(), &["TYPE", "LISTEN", "AUTH", "HEALTHY"]),
        (narrow_heading::<Token>(), &["STATE", "EXPIRES"]),
        (narrow_heading::<User>(), &["ROLE", "EXPIRES"]),
        (narrow_heading::<Caller>(), &["NAME", "EXPIRES"]),
        (narrow_heading::<AuditEntry>(), &["ACTION", "ACTOR", "OUTCOME"]),
        (narrow_heading::<Receiver>(), &["LAST ERROR"]),
    ] {
        assert!(important.iter().all(|column| heading.contains(column)), "{heading}");
    }
}

#[test]
fn customers() {
    let customer = || {
        let groups = vec!["a".into(), "b".into()];
        Customer::from(v1::Customer { id: "cus-1".into(), name: "acme".into(), create_time: None, groups })
    };
    assert_eq!(table(customer()), "ID     NAME  GROUPS  CREATED\ncus-1  acme  a, b    -\n");
    assert_eq!(page(&customer()), "id      cus-1\nname    acme\ngroups  a, b\n");
    assert_eq!(data(&customer())["groups"], json!(["a", "b"]));
}

#[test]
fn groups() {
    let group = |customer: &str| {
        let state = v1::GroupState::Healthy.into();
        let (id, name) = ("grp-1".into(), "site".into());
        let customer = customer.into();
        Group::from(v1::Group { id, name, customer, state, agents: 3, ..Default::default() })
    };
    assert_eq!(
        table(group("acme")),
        "ID     NAME  CUSTOMER  STATE    AGENTS  CREATED\ngrp-1  site  acme      Healthy  3       -\n"
    );
    assert!(page(&group("")).contains("customer  none\n"));
    assert_eq!(data(&group(""))["customer"], Value::Null);
}

#[test]
fn resources() {
    let resource = || {
        Resource::from(v1::ResourceView {
            name: "db".into(),
            group: "site".into(),
            target: "db.corp:5432".into(),
            r#type: v1::ResourceType::Tcp.into(),
            auth: v1::Auth::None.into(),
            policy: v1::BalancingPolicy::P2c.into(),
            listen: "127.0.0.1:5432".into(),
            revision: 4,
            healthy_agents: 2,
            total_agents: 3,
            ..Default::default()
        })
    };
    assert_eq!(
        table(resource()),
        "RESOURCE  GROUP  TYPE  LISTEN          AUTH  HEALTHY  TARGET        POLICY  REVISION  DESCRIPTION\n\
         db        site   tcp   127.0.0.1:5432  none  2/3      db.corp:5432  p2c     4         -\n"
    );
    assert!(page(&resource()).contains("healthy agents  2 of 3\n"));
    assert_eq!(
        (data(&resource())["healthy_agents"].clone(), data(&resource())["total_agents"].clone()),
        (json!(2), json!(3))
    );
}

#[test]
fn tokens() {
    let token = |max_uses| {
        let (id, group, state) = ("tok-1".into(), "site".into(), v1::TokenState::Active.into());
        Token::from(v1::Token { id, group, state, max_uses, uses: 1, generation: 2, ..Default::default() })
    };
    assert_eq!(
        table(token(3)),
        "ID     GROUP  CUSTOMER  STATE   USES    APPROVAL  GENERATION  CREATED  EXPIRES\n\
         tok-1  site   -         active  1 of 3  -         2           -        -\n"
    );
    let asks = Token::from(v1::Token { id: "tok-2".into(), require_approval: true, ..Default::default() });
    assert!(table(asks).contains("  required  "));
    assert!(table(token(0)).contains("  1     -  "), "an unlimited token shows no maximum");
    assert_eq!(data(&token(0))["max_uses"], Value::Null);
    assert_eq!((token(0).limit().as_str(), token(1).limit().as_str()), ("any number of agents", "one agent"));
    let new = NewToken { token: "eyJ".into(), info: token(3) };
    assert_eq!((&data(&new)["token"], &data(&new)["id"]), (&json!("eyJ"), &json!("tok-1")));
}

#[test]
fn users_and_their_deeds() {
    let user = || {
        let (id, name, role) = ("usr-1".into(), "ann".into(), v1::UserRole::Viewer.into());
        User::from(v1::User { id, name, role, group: "acme/site".into(), ..Default::default() })
    };
    assert_eq!(
        table(user()),
        "ID     NAME  ROLE    SCOPE      CREATED  EXPIRES\nusr-1  ann   viewer  acme/site  -        -\n"
    );
    assert_eq!(user().told(), "user ann: role viewer, scope acme/site");
    assert_eq!((&data(&user())["group"], &data(&user())["customer"]), (&json!("acme/site"), &Value::Null));
    let new = NewUser { token: "wrn_x".into(), user: user() };
    assert_eq!((&data(&new)["token"], &data(&new)["role"]), (&json!("wrn_x"), &json!("viewer")));
    let (actor, action) = ("ann".into(), "groups.create".into());
    let entry = AuditEntry::from(v1::AuditEntry {
        create_time: None,
        actor,
        action,
        subject: "site".into(),
        outcome: "ok".into(),
        id: 7,
        actor_address: "192.0.2.1:9".into(),
        changes: vec!["- weight 1".into(), "+ weight 2".into()],
        ..Default::default()
    });
    assert_eq!((&data(&entry)["id"], &data(&entry)["actor_id"]), (&json!(7), &Value::Null));
    assert_eq!(
        table(entry),
        "TIME  ACTION         TARGET  ACTOR  OUTCOME  SOURCE       CHANGE\n\
         -     groups.create  site    ann    ok       192.0.2.1:9  - weight 1\n\
         \x20                                                         + weight 2\n"
    );
}

#[test]
fn configs() {
    let document = "resources:\n  db:\n    target: h:1\n".to_owned();
    let shown =
        ConfigDocument { group: "site".into(), revision: 4, config: json!({"resources": {}}), document };
    assert_eq!(page(&shown), shown.document, "the text output is valid input");
    assert_eq!(data(&shown), json!({"group": "site", "revision": 4, "config": {"resources": {}}}));
    let diff = vec!["- resource a".into(), "+ resource b".into()];
    let entry = HistoryEntry::from(v1::HistoryEntry {
        revision: 4,
        author: "ann".into(),
        create_time: None,
        diff: diff.clone(),
        document: String::new(),
        via_agent: "agt-0000000001".into(),
    });
    let expected =
        json!({"revision": 4, "author": "ann", "via_agent": "agt-0000000001", "created": null, "diff": diff});
    assert_eq!(data(&entry), expected);
    assert_eq!(
        table(entry),
        "REVISION  TIME  AUTHOR  CHANGE\n4         -     ann     - resource a\n                        + resource b\n"
    );
    let differs = ConfigDiff { from: "3".into(), to: "4".into(), diff };
    assert_eq!(page(&differs), "- resource a\n+ resource b\n");
}

#[test]
fn lists_without_items_are_a_header_and_an_empty_array() {
    let none = List::<Agent>(Vec::new());
    assert!(page(&none).starts_with("ID") && page(&none).lines().count() == 1);
    assert_eq!(data(&none), json!([]));
}

#[test]
fn sessions_in_lists() {
    let session = Session::from(v1::Session {
        id: "7".into(),
        group: "site".into(),
        resource: "db".into(),
        caller_address: "127.0.0.1:9".into(),
        bytes_to_target: 2_048,
        outcome: "no_agent_available".into(),
        ..Default::default()
    });
    assert_eq!(
        table(session),
        "ID  RESOURCE  CALLER       AGENT  OPENED  SENT     RECEIVED  OUTCOME             ATTEMPTS\n\
         7   site/db   127.0.0.1:9  -      -       2.0 KiB  0 B       no_agent_available  0\n"
    );
}
