//! Bandwidth limits of a group, a resource and an agent.

use std::{
    fs,
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, caller, eventually, http, servers::http_app, target, uninterrupted, wait,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const SAMPLE_PERIOD: Duration = Duration::from_millis(500);

/// A session that sends as fast as it can in both directions, until it is dropped.
struct Transfer {
    sockets: [TcpStream; 2],
    /// Bytes that the caller and the target have received: outbound and inbound.
    received: [Arc<AtomicU64>; 2],
}

impl Transfer {
    fn start(resource: SocketAddr, target: &TcpListener) -> Self {
        let mut socket = caller::connect(resource).unwrap();
        socket.write_all(b"x").unwrap();
        let sockets = [socket, target::accept_first_with_data(target).unwrap()];
        let received = sockets.each_ref().map(|socket| {
            let mut reader = socket.try_clone().unwrap();
            let mut writer = socket.try_clone().unwrap();
            // A limit can keep the send buffer full for longer than any timeout.
            writer.set_write_timeout(None).unwrap();
            let total = Arc::new(AtomicU64::new(0));
            let counted = total.clone();
            thread::spawn(move || while writer.write_all(&[7; 16 << 10]).is_ok() {});
            thread::spawn(move || {
                let mut buffer = [0; 16 << 10];
                while let Ok(count @ 1..) = uninterrupted(|| reader.read(&mut buffer)) {
                    counted.fetch_add(count as u64, Relaxed);
                }
            });
            total
        });
        Self { sockets, received }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.sockets
            .iter()
            .for_each(|socket| _ = socket.shutdown(Shutdown::Both));
    }
}

/// Waits until each transfer runs at its expected outbound and inbound rate, in Mbit/s of wire
/// bytes.
fn wait_for_rates(description: &str, expected: &[(&Transfer, [f64; 2])]) {
    let counters = || {
        expected
            .iter()
            .flat_map(|(one, _)| &one.received)
            .map(|bytes| bytes.load(Relaxed))
    };
    let wanted: Vec<f64> = expected.iter().flat_map(|(_, rates)| *rates).collect();
    let mut samples = Vec::new();
    let settled = wait::poll_until(TIMEOUT, || {
        let start = Instant::now();
        let before = counters().collect::<Vec<_>>();
        wait::sleep_until(start + SAMPLE_PERIOD);
        let megabits = counters()
            .zip(before)
            .map(|(after, before)| (after - before) as f64 * 8e-6);
        let rates: Vec<f64> = megabits
            .map(|megabits| megabits / start.elapsed().as_secs_f64())
            .collect();
        samples.push(format!("{rates:.2?}"));
        // Headers take 5 to 8 % of a limit.
        rates
            .iter()
            .zip(&wanted)
            .all(|(rate, limit)| (0.8..=1.0).contains(&(rate / limit)))
            .then_some(())
    });
    assert!(
        settled.is_some(),
        "{description}: expected {wanted:?} Mbit/s, measured {samples:#?}"
    );
}

/// A process that waits for a CPU for longer than the limiter's burst cannot reach its limit.
#[test(alone)]
fn limits_hold_for_the_whole_group_and_change_on_open_sessions() {
    let mut site = Site::builder().start();
    let file = site.path("agent.yaml");
    fs::write(&file, "{}").unwrap();
    site.add_agent("a", &["--config", file.to_str().unwrap()]);
    site.add_agent("b", &[]);
    site.add_agent("c", &[]);
    site.wait_for_members(3);
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let [on_a, on_b] = [("on-a", "a"), ("on-b", "b")].map(|(name, agent)| {
        let flags = ["--agents", agent, "--health-check", "off"];
        site.create_resource_with(name, target.local_addr().unwrap(), &flags)
    });
    let echo = site.create_resource("echo", target::echo());
    let web = site.create_resource_with(
        "web",
        http_app::mirror(),
        &["--http", "on", "--bandwidth", "64Mbit"],
    );

    let start = Instant::now();
    assert_eq!(
        http::get(web, "/large").unwrap().1.len(),
        http_app::LARGE_BODY_LEN
    );
    assert!(http_app::LARGE_BODY_LEN as f64 * 8.0 / start.elapsed().as_secs_f64() < 64e6);

    site.run_json(&[
        "groups",
        "update",
        "site",
        "--bandwidth",
        "outbound=12Mbit,inbound=6Mbit",
    ]);
    let first = Transfer::start(on_a, &target);
    wait_for_rates("one agent uses the whole limit", &[(&first, [12.0, 6.0])]);
    let [second, third] = [on_a, on_b].map(|resource| Transfer::start(resource, &target));
    let each = [4.0, 2.0];
    wait_for_rates(
        "sessions share equally across agents",
        &[(&first, each), (&second, each), (&third, each)],
    );
    caller::verify_echo(echo, 50_000).unwrap();
    drop(second);

    site.run_json(&["resources", "update", "on-b", "--bandwidth", "2Mbit"]);
    wait_for_rates(
        "a resource's limit leaves the rest",
        &[(&first, [10.0, 4.0]), (&third, [2.0, 2.0])],
    );
    site.run_json(&["resources", "update", "on-b", "--bandwidth", "none"]);

    fs::write(&file, "limits: {bandwidth: 2Mbit}").unwrap();
    site.agents[0].process.send_sighup();
    site.run_json(&["groups", "update", "site", "--bandwidth", "10Mbit"]);
    wait_for_rates(
        "the group cannot raise an agent's limit",
        &[(&first, [2.0; 2]), (&third, [8.0; 2])],
    );
    assert_eq!(site.status()["bandwidth"], "10Mbit");
    eventually("status shows the agent's limit", TIMEOUT, || {
        (site.member(&site.agents[0].id)["bandwidth"] == "2Mbit").then_some(())
    });
    let metrics = http::metrics(site.agents[0].process.address("metrics"));
    let share = "warren_agent_bandwidth_share_bytes_per_second";
    assert_eq!(
        http::sum_samples(&metrics, share, r#"resource="",direction="inbound""#),
        250_000.0
    );

    fs::write(&file, "limits: {bandwidth: 4Mbit}").unwrap();
    site.agents[0].process.upgrade().unwrap();
    let fourth = Transfer::start(on_a, &target);
    wait_for_rates(
        "a lingering process shares the agent's limit",
        &[(&first, [2.0; 2]), (&fourth, [2.0; 2]), (&third, [6.0; 2])],
    );

    site.agents[0].process.kill();
    site.agents[2].process.kill();
    wait_for_rates(
        "without quorum, the survivor takes over the limit",
        &[(&third, [10.0; 2])],
    );
}
