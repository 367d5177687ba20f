//! Only global admins can bind gateway ports outside the configured ranges.

use std::fs;

use warren_testkit::{GROUP, Site, target};

fn free_port() -> u16 {
    warren_testkit::ports::reserve().port()
}

#[test]
fn only_global_admins_bind_ports_outside_the_configured_ranges() {
    let listed = free_port();
    let mut site = Site::builder()
        .gateway_config(&format!("ingress: {{allowed_ports: [{listed}]}}"))
        .start();
    site.add_agent("agent", &[]);
    site.wait_for_members(1);
    let echo = target::echo().to_string();
    let assigned = free_port().to_string();
    site.run_json(&[
        "resources",
        "create",
        "db",
        "--group",
        GROUP,
        "--target",
        &echo,
        "--listen",
        &assigned,
    ]);
    let revision = site.status()["revision"].clone();

    let outside = free_port().to_string();
    let file = site.path("config.yaml");
    let set = [
        "config",
        "set",
        "--group",
        GROUP,
        "-f",
        file.to_str().unwrap(),
    ];
    let create = [
        "resources",
        "create",
        "new",
        "--group",
        GROUP,
        "--target",
        &echo,
        "--listen",
    ];
    let document = |name: &str, port: &str| {
        format!("resources: {{{name}: {{target: '{echo}', listen: {port}}}}}")
    };
    let users = [
        &["users", "create", "global-operator", "--role", "operator"][..],
        &[
            "users",
            "create",
            "group-admin",
            "--role",
            "admin",
            "--group",
            GROUP,
        ],
    ];
    let tokens = users.map(|user| site.run_json(user)["token"].as_str().unwrap().to_owned());
    for token in &tokens {
        let assert_denied = |args: &[&str]| {
            let answer = site.run_with_env(args, &[("WARREN_TOKEN", token)]);
            assert!(
                answer.code == 3 && answer.stderr.contains("is not allowed"),
                "{args:?}: {answer:?}"
            );
        };
        for listen in [
            outside.clone(),
            format!("localhost:{outside}"),
            format!("[::ffff:127.0.0.1]:{outside}"),
        ] {
            assert_denied(&[&create[..], &[&listen]].concat());
        }
        assert_denied(&[
            "resources",
            "update",
            "db",
            "--group",
            GROUP,
            "--listen",
            &outside,
        ]);
        // The last document takes over the port of a resource that it deletes.
        for (name, port) in [("db", &outside), ("new", &outside), ("new", &assigned)] {
            fs::write(&file, document(name, port)).unwrap();
            assert_denied(&set);
        }
    }
    assert_eq!(site.status()["revision"], revision);

    let env = [("WARREN_TOKEN", tokens[1].as_str())];
    fs::write(&file, document("db", &assigned)).unwrap();
    site.run_with_env(&set, &env).assert_success();
    let created = site
        .run_with_env(&[&create[..], &["127.0.0.1:0"]].concat(), &env)
        .assert_success()
        .try_json()
        .unwrap();
    let port: u16 = created["listen"]
        .as_str()
        .unwrap()
        .rsplit(':')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    let range = warren_testkit::ports::gateway_ranges().resources;
    assert!((range.low..=range.high).contains(&port), "{created}");
    site.run_with_env(
        &[
            "resources",
            "update",
            "new",
            "--group",
            GROUP,
            "--listen",
            &listed.to_string(),
        ],
        &env,
    )
    .assert_success();
}
