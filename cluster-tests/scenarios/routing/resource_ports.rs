//! Resource ports: refusing connections while a resource is down, and changing the listen address.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use warren_testkit::{GROUP, Site, caller, eventually, target};

/// Allows for three failed health checks, and for the result to reach the group and the gateway.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Returns whether a TCP connection to `port` is refused, as a load balancer's health check would
/// see it.
fn refuses_connections(port: SocketAddr) -> bool {
    TcpStream::connect_timeout(&port, Duration::from_secs(5))
        .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

#[test]
fn port_refuses_connections_while_target_is_unreachable() {
    let mut site = Site::with_agents(2);
    let target_address = warren_testkit::ports::reserve();
    let port = site.create_resource("db", target_address);
    let open = site.create_resource_with("other", target_address, &["--when-down", "accept"]);
    eventually("the port refuses", TIMEOUT, || {
        refuses_connections(port).then_some(())
    });
    assert!(
        !refuses_connections(open),
        "`--when-down accept` keeps the port open"
    );
    let _target = target::echo_at(target_address);
    let (_, elapsed) = eventually("a caller is served", TIMEOUT, || {
        caller::open_echo(port).ok()
    });
    println!("served {elapsed:?} after the target was back");

    for agent in &mut site.agents {
        agent.process.kill();
    }
    eventually("the port refuses without members", TIMEOUT, || {
        refuses_connections(port).then_some(())
    });
    site.agents[0].restart();
    eventually("a caller is served again", TIMEOUT, || {
        caller::open_echo(port).ok()
    });
}

#[test]
fn ports_of_changes_that_timed_out_are_kept_until_the_group_has_quorum() {
    let mut site = Site::with_agents(3);
    site.create_resource_with("moved", target::echo(), &[]);
    site.run_json(&["resources", "update", "moved", "--callers", "token"]);
    let [created, moved] = [(); 2].map(|()| warren_testkit::ports::reserve().to_string());
    let target = target::echo().to_string();
    let create = [
        "resources",
        "create",
        "new",
        "--group",
        GROUP,
        "--target",
        &target,
        "--listen",
        &created,
    ];
    let update = [
        "resources",
        "update",
        "moved",
        "--group",
        GROUP,
        "--callers",
        "open",
        "--listen",
        &moved,
    ];
    site.agents.iter().for_each(|agent| agent.process.freeze());
    std::thread::scope(|scope| {
        for args in [&create, &update] {
            scope.spawn(|| assert_ne!(site.run(args).code, 0, "the agents are frozen"));
        }
    });
    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    assert_eq!(site.resource("new")["listen"], created);
    let resource = site.resource("moved");
    assert_eq!(
        resource["listen"], moved,
        "the old address must not become open if the update is applied"
    );
}

#[test]
fn new_resource_is_probed_before_it_is_reported_healthy() {
    let site = Site::with_agents(2);
    let target_address = warren_testkit::ports::reserve().to_string();
    let create = |name, target: &str| {
        site.run_json(&[
            "resources",
            "create",
            name,
            "--group",
            GROUP,
            "--target",
            target,
        ])["healthy_agents"]
            .clone()
    };
    assert_eq!(create("down", &target_address), 0);
    assert_eq!(create("up", &target::echo().to_string()), 2);
}

#[test]
fn changing_resource_port_keeps_open_sessions() {
    let site = Site::with_agents(1);
    let before = site.create_resource("echo", target::echo());
    let (mut session, _) = caller::open_echo(before).unwrap();
    let after = warren_testkit::ports::reserve();
    site.run(&[
        "resources",
        "update",
        "echo",
        "--group",
        GROUP,
        "--listen",
        &after.to_string(),
    ])
    .assert_success();
    caller::open_echo(after).unwrap();
    eventually("the old port closes", TIMEOUT, || {
        refuses_connections(before).then_some(())
    });
    caller::round_trip(&mut session, b"still here").unwrap();

    // Make the same change with a config document.
    let document = site.run_json(&["config", "get", "--group", GROUP])["config"].to_string();
    assert!(document.contains(&after.port().to_string()), "{document}");
    let last = warren_testkit::ports::reserve();
    let file = site.path("new.yaml");
    std::fs::write(
        &file,
        document.replace(&after.port().to_string(), &last.port().to_string()),
    )
    .unwrap();
    site.run(&[
        "config",
        "set",
        "--group",
        GROUP,
        "-f",
        file.to_str().unwrap(),
    ])
    .assert_success();
    caller::open_echo(last).unwrap();
    eventually("the old port closes", TIMEOUT, || {
        refuses_connections(after).then_some(())
    });
    std::fs::write(&file, "").unwrap();
    let empty = site.run(&[
        "config",
        "set",
        "--group",
        GROUP,
        "-f",
        file.to_str().unwrap(),
    ]);
    assert!(
        empty.code == 2 && empty.stderr.contains("empty"),
        "{empty:?}"
    );
    caller::open_echo(last).unwrap();
}

#[test]
fn resource_that_is_only_leased_takes_no_port() {
    let site = Site::with_agents(1);
    site.create_token_resource("db", target::echo());
    assert_eq!(site.resource("db")["listen"], "");
    let opened = site.run_json(&["resources", "update", "db", "--callers", "open"]);
    let address = opened["listen"].as_str().unwrap().parse().unwrap();
    eventually("the port is served", TIMEOUT, || {
        caller::open_echo(address).ok()
    });
}
