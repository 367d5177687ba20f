//! `e2e offline_customers`: what two gateways cost with ten customers, and with ten thousand.
//!
//! Each customer has a group, an agent, a resource and two callers. Every agent connects once, and
//! then all but the first go offline.

use std::{
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use tokio::runtime::Runtime;
use warren_api::v1;
use warren_testkit::{
    Deployment, Postgres, caller, http,
    rpc::{RpcClient, admin::EmptyResponse},
    usage,
    wait::sleep,
};

use super::{
    CONFIG, LightAgent, SETTLE_TIME, TIMEOUT, connect_all, create_resource, enroll, in_parallel,
    measure, median_time, start_runtime,
};

const CUSTOMER_COUNTS: [usize; 2] = [10, 10_000];
/// Agents that are connected at the same time during the setup.
const BATCH_SIZE: usize = 1000;
const IDLE_TIME: Duration = Duration::from_secs(30);
const PAGE_SIZE: u32 = 50;

pub(crate) fn run_benchmark() {
    for count in CUSTOMER_COUNTS {
        println!("{count} customers");
        run_round(count);
    }
}

fn run_round(count: usize) {
    let postgres = Postgres::start(&[]);
    let mut deployment = Deployment::start(&postgres.create_database("warren"), 2, CONFIG);
    let runtime = start_runtime();
    let agents = in_parallel(&deployment, count, |api, number| {
        enroll(&deployment, api, number)
    });
    let (online, offline) = agents.split_at(1);
    for batch in offline.chunks(BATCH_SIZE) {
        set_up_offline_customers(&runtime, &mut deployment, batch);
    }

    // The gateways would keep the memory of the setup.
    println!("startup: {:.1?}", restart_gateways(&mut deployment));
    let _tunnels = connect_all(&runtime, &mut deployment, online, &Default::default());
    let api = deployment.site.admin_client();
    let echo = Deployment::port_address(0, create_resource(&api, &online[0]));
    create_callers(&api, &online[0]);

    sleep(SETTLE_TIME);
    println!("gateways  load      CPU ms/s of each gateway  MiB of each gateway  statements/s");
    measure(&mut deployment, "idle", || sleep(IDLE_TIME));
    measure_api(&api);
    measure_scrapes(deployment.site.gateway.address("metrics"), echo);

    let peak = usage::status_bytes(deployment.site.gateway.pid(), "VmHWM:");
    println!("peak memory of the first gateway: {} MiB", peak >> 20);
}

fn set_up_offline_customers(runtime: &Runtime, deployment: &mut Deployment, agents: &[LightAgent]) {
    let mut tunnels = connect_all(runtime, deployment, agents, &Default::default());
    in_parallel(deployment, agents.len(), |api, number| {
        // A resource that requires a token has no port, so the default port range is enough.
        let request = v1::Resource {
            group: agents[number].group.clone(),
            name: "echo".to_owned(),
            target: Some("echo.internal:7".to_owned()),
            callers: v1::CallerAccess::Token.into(),
            ..Default::default()
        };
        let EmptyResponse {} = api
            .call("Resources/Create", request, TIMEOUT)
            .expect("a resource");
        create_callers(api, &agents[number]);
    });
    runtime.block_on(tunnels.shutdown());
}

fn create_callers(api: &RpcClient, agent: &LightAgent) {
    for name in ["app", "reports"] {
        let request = v1::CreateCallerRequest {
            name: name.to_owned(),
            customer: agent.customer.clone(),
            allow: vec![format!("{}/site/echo", agent.customer)],
            ..Default::default()
        };
        let EmptyResponse {} = api
            .call("Callers/Create", request, TIMEOUT)
            .expect("a caller");
    }
}

/// Restarts one gateway after the other. Returns how long the first took to become ready.
fn restart_gateways(deployment: &mut Deployment) -> Duration {
    deployment.site.kill_gateway();
    let started = Instant::now();
    deployment.site.restart_gateway();
    let startup = started.elapsed();

    for other in &mut deployment.others {
        other.process.kill();
        other.restart(&deployment.site);
    }
    startup
}

fn measure_api(api: &RpcClient) {
    let list = median_time(|| {
        let request = v1::ListGroupsRequest {
            page_size: PAGE_SIZE,
            ..Default::default()
        };
        let EmptyResponse {} = api.call("Groups/List", request, TIMEOUT).expect("groups");
    });
    println!("listing {PAGE_SIZE} groups: {list:.1?}");

    let overview = median_time(|| {
        let request = v1::GetOverviewRequest {
            page_size: PAGE_SIZE,
            ..Default::default()
        };
        let EmptyResponse {} = api
            .call("Traffic/GetOverview", request, TIMEOUT)
            .expect("an overview");
    });
    println!("overview: {overview:.1?}");
}

/// Prints the size and time of a scrape, and how long scrapes delay a session to `echo`.
fn measure_scrapes(metrics: SocketAddr, echo: SocketAddr) {
    let text = http::metrics(metrics);
    let is_series = |line: &&str| !line.is_empty() && !line.starts_with('#');
    println!("metric series: {}", text.lines().filter(is_series).count());

    let (mut session, _) = caller::open_echo(echo).expect("the session reaches its agent");
    let scrapes = thread::spawn(move || median_time(|| drop(http::metrics(metrics))));
    let mut slowest = Duration::ZERO;
    while !scrapes.is_finished() {
        let started = Instant::now();
        caller::round_trip(&mut session, b"ping").expect("the session echoes");
        slowest = slowest.max(started.elapsed());
        sleep(Duration::from_millis(1));
    }

    println!("scrape: {:.1?}", scrapes.join().expect("scrapes succeed"));
    println!("slowest round trip during scrapes: {slowest:.1?}");
}
