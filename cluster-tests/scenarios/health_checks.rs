//! Health checks do no harm to small devices, and need no quorum.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::mpsc,
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use warren_testkit::{GROUP, Site, assert_holds, caller, eventually, target, uninterrupted};

const TIMEOUT: Duration = Duration::from_secs(40);

/// Starts an echo server that closes its listener while it serves a client. The receiver gets a message each
/// time the server listens again.
fn single_slot_server() -> (SocketAddr, mpsc::Receiver<()>) {
    // No other test uses this address, so the port stays free while the listener is closed.
    let mut listener = TcpListener::bind("127.0.37.1:0").unwrap();
    let (address, (freed_tx, freed)) = (listener.local_addr().unwrap(), mpsc::channel());
    thread::spawn(move || {
        loop {
            let (mut socket, _) = listener.accept().unwrap();
            // A health check sends nothing.
            if !uninterrupted(|| socket.peek(&mut [0])).is_ok_and(|count| count > 0) {
                continue;
            }
            drop(listener);
            let _ = io::copy(&mut socket.try_clone().unwrap(), &mut socket);
            listener = TcpListener::bind(address).unwrap();
            if freed_tx.send(()).is_err() {
                return;
            }
        }
    });
    (address, freed)
}

fn resource(site: &Site) -> Value {
    site.status()["resources"][0].clone()
}

#[test]
fn single_slot_device_stays_up_while_in_use() {
    let site = Site::with_agents(3);
    let (device, freed) = single_slot_server();
    let port = site.create_resource_with("plc", device, &["--health-check", "1s"]);
    eventually("all agents reach the device", TIMEOUT, || {
        (resource(&site)["healthy_agents"] == 3).then_some(())
    });
    let (mut session, _) = caller::open_echo(port).unwrap();
    // On a slow machine, an agent may fail a check before it hears of the session.
    let is_up = || resource(&site)["healthy_agents"] != 0;
    assert_holds("the device is up while it is in use", Duration::from_secs(6), || {
        caller::round_trip(&mut session, b"poll").unwrap();
        is_up()
    });
    eventually("the session counts for all agents", TIMEOUT, || {
        (resource(&site)["healthy_agents"] == 3).then_some(())
    });
    let tested = site.run_json(&["resources", "test", "plc"]);
    assert!(tested.as_array().unwrap().iter().all(|probe| probe["result"] == "ok"), "{tested}");
    drop(session);
    freed.recv_timeout(TIMEOUT).unwrap();
    caller::open_echo(port).expect("the port is open when the last session ends");
}

#[test]
fn web_server_that_streams_on_its_only_slot_stays_up() {
    let site = Site::with_agents(1);
    let listener = TcpListener::bind("127.0.37.5:0").unwrap();
    let flags = ["--http", "on", "--health-check", "1s"];
    let port = site.create_resource_with("camera", listener.local_addr().unwrap(), &flags);
    let mut viewer = caller::connect(port).unwrap();
    viewer.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    let mut stream = target::accept_first_with_data(&listener).unwrap();
    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9999999\r\n\r\nframe").unwrap();
    // A refused check counts as a failure until the agent has seen data on the session.
    viewer.read_exact(&mut [0]).unwrap();
    drop(listener);
    assert_holds("the server is up while it streams", Duration::from_secs(3), || {
        stream.write_all(b"frame").unwrap();
        resource(&site)["conditions"] == json!([])
    });
    drop(stream);
    eventually("the server is down", TIMEOUT, || {
        (resource(&site)["conditions"][0]["code"] == "target_down").then_some(())
    });
}

#[test]
fn target_health_works_without_quorum() {
    let mut site = Site::with_agents(3);
    let listener = TcpListener::bind("127.0.37.2:0").unwrap();
    let address = listener.local_addr().unwrap();
    let port = site.create_resource_with("db", address, &["--health-check", "1s"]);
    site.agents[1].process.kill();
    site.agents[2].process.kill();
    eventually("quorum is lost", TIMEOUT, || (site.status()["quorum"] == false).then_some(()));

    drop(listener);
    eventually("the port refuses", TIMEOUT, || TcpStream::connect(port).is_err().then_some(()));
    eventually("status names the cause", TIMEOUT, || {
        (resource(&site)["conditions"][0]["code"] == "target_down").then_some(())
    });
    target::echo_at(address);
    eventually("a caller is served", TIMEOUT, || caller::open_echo(port).ok());
    eventually("status recovers", TIMEOUT, || (resource(&site)["healthy_agents"] == 1).then_some(()));
    assert_eq!(site.status()["quorum"], false);
}

#[test]
fn device_port_gets_a_warning_unless_checks_are_off() {
    let site = Site::with_agents(1);
    let warns = |args: &[&str]| {
        let output = site.run(&[args, &["--group", GROUP]].concat()).assert_success();
        output.stderr.contains("can evict a client")
    };
    assert!(warns(&["resources", "create", "plc", "--target", "127.0.37.3:502"]));
    assert!(warns(&["resources", "update", "plc", "--target", "127.0.37.3:44818"]));
    let file = site.path("config.json");
    std::fs::write(&file, site.run_json(&["config", "get", "--group", GROUP])["config"].to_string()).unwrap();
    assert!(warns(&["config", "set", "--file", file.to_str().unwrap()]));
    assert!(!warns(&["resources", "update", "plc", "--health-check", "off"]));
}
