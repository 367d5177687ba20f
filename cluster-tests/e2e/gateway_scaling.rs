//! `e2e gateway_scaling`: what each gateway costs when the same agents use one gateway, and several.
//!
//! Each agent has its own customer, group and resource, which is the most expensive way to have that
//! many. Its two tunnels go to different gateways. Callers use all gateways and groups evenly.

use std::{
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use tokio::{
    runtime::{Builder, Runtime},
    task::JoinSet,
};
use warren_api::v1;
use warren_testkit::{
    Deployment, Postgres, Process, caller, eventually, http,
    rpc::{RpcClient, admin::EmptyResponse},
    usage,
    wait::{sleep, sleep_until},
};

mod light_agent;
pub(crate) mod offline_customers;

use light_agent::LightAgent;

/// All agents enroll from one address. Tunnels of an earlier round may still count.
const CONFIG: &str = "limits: {enrollments_per_second: 1000, tunnels: 100000}";
const RARE_ECHO_CHECKS: &str = "tunnel: {echo_interval: 60s}";
const TIMEOUT: Duration = Duration::from_secs(60);
const SETUP_THREADS: usize = 4;
/// Lets the work that follows a wave of new tunnels end.
const SETTLE_TIME: Duration = Duration::from_secs(35);
const MAX_CPU_RATIO: f64 = 0.5;

#[derive(Debug, clap::Args)]
pub(crate) struct ScalingArgs {
    #[arg(long, default_value_t = 5000)]
    agents: usize,
    /// Gateways in the second round, or 1 for no second round
    #[arg(long, default_value_t = 3)]
    gateways: usize,
    /// New sessions per second in the measurement with traffic
    #[arg(long, default_value_t = 100)]
    opens: u32,
    /// Length of each measurement, in seconds
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Agents send no pings of their own, and echo checks are rare. This fits 5,000 agents on two
    /// cores. It leaves out work that gateways share evenly, so it does not improve the ratio
    #[arg(long)]
    few_probes: bool,
}

pub(crate) fn run_command(args: &ScalingArgs) -> ExitCode {
    let postgres = Postgres::start(&[]);
    let mut config = CONFIG.to_owned();
    let mut tunnel = warren_tunnel::Config::default();
    if args.few_probes {
        config = format!("{CONFIG}\n{RARE_ECHO_CHECKS}");
        tunnel.ping_interval = Duration::from_secs(3_600);
    }
    let mut deployment = Deployment::start(&postgres.create_database("warren"), 1, &config);
    let runtime = start_runtime();
    let agents = in_parallel(&deployment, args.agents, |api, number| {
        enroll(&deployment, api, number)
    });
    let mut tunnels = connect_all(&runtime, &mut deployment, &agents, &tunnel);
    let ports = in_parallel(&deployment, args.agents, |api, number| {
        create_resource(api, &agents[number])
    });

    println!("gateways  load      CPU ms/s of each gateway  MiB of each gateway  statements/s");
    let single = measure_round(&mut deployment, &ports, args);
    if args.gateways == 1 {
        return ExitCode::SUCCESS;
    }
    runtime.block_on(tunnels.shutdown());
    deployment.grow_to(args.gateways);
    // The first gateway would keep the memory of the first round.
    deployment.site.kill_gateway();
    deployment.site.restart_gateway();
    let _tunnels = connect_all(&runtime, &mut deployment, &agents, &tunnel);
    let shared = measure_round(&mut deployment, &ports, args);

    let ratios = [0, 1].map(|load| shared[load] / single[load]);
    println!(
        "The busiest of {} gateways used {:.2} times the idle CPU time of one (goal: \
         {MAX_CPU_RATIO}), and {:.2} times with sessions.",
        args.gateways, ratios[0], ratios[1]
    );
    if ratios[0] > MAX_CPU_RATIO {
        return ExitCode::from(crate::MISSED_GOAL);
    }
    ExitCode::SUCCESS
}

/// The agents get one thread, which leaves a core for the gateways.
fn start_runtime() -> Runtime {
    Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime")
}

/// Returns the results of `create` for the numbers below `count`, in order.
fn in_parallel<T: Send>(
    deployment: &Deployment,
    count: usize,
    create: impl Fn(&RpcClient, usize) -> T + Sync,
) -> Vec<T> {
    let numbers: Vec<_> = (0..count).collect();
    let create = &create;
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for part in numbers.chunks(count.div_ceil(SETUP_THREADS)) {
            let api = deployment.site.admin_client();
            threads
                .push(scope.spawn(move || {
                    Vec::from_iter(part.iter().map(|number| create(&api, *number)))
                }));
        }
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("the setup succeeds"))
            .collect()
    })
}

fn enroll(deployment: &Deployment, api: &RpcClient, number: usize) -> LightAgent {
    let customer = format!("customer-{number}");
    let request = v1::CreateCustomerRequest {
        name: customer.clone(),
        ..Default::default()
    };
    let EmptyResponse {} = api
        .call("Customers/Create", request, TIMEOUT)
        .expect("a customer");
    let request = v1::CreateGroupRequest {
        name: "site".to_owned(),
        customer: customer.clone(),
        expected_agents: 1,
        ..Default::default()
    };
    let group: v1::Group = api
        .call("Groups/Create", request, TIMEOUT)
        .expect("a group");
    let request = v1::CreateTokenRequest {
        group: group.id,
        ..Default::default()
    };
    let created: v1::CreateTokenResponse = api
        .call("Tokens/Create", request, TIMEOUT)
        .expect("a token");
    LightAgent::enroll(&deployment.site, api, customer, &created.token)
}

/// Returns the resource's port.
fn create_resource(api: &RpcClient, agent: &LightAgent) -> u16 {
    let request = v1::Resource {
        group: agent.group.clone(),
        name: "echo".to_owned(),
        target: Some("echo.internal:7".to_owned()),
        ..Default::default()
    };
    let created: v1::Resource = api
        .call("Resources/Create", request, TIMEOUT)
        .expect("a resource");
    let port = created
        .listen()
        .rsplit(':')
        .next()
        .and_then(|port| port.parse().ok());
    port.expect("the resource has a port")
}

/// The tunnels close when the result is dropped.
fn connect_all(
    runtime: &Runtime,
    deployment: &mut Deployment,
    agents: &[LightAgent],
    config: &warren_tunnel::Config,
) -> JoinSet<()> {
    let addresses = deployment.addresses();
    let mut tunnels = JoinSet::new();
    for (number, agent) in agents.iter().enumerate() {
        for slot in 0..2 {
            let gateway = addresses[(number + usize::from(slot)) % addresses.len()];
            let tunnel = runtime.block_on(agent.connect(gateway, slot, config.clone()));
            tunnels.spawn_on(tunnel, runtime.handle());
        }
    }
    eventually("the gateways have all tunnels", TIMEOUT, || {
        (sum_metric(deployment, "warren_gateway_tunnels") == 2.0 * agents.len() as f64)
            .then_some(())
    });
    tunnels
}

/// Returns the CPU time of the busiest gateway in ms/s, without sessions and with them.
fn measure_round(deployment: &mut Deployment, ports: &[u16], args: &ScalingArgs) -> [f64; 2] {
    let period = Duration::from_secs(args.seconds);
    let gateways = deployment.addresses().len();
    let tunnels = sum_metric(deployment, "warren_gateway_tunnels");
    sleep(SETTLE_TIME);
    let idle = measure(deployment, "idle", || sleep(period));
    measure_scrape(&mut deployment.site.gateway);
    let busy = measure(deployment, "sessions", || {
        let started = Instant::now();
        for number in 0..args.opens * u32::try_from(args.seconds).expect("a short time") {
            sleep_until(started + Duration::from_secs(number.into()) / args.opens);
            let number = number as usize;
            let address =
                Deployment::port_address(number % gateways, ports[number / gateways % ports.len()]);
            caller::open_echo(address).expect("the session reaches its agent");
        }
    });
    assert_eq!(
        sum_metric(deployment, "warren_gateway_tunnels"),
        tunnels,
        "tunnels were lost"
    );
    [idle, busy]
}

/// Prints the median time of a scrape.
fn measure_scrape(gateway: &mut Process) {
    let time = median_time(|| drop(http::metrics(gateway.address("metrics"))));
    println!("{:8}  scrape    {time:.0?}", "");
}

fn median_time(mut run: impl FnMut()) -> Duration {
    let mut times = [(); 9].map(|()| {
        let started = Instant::now();
        run();
        started.elapsed()
    });
    times.sort();
    times[times.len() / 2]
}

fn measure(deployment: &mut Deployment, load: &str, run: impl FnOnce()) -> f64 {
    let pids: Vec<_> = deployment
        .processes()
        .iter()
        .map(|process| process.pid())
        .collect();
    let cpu_seconds = || Vec::from_iter(pids.iter().map(|pid| usage::cpu_seconds(&[*pid])));
    let statements = sum_metric(deployment, "warren_gateway_store_statements_total");
    let started = Instant::now();
    let before = cpu_seconds();
    run();
    let seconds = started.elapsed().as_secs_f64();
    let after = cpu_seconds();
    let cpu = after
        .iter()
        .zip(before)
        .map(|(after, before)| (after - before) * 1e3 / seconds);
    let cpu: Vec<_> = cpu.collect();
    let memory = Vec::from_iter(
        deployment
            .processes()
            .iter()
            .map(|process| process.resident_bytes() >> 20),
    );
    let statements =
        (sum_metric(deployment, "warren_gateway_store_statements_total") - statements) / seconds;
    let [cpu_text, memory] = [format!("{cpu:.0?}"), format!("{memory:?}")];
    println!(
        "{:>8}  {load:<8}  {cpu_text:<24}  {memory:<19}  {statements:.0}",
        pids.len()
    );
    cpu.into_iter().fold(0.0, f64::max)
}

fn sum_metric(deployment: &mut Deployment, name: &str) -> f64 {
    deployment
        .processes()
        .into_iter()
        .map(|process| process.metric(name, ""))
        .sum()
}
