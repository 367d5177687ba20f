//! Tests that the pages of each list add up to the whole list.

use serde_json::{Value, json};
use warren_proxy::sessions::{Failure, Outcome, SessionMeters, Wanted};

use super::{rest::ask, world::World};

async fn get(world: &World, call: &str) -> Value {
    let (status, _, body) = ask(world, world.admin_token(), &format!("GET /v1/{call}"), Value::Null).await;
    assert_eq!(status, 200, "{call}: {body}");
    body
}

/// Reads a list of `count` entries at once and with several page sizes, and compares the results.
async fn pages_agree(world: &World, call: &str, count: usize) {
    let (list, _) = call.split_once('?').unwrap();
    let whole = get(world, call).await;
    assert_eq!(whole[list].as_array().unwrap().len(), count, "{call}");
    for limit in [count.div_ceil(12), count.div_ceil(4), count.div_ceil(2), count] {
        let (mut entries, mut after) = (Vec::new(), String::new());
        loop {
            let page = get(world, &format!("{call}&page_size={limit}&page_token={after}")).await;
            assert_eq!(page["total_size"], whole["total_size"]);
            assert!(page[list].as_array().unwrap().len() <= limit);
            entries.extend_from_slice(page[list].as_array().unwrap());
            after = page["next_page_token"].as_str().unwrap().to_owned();
            if after.is_empty() || entries.len() > count {
                break;
            }
        }
        assert_eq!(Value::from(entries), whole[list], "{call} by {limit}");
    }
}

async fn create_group(world: &World, name: &str) {
    assert_eq!(ask(world, world.admin_token(), "POST /v1/groups", json!({ "name": name })).await.0, 201);
}

#[tokio::test]
async fn agents_of_groups_whose_names_begin_alike() {
    let world = World::new().await;
    for (group, agents) in
        [("a", &["x", "y", "xy"][..]), ("a-1", &["x", "y"]), ("a0", &[]), ("a1", &["y"]), ("b", &["x"])]
    {
        create_group(&world, group).await;
        for name in agents {
            world.enrol(group, name).await;
        }
    }
    for (call, count) in [("agents?", 7), ("agents?search=x", 4), ("agents?group=a", 3)] {
        pages_agree(&world, call, count).await;
        assert_eq!(get(&world, call).await["total_size"], count);
    }
}

#[tokio::test]
async fn many_groups_show_a_new_agent_at_once() {
    let world = World::new().await;
    for number in 0..101 {
        create_group(&world, &format!("site-{number}")).await;
    }
    pages_agree(&world, "groups?", 101).await;
    pages_agree(&world.beside().await, "groups?", 101).await;
    let before = get(&world, "groups/site-0").await;
    world.enrol("site-0", "first").await;
    let listed = get(&world, "groups?page_size=1").await["groups"][0].take();
    assert_ne!(listed, before);
    assert_eq!(listed, get(&world, "groups/site-0").await);
}

#[tokio::test]
async fn sessions_of_two_gateways() {
    let there = World::new().await;
    let (here, site) = (there.beside().await, there.site("site").await);
    let (wanted, meters) =
        (Wanted { group: site.group, resource: "db".parse().unwrap() }, SessionMeters::of("site".into()));
    let begin = |world: &World| {
        world.context.sessions.begin(&wanted, &meters, "127.0.0.1:9".parse().unwrap(), [1; 16])
    };
    let mut open = Vec::new();
    for world in [&here, &there, &there, &here] {
        open.push(begin(world));
        begin(world).end(Outcome::Closed, String::new());
        begin(world).end(Outcome::NotOpened(Failure::NoMember), String::new());
    }
    for (call, count) in
        [("sessions?include_closed=true", 12), ("sessions?caller=127.0.0.1", 4), ("sessions?failed=true", 4)]
    {
        pages_agree(&here, call, count).await;
    }
    open.extend((0..1_000).map(|_| begin(&there)));
    let first = get(&here, "sessions?page_size=5000").await;
    let second = get(
        &here,
        &format!("sessions?page_size=5000&page_token={}", first["next_page_token"].as_str().unwrap()),
    )
    .await;
    assert_eq!([first, second].map(|page| page["sessions"].as_array().unwrap().len()), [1_000, 4]);
    assert_eq!(ask(&here, here.admin_token(), "GET /v1/sessions?page_token=7", Value::Null).await.0, 400);
}

#[tokio::test]
async fn customers_and_their_namesakes_among_tokens_callers_and_users() {
    let world = World::new().await;
    for name in ["a", "a-1", "b"] {
        for (kind, fields) in [
            ("customers", json!({ "name": name })),
            ("groups", json!({ "name": name })),
            ("groups", json!({ "name": "site", "customer": name })),
            ("tokens", json!({ "group": format!("{name}/site") })),
            ("callers", json!({ "name": "etl", "customer": name, "allow": [format!("{name}/site/*")] })),
            ("users", json!({ "name": "ann", "role": "viewer", "customer": name })),
            ("users", json!({ "name": "ann", "role": "viewer", "group": name })),
        ] {
            let (status, _, body) =
                ask(&world, world.admin_token(), &format!("POST /v1/{kind}"), fields).await;
            assert_eq!(status, 201, "{body}");
        }
    }
    for (call, count) in
        [("customers?", 3), ("tokens?", 3), ("callers?", 3), ("callers?search=a", 2), ("users?", 7)]
    {
        pages_agree(&world, call, count).await;
    }
}
