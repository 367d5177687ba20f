//! BBR and bulk connections on an emulated link that loses packets.

use std::{fs, net::SocketAddr, process::Command, thread, time::Duration};

use warren_testkit::{
    GROUP, Process, Site, caller, eventually,
    faults::netns::{self, Bbr, Wan, run_isolated},
    http, target,
};

const TIMEOUT: Duration = Duration::from_secs(40);
const TRANSFERS: usize = 4;

/// Starts a gateway, and an agent with this config file behind the link. Returns an echo resource.
fn start_site(wan: &Wan, agent_config: &str) -> (Site, SocketAddr) {
    let mut site = Site::builder().start();
    let file = site.path("agent.yaml");
    fs::write(&file, agent_config).unwrap();
    site.add_agent_in(
        &wan.launch_env(),
        "a",
        &["--config", file.to_str().unwrap()],
    );
    site.wait_for_members(1);
    let echo = site.create_resource("echo", wan.run_remotely(target::echo));
    eventually("the resource works", TIMEOUT, || {
        caller::verify_echo(echo, 100).ok()
    });
    (site, echo)
}

fn bulk_connections(process: &mut Process) -> usize {
    let metrics = http::metrics(process.address("metrics"));
    http::sum_samples(&metrics, "warren_tunnel_bulk_connections", "") as usize
}

/// Waits until most pings of both tunnels have taken at most 100 ms. If all pings of a tunnel have
/// taken more than twice its TCP round trip, the process assumes a proxy, and asks for one bulk
/// connection for each sender.
fn wait_for_fast_pings(process: &mut Process) {
    let address = process.address("metrics");
    eventually("the tunnels have measured the link", TIMEOUT, || {
        let metrics = http::metrics(address);
        let fast = http::sum_samples(&metrics, "warren_tunnel_rtt_seconds_bucket", r#"le="0.1""#);
        let all = http::sum_samples(&metrics, "warren_tunnel_rtt_seconds_count", "");
        (fast >= 2.0 && fast * 2.0 > all).then_some(())
    });
}

/// Whether each connection to the gateway's port, or from it, uses BBR. `side` is `dport` or
/// `sport`.
fn bbr_use(site: &mut Site, side: &str) -> Vec<bool> {
    let port = format!(":{}", site.gateway.address("listen").port());
    let local = netns::local_ip().to_string();
    let filter = [
        "state",
        "established",
        side,
        "=",
        &port,
        "and",
        "not",
        "dst",
        &local,
    ];
    let output = Command::new("ss")
        .arg("-HtniO")
        .args(filter)
        .output()
        .expect("ss is installed");
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(|line| line.contains(" bbr "))
        .collect()
}

/// Echoes `length` bytes in several sessions at once, verifies them, and calls `meanwhile`.
fn transfer(echo: SocketAddr, length: usize, meanwhile: impl FnOnce()) {
    thread::scope(|scope| {
        for _ in 0..TRANSFERS {
            scope.spawn(move || caller::verify_echo(echo, length).unwrap());
        }
        meanwhile();
    });
}

/// Repeats the transfers until there are at least `count` bulk connections, and returns how many.
/// Transfers can finish on the tunnels while a lost packet delays the handshake of a connection.
fn transfer_until_connected(
    gateway: &mut Process,
    echo: SocketAddr,
    length: usize,
    count: usize,
) -> usize {
    eventually("the transfers have bulk connections", TIMEOUT, || {
        transfer(echo, length, || {});
        Some(bulk_connections(gateway)).filter(|open| *open >= count)
    })
    .0
}

#[test]
#[ignore = "needs root and network namespaces"]
fn saturated_thin_line_keeps_its_tunnels_and_gets_no_bulk_connection() {
    run_isolated(|| {
        let wan = Wan::new("0.256/300/0/400".parse().unwrap(), Bbr::Available);
        let (mut site, echo) = start_site(&wan, "{}");
        transfer(echo, 80 << 10, || {
            for _ in 0..8 {
                caller::open_echo(echo).unwrap();
            }
        });
        assert_eq!(bulk_connections(&mut site.gateway), 0);
        assert!(!site.gateway.log().contains("tunnel closed"));
    });
}

#[test]
#[ignore = "needs root and network namespaces"]
fn transfers_without_bbr_get_their_own_connections_and_survive_their_loss() {
    run_isolated(|| {
        let wan = Wan::new("50/20/0.5".parse().unwrap(), Bbr::Unavailable);
        let (mut site, echo) = start_site(&wan, "{}");
        assert_eq!(bulk_connections(&mut site.gateway), 0);
        transfer(echo, 2 << 20, || {
            eventually("each transfer has a connection", TIMEOUT, || {
                (bulk_connections(&mut site.gateway) >= TRANSFERS).then_some(())
            });
            netns::kill_connections(site.gateway.address("listen"));
        });
    });
}

#[test]
#[ignore = "needs root and network namespaces"]
fn both_ends_select_bbr_and_share_one_bulk_connection() {
    run_isolated(|| {
        let wan = Wan::new("50/50/0.5".parse().unwrap(), Bbr::Available);
        let (mut site, echo) = start_site(&wan, "{}");
        wait_for_fast_pings(&mut site.gateway);
        wait_for_fast_pings(&mut site.agents[0].process);
        let open = transfer_until_connected(&mut site.gateway, echo, 1 << 20, 1);
        assert_eq!(open, 1);
        // Connections for enrollment keep the system default.
        eventually(
            "two tunnels and the bulk connection use BBR",
            TIMEOUT,
            || {
                (bbr_use(&mut site, "sport")
                    .into_iter()
                    .filter(|bbr| *bbr)
                    .count()
                    == 3)
                    .then_some(())
            },
        );

        let resource = format!("{GROUP}/echo");
        let created = site.run_json(&["callers", "create", "remote", "--allow", &resource]);
        let url = site.url();
        let ca = site.ca_path();
        let token = created["token"].as_str().unwrap();
        let args = [
            "connect", "--api", &url, "--ca", &ca, "--token", token, &resource,
        ]
        .map(str::to_owned);
        let mut connect =
            Process::start("connect", &site.path("connect"), &args, &wan.launch_env());
        let local = connect.wait_ready()["endpoints"][0]["listen"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        wan.run_remotely(|| transfer(local, 300_000, || {}));
        eventually("warren connect has a bulk connection too", TIMEOUT, || {
            (bulk_connections(&mut site.gateway) >= 2).then_some(())
        });
    });
}

#[test]
#[ignore = "needs root and network namespaces"]
fn settings_apply_and_idle_connections_close() {
    run_isolated(|| {
        let wan = Wan::new("50/20/0.5".parse().unwrap(), Bbr::Available);
        let (mut site, echo) = start_site(&wan, "{bbr: false}");
        // With BBR, the transfers would share one.
        transfer_until_connected(&mut site.gateway, echo, 2 << 20, 2);
        let on_agent = wan.run_remotely(|| bbr_use(&mut site, "dport"));
        assert!(
            on_agent.len() >= 4 && !on_agent.contains(&true),
            "{on_agent:?}"
        );
        eventually("only the two tunnels remain", TIMEOUT, || {
            (bbr_use(&mut site, "sport").len() == 2).then_some(())
        });
    });
}
