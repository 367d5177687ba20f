//! An agent that is configured only by environment variables, as in a container.

use std::time::Duration;

use warren_testkit::{GROUP, Site, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn environment_variables_alone_publish_one_resource() {
    let mut site = Site::builder().start();
    let echo = target::echo();
    let env = [
        ("WARREN_URL", site.url()),
        ("REGISTRATION_JWT", site.create_token(&[])),
        ("WARREN_CA", site.ca_path()),
        ("NAME", "Acme SQL Server".to_owned()),
        ("APP_HOST", echo.ip().to_string()),
        ("APP_PORT", echo.port().to_string()),
        // A container has its own volume and network. The test shares the machine, so it needs
        // these two.
        (
            "WARREN_DATA_DIR",
            site.path("env-data").to_str().unwrap().to_owned(),
        ),
        ("WARREN_PEER_LISTEN", "127.0.0.1:0".to_owned()),
    ];
    let mut agent = site.launch_agent("env", vec!["agent".to_owned()], &env);
    agent.process.wait_ready();

    let (resource, _) = eventually("the application is a resource", TIMEOUT, || {
        // The agent is ready shortly before the gateway receives the group's state.
        let resource = site.api.try_list(&format!("resources?group={GROUP}"))?[0].clone();
        (!resource["listen"].as_str()?.is_empty()).then_some(resource)
    });
    assert_eq!(resource["name"], "acme-sql-server");
    assert_eq!(resource["target"], echo.to_string());
    let listen = resource["listen"].as_str().unwrap().parse().unwrap();
    caller::open_echo(listen).unwrap();
    assert_eq!(site.status()["members"][0]["name"], "acme-sql-server");

    // At its next start, the agent finds its identity and does not create the resource again. Its
    // token is no longer valid by then.
    site.run(&["tokens", "rotate", "--group", GROUP])
        .assert_success();
    agent.restart();
    agent.process.wait_ready();
    site.agents.push(agent);
    site.wait_for_members(1);
    // After a slow restart, the port refuses connections until the gateway's next check.
    eventually("the port serves again", TIMEOUT, || {
        caller::open_echo(listen).ok()
    });
    let history = site.run_list(&["config", "history", "--group", GROUP]);
    assert_eq!(history.as_array().map(Vec::len), Some(1), "{history}");

    let other = site.create_resource("other", target::echo());
    assert!(
        caller::open_echo(other).is_err(),
        "the agent connects to more than its own target"
    );
}

#[test]
fn agent_needs_an_allow_list_unless_its_target_or_its_gateways_imply_one() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("deny.yaml"), "egress: {deny: [10.0.0.1]}").unwrap();
    let run = |flags: &str| {
        let mut agent = warren_testkit::warren();
        agent
            .current_dir(dir.path())
            .args(["agent", "--data-dir=data"]);
        warren_testkit::CliOutput::from(agent.args(flags.split(' ')).output().unwrap())
    };
    let local = "--gateway=https://localhost:1,https://[::1]:1";
    for (flags, is_refused) in [
        ("--gateway=https://g", true),
        ("--gateway=https://g --config=deny.yaml", true),
        ("--gateway=https://127.0.0.1:1,https://g", true),
        ("--gateway=https://g --egress-allow=*", false),
        ("--gateway=https://g --app-host=db --app-port=1", false),
        (local, false),
    ] {
        // The others exit for lack of a token.
        let output = run(flags);
        let has_advice = output.code == 2 && output.stderr.contains("WARREN_EGRESS_ALLOW");
        assert_eq!(has_advice, is_refused, "{flags}: {output:?}");
    }
    let dump = run(&format!("{local} --dump-config")).assert_success();
    assert!(dump.stdout.contains("127.0.0.0/8"), "{dump:?}");
}
