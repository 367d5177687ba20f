//! Resource ports: refusing connections while a resource is down, and changing the listen address.

use std::{
    io,
    net::{SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use warren_testkit::{GROUP, Site, caller, eventually, target};

/// Allows for three failed health checks, and for the result to reach the group and the gateway.
const SOON: Duration = Duration::from_secs(40);

/// Returns whether a TCP connection to `port` is refused, as a load balancer's health check would see it.
fn refuses(port: SocketAddr) -> bool {
    TcpStream::connect_timeout(&port, Duration::from_secs(5))
        .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

#[test]
fn a_port_refuses_while_no_member_reaches_the_target() {
    let mut site = Site::with_agents(2);
    let place = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let port = site.resource("db", place);
    let open = site.resource_with("other", place, &["--when-down", "accept"]);
    eventually("the port refuses", SOON, || refuses(port).then_some(()));
    assert!(!refuses(open), "`--when-down accept` keeps the port open");
    let _target = target::echo_at(place);
    let (_, took) = eventually("a caller is served", SOON, || caller::open_echo(port).ok());
    println!("served {took:?} after the target was back");

    for agent in &mut site.agents {
        agent.process.kill();
    }
    eventually("the port refuses without members", SOON, || refuses(port).then_some(()));
    site.agents[0].restart();
    eventually("a caller is served again", SOON, || caller::open_echo(port).ok());
}

#[test]
fn a_resource_is_looked_at_before_it_is_called_up() {
    let site = Site::with_agents(2);
    let place = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let create = |name, target: &str| {
        site.json(&["resources", "create", name, "--group", GROUP, "--target", target])["healthy_agents"]
            .clone()
    };
    assert_eq!(create("down", &place), 0);
    assert_eq!(create("up", &target::echo().to_string()), 2);
}

#[test]
fn a_resource_moves_to_another_port_and_its_sessions_stay() {
    let site = Site::with_agents(1);
    let before = site.resource("echo", target::echo());
    let (mut session, _) = caller::open_echo(before).unwrap();
    let free = || TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let after = free();
    site.run(&["resources", "update", "echo", "--group", GROUP, "--listen", &after.to_string()]).ok();
    caller::open_echo(after).unwrap();
    assert!(refuses(before));
    caller::round_trip(&mut session, b"still here").unwrap();

    // Make the same change with a config document.
    let document = site.json(&["config", "get", "--group", GROUP])["config"].to_string();
    assert!(document.contains(&after.port().to_string()), "{document}");
    let last = free();
    let file = site.path("new.yaml");
    std::fs::write(&file, document.replace(&after.port().to_string(), &last.port().to_string())).unwrap();
    site.run(&["config", "set", "--group", GROUP, "-f", file.to_str().unwrap()]).ok();
    caller::open_echo(last).unwrap();
    assert!(refuses(after));
    std::fs::write(&file, "").unwrap();
    let empty = site.run(&["config", "set", "--group", GROUP, "-f", file.to_str().unwrap()]);
    assert!(empty.code == 2 && empty.stderr.contains("empty"), "{empty:?}");
    caller::open_echo(last).unwrap();
}
