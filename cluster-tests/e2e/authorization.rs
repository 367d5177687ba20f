//! Checks authorization: callers with random permissions try every resource through every gateway.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::SocketAddr,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use warren_testkit::{
    ExtraGateway, LaunchEnv, Postgres, Site, caller, eventually,
    load::{SeededRng, seed_from_env},
    target,
    thread_group::run_parallel,
};

const RESOURCES: usize = 50;
const CALLERS: usize = 20;
const GATEWAYS: u8 = 3;
const AGENTS: usize = 3;
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);

struct TestCaller {
    token: String,
    allowed: BTreeSet<usize>,
}

pub(crate) fn run_test() {
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres
        .data_dir()
        .with_file_name("operator.key")
        .display()
        .to_string();
    let shared = ["--store", &store, "--operator-key-file", &key];
    let mut site = Site::builder().gateway_args(&shared).start();
    let others: Vec<_> = (2..=GATEWAYS)
        .map(|number| ExtraGateway::start(&site, number, &shared))
        .collect();
    let more: Vec<&str> = others
        .iter()
        .flat_map(|other| ["--gateway", &other.url])
        .collect();
    site.grow_to(AGENTS, &LaunchEnv::default(), &more);
    let echo = target::echo();
    for number in 0..RESOURCES {
        site.create_resource(&format!("r{number}"), echo);
    }
    let seed = seed_from_env(
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs(),
    );
    println!("seed {seed}");
    let mut random = SeededRng::new(seed);
    let callers: Vec<_> = (0..CALLERS)
        .map(|number| create_random_caller(&site, number, &mut random))
        .collect();
    let urls: Vec<String> = std::iter::once(site.url())
        .chain(others.iter().map(|other| other.url.clone()))
        .collect();
    let started = Instant::now();
    let allowed_counts = run_parallel(CALLERS, CALLERS, |number| {
        urls.iter()
            .map(|url| check_all_resources(&site, url, &callers[number]))
            .sum::<usize>()
    });
    let allowed_count: usize = allowed_counts.iter().sum();
    println!(
        "{} sessions tried by {CALLERS} callers at {GATEWAYS} gateways in {:.1?}: {allowed_count} that should be were there, no other was",
        CALLERS * RESOURCES * urls.len(),
        started.elapsed()
    );
}

fn create_random_caller(site: &Site, number: usize, random: &mut SeededRng) -> TestCaller {
    let count = 1 + random.below(RESOURCES as u64 / 2);
    let allowed: BTreeSet<usize> = (0..count)
        .map(|_| random.below(RESOURCES as u64) as usize)
        .collect();
    let rights: Vec<String> = allowed
        .iter()
        .map(|resource| format!("site/r{resource}"))
        .collect();
    let rights: Vec<_> = rights.iter().map(String::as_str).collect();
    let token = site.create_caller(&format!("caller-{number}"), &rights);
    TestCaller { token, allowed }
}

/// Tries every resource through one gateway and asserts that the caller's permissions decide the
/// result. Returns the number of allowed resources.
fn check_all_resources(site: &Site, url: &str, caller: &TestCaller) -> usize {
    let port = url.rsplit(':').next().unwrap_or_default();
    let dir = format!("connect-{port}-{}", &caller.token[caller.token.len() - 8..]);
    let mut connected = site.start_connect(
        &LaunchEnv::default(),
        &dir,
        url,
        &caller.token,
        &["--proxy", "127.0.0.1:0"],
    );
    let proxy: SocketAddr = connected.address("proxy");
    // A newly started gateway may need a second to learn about the latest resources.
    if let Some(last) = caller.allowed.last() {
        eventually(
            "the gateway has loaded the resources",
            PROPAGATION_TIMEOUT,
            || is_allowed(proxy, *last).then_some(()),
        );
    }
    for resource in 0..RESOURCES {
        let expected = caller.allowed.contains(&resource);
        assert_eq!(
            is_allowed(proxy, resource),
            expected,
            "r{resource} at {url}: {}",
            connected.log()
        );
    }
    caller.allowed.len()
}

fn is_allowed(proxy: SocketAddr, resource: usize) -> bool {
    let mut socket = caller::connect(proxy).expect("the proxy listens");
    write!(
        socket,
        "CONNECT site.r{resource}:7 HTTP/1.1\r\nhost: site.r{resource}:7\r\n\r\n"
    )
    .expect("it reads");
    let mut response = [0; 12];
    socket.read_exact(&mut response).expect("an answer");
    if !response.ends_with(b"200") {
        return false;
    }
    // Skip the rest of the response headers.
    let mut last = [0; 4];
    while &last != b"\r\n\r\n" {
        last.rotate_left(1);
        socket.read_exact(&mut last[3..]).expect("a whole answer");
    }
    caller::round_trip(&mut socket, b"through").expect("an echo");
    true
}
