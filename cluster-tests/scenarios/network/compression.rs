//! Compression of a resource's sessions.

use std::{
    fs,
    io::{Read, Write},
    net::SocketAddr,
    thread,
    time::Duration,
};

use warren_testkit::{
    Site, caller, eventually,
    faults::relay::CloseMode,
    http,
    servers::http_app::{self, LARGE_BODY_LEN},
    target,
};

use crate::databases::postgres::{PASSWORD, PostgresFixture};

const TIMEOUT: Duration = Duration::from_secs(20);
const ZSTD: [&str; 2] = ["--compression", "zstd"];

/// Returns the compression ratios of the resource's sessions that have ended, oldest first, once
/// there are `count`.
fn wait_for_ratios(site: &Site, resource: &str, count: usize) -> Vec<f64> {
    let ratios = || {
        let mut sessions = site.sessions(resource);
        sessions.retain(|session| session["outcome"] != "open");
        sessions.sort_by_key(|session| session["id"].as_str().unwrap().parse::<u64>().unwrap());
        let ratios = sessions.iter().map(|one| one["compression_ratio"].as_f64());
        let ratios: Vec<f64> = ratios.map(Option::unwrap).collect();
        (ratios.len() == count).then_some(ratios)
    };
    eventually("the sessions have ended", TIMEOUT, ratios).0
}

/// Echoes `count` batches of rows, and calls `midway` while the data of each one is in flight.
fn echo_rows(address: SocketAddr, count: usize, mut midway: impl FnMut()) {
    let mut reader = caller::connect(address).unwrap();
    let row = |number| format!("{number},2013,1,1,517,515,2,830,819,11,UA,1545,N14228\n");
    let rows: String = (0..10_000).map(row).collect();
    let mut echoed = vec![0; rows.len()];
    thread::scope(|scope| {
        for _ in 0..count {
            let (first, rest) = echoed.split_at_mut(1_000);
            let mut writer = reader.try_clone().unwrap();
            let rows = &rows;
            scope.spawn(move || writer.write_all(rows.as_bytes()).unwrap());
            reader.read_exact(first).unwrap();
            midway();
            reader.read_exact(rest).unwrap();
            assert!(echoed == rows.as_bytes());
        }
    });
}

#[test(quick)]
fn sessions_are_compressed_where_enabled_and_resume() {
    let (mut site, relay) = Site::builder().start_behind_relay(2, "");
    let plain = site.create_resource("plain", target::echo());
    echo_rows(plain, 1, || ());
    assert_eq!(wait_for_ratios(&site, "plain", 1), [0.0]);

    let rows = site.create_resource_with("rows", target::echo(), &ZSTD);
    relay.set_delay(Duration::from_millis(10));
    echo_rows(rows, 3, || relay.cut(CloseMode::Reset));
    let ratio = wait_for_ratios(&site, "rows", 1)[0];
    assert!(ratio > 3.0, "{ratio}");
    assert!(
        site.gateway
            .metric("warren_tunnel_sessions_resumed_total", "")
            >= 1.0
    );
    for process in [&mut site.gateway, &mut site.agents[0].process] {
        let [before, after] = ["uncompressed", "compressed"].map(|size| {
            let name = format!("warren_tunnel_{size}_bytes_total");
            process.metric(&name, "direction=\"out\"")
        });
        assert!(after > 0.0 && before > after * 2.0, "{before} to {after}");
    }
}

#[test]
fn http_bodies_are_compressed_and_headers_are_not() {
    let site = Site::with_agents(1);
    let options = [&ZSTD[..], &["--http", "on"]].concat();
    let web = site.create_resource_with("web", http_app::mirror(), &options);
    assert_eq!(http::get(web, "/large").unwrap().1.len(), LARGE_BODY_LEN);
    // The request line comes back in the body, so half of the data is compressible.
    let long_path = format!("/?{}", "a".repeat(10_000));
    http::get(web, &long_path).unwrap();
    let ratios = wait_for_ratios(&site, "web", 2);
    assert!(
        ratios[0] > 3.0 && (1.5..2.5).contains(&ratios[1]),
        "{ratios:?}"
    );
}

#[test]
fn site_can_forbid_compression() {
    let (site, _relay) = Site::builder().start_behind_relay(1, "allow_compression: true\n");
    let rows = site.create_resource_with("rows", target::echo(), &ZSTD);
    let (mut open, _) = caller::open_echo(rows).unwrap();
    fs::write(site.path("agent.yaml"), "allow_compression: false\n").unwrap();
    site.agents[0].process.send_sighup();
    caller::wait_for_close(&mut open, TIMEOUT).unwrap();
    echo_rows(rows, 1, || ());
    let ratio = wait_for_ratios(&site, "rows", 2)[1];
    assert!((0.99..1.0).contains(&ratio), "{ratio}");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rows_are_compressed_after_a_login() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let update = [&["resources", "update", "shop"][..], &ZSTD].concat();
    fixture.site.run_json(&update);
    let rows =
        fixture.query("SELECT n, 'the same text in each row' FROM generate_series(1, 20000) n");
    assert_eq!(rows.lines().count(), 20_000);
    let ratio = wait_for_ratios(&fixture.site, "shop", 1)[0];
    assert!(ratio > 3.0, "{ratio}");
}
