//! Compares Warren with HAProxy while one of three agents is faulty but not dead:
//! `e2e gray_failures`.
//!
//! Each cell of the table has its own network, processes and target, so the cells of a row can run
//! at the same time.

use std::{
    net::{IpAddr, SocketAddr},
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use warren_testkit::{
    faults::netns::{self, Host, Lan},
    load::Latencies,
    requirements::{Requirement, require},
    status_oracle::{CallResult, StatusOracle, Witness},
    thread_group::run_parallel,
    wait::{sleep_until, uptime},
};

use crate::chaos::parse_duration;

mod application;
mod callers;
mod deployment;
pub(crate) mod soak;

use application::{Application, Failure};
use callers::{Call, call_at_rate, get};
use deployment::{Balancer, Deployment};

/// How long the load runs before the fault begins.
const WARM_UP: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct GrayFailureArgs {
    /// The rows to run [default: all]
    rows: Vec<Fault>,
    /// How long each fault lasts
    #[arg(long, default_value = "40s", value_parser = parse_duration)]
    duration: Duration,
    /// How many rows run at the same time
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
}

/// What is wrong with the first agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Fault {
    /// 300 ms RTT to the target
    Latency,
    /// 15% packet loss to and from the target
    Loss,
    /// 1 Mbit/s uplink, with ten responses of 100 KB per second
    Uplink,
    /// The process is stopped for 90% of each second
    Stopped,
    /// The link is down for 5 s in every 10
    Flapping,
    /// The process is killed and restarted every 6 s
    Crashing,
    /// The host drops all packets
    BlackHole,
    /// The target accepts its connections, then hangs
    Hangs,
    /// The target accepts its connections, then resets them
    Resets,
    /// The target answers its requests with 503
    #[value(name = "503")]
    Unavailable,
}

/// What callers saw during a fault.
#[derive(Debug, Clone, Copy)]
struct Measurement {
    /// The percentage of all requests that the faulty agent served successfully.
    faulty_percent: f64,
    error_percent: f64,
    /// In seconds, including failed requests.
    p99_s: f64,
}

pub(crate) fn run_command(args: &GrayFailureArgs) -> ExitCode {
    let programs = ["haproxy", "iptables", "nft", "tc"].map(Requirement::Program);
    require(&[&programs[..], &[Requirement::Namespaces]].concat());
    let rows = if args.rows.is_empty() {
        Fault::value_variants()
    } else {
        &args.rows
    };
    println!(
        "Cells: share served by the faulty agent / errors / p99. Ratios to HAProxy: TCP, HTTP.\n"
    );
    println!(
        "| Fault | Warren TCP | Warren HTTP | HAProxy | Error ratio | p99 ratio |\n|---|---|---|---|---|---|"
    );
    // Rows start together, so that one row's setup does not disturb another's measurement.
    for batch in rows.chunks(args.jobs.into()) {
        let results = run_parallel(batch.len(), batch.len(), |index| {
            measure_row(batch[index], args.duration)
        });
        for (&fault, row) in batch.iter().zip(results) {
            print_row(fault, row);
        }
    }
    ExitCode::SUCCESS
}

fn measure_row(fault: Fault, duration: Duration) -> [Measurement; 3] {
    thread::scope(|scope| {
        let cells =
            [Balancer::WarrenTcp, Balancer::WarrenHttp, Balancer::Haproxy].map(|balancer| {
                scope.spawn(move || netns::run_isolated(|| measure_cell(balancer, fault, duration)))
            });
        cells.map(|cell| cell.join().expect("the measurement completes"))
    })
}

fn measure_cell(balancer: Balancer, fault: Fault, duration: Duration) -> Measurement {
    let status = StatusOracle::start();
    let witness = &Witness::current();
    let mut lan = Lan::new();
    let hosts = [lan.add_host(), lan.add_host(), lan.add_host()];
    let mut target_host = lan.add_host();
    let target_ip = target_host.address();
    let application = target_host.run_on_host(|| Application::start(target_ip));
    let mut deployment = Deployment::start(balancer, &hosts, application.address);
    let entry = deployment.entry;

    let warm_up = fault.send_requests(witness, entry, Instant::now() + WARM_UP);
    assert!(
        warm_up.iter().any(|call| call.result.is_some()),
        "{balancer:?} serves nothing without a fault"
    );
    let end = Instant::now() + duration;
    let calls = thread::scope(|scope| {
        let load = scope.spawn(|| fault.send_requests(witness, entry, end));
        fault.inject(
            &hosts[0],
            &mut target_host,
            &application,
            &mut deployment,
            end,
        );
        load.join().expect("the load completes")
    });
    if balancer != Balancer::Haproxy {
        status.assert_holds();
    }
    Measurement::from_calls(&calls, hosts[0].address())
}

impl Fault {
    /// Sends requests until `end`. The result of a successful one is the address of the agent that
    /// served it.
    fn send_requests(
        self,
        witness: &Witness,
        entry: SocketAddr,
        end: Instant,
    ) -> Vec<Call<Option<IpAddr>>> {
        let rate = if self == Self::Uplink { 10.0 } else { 15.0 };
        let path = if self == Self::Uplink { "/large" } else { "/" };
        call_at_rate(rate, end, |_| {
            let started = uptime();
            let response = get(None, entry, path, REQUEST_TIMEOUT);
            let result = match &response {
                Ok(response) => CallResult::from_http_status(response.status),
                Err(error) => CallResult::from_error(error),
            };
            witness.record_call(entry, started, result);
            if result != CallResult::Served {
                return None;
            }
            response.ok()?.body.trim_end().parse().ok()
        })
    }

    /// Starts the fault. A periodic one is repeated until `end`.
    fn inject(
        self,
        host: &Host,
        target_host: &mut Host,
        application: &Application,
        deployment: &mut Deployment,
        end: Instant,
    ) {
        let source = Some(host.address());
        match self {
            Self::Latency => target_host.delay_packets_from(host, Duration::from_millis(300)),
            Self::Loss => {
                target_host.lose_packets_from(host, 15);
                host.lose_packets_from(target_host, 15);
            }
            Self::Uplink => host.run_script(
                "tc qdisc replace dev eth0 root tbf rate 1mbit burst 16kb latency 400ms",
            ),
            Self::Stopped => repeat(Duration::from_secs(1), end, |start| {
                deployment.freeze_first_agent();
                sleep_until(start + Duration::from_millis(900));
                deployment.thaw_first_agent();
            }),
            Self::Flapping => repeat(Duration::from_secs(10), end, |start| {
                host.isolate();
                sleep_until(start + Duration::from_secs(5));
                host.heal();
            }),
            Self::Crashing => repeat(Duration::from_secs(6), end, |_| {
                deployment.restart_first_agent(host)
            }),
            Self::BlackHole => host.isolate(),
            Self::Hangs => application.fail(Failure::Hang, source),
            Self::Resets => application.fail(Failure::Reset, source),
            Self::Unavailable => application.fail(Failure::Unavailable, source),
        }
    }
}

/// Calls `action` with the start time of each period that starts before `end`.
fn repeat(period: Duration, end: Instant, mut action: impl FnMut(Instant)) {
    let mut start = Instant::now();
    while start < end {
        sleep_until(start);
        action(start);
        start += period;
    }
}

impl Measurement {
    fn from_calls(calls: &[Call<Option<IpAddr>>], faulty: IpAddr) -> Self {
        let percent_with = |result| {
            100.0 * calls.iter().filter(|call| call.result == result).count() as f64
                / calls.len() as f64
        };
        let latencies: Latencies = calls.iter().map(|call| call.latency).collect();
        Self {
            faulty_percent: percent_with(Some(faulty)),
            error_percent: percent_with(None),
            p99_s: latencies.quantile(0.99).as_secs_f64(),
        }
    }
}

fn print_row(fault: Fault, row: [Measurement; 3]) {
    let [tcp, http, haproxy] = row;
    let name = fault.to_possible_value().expect("every fault has a name");
    let cells = row.map(|cell| {
        format!(
            "{:.1}% / {:.1}% / {:.2} s",
            cell.faulty_percent, cell.error_percent, cell.p99_s
        )
    });
    let errors = [tcp, http].map(|cell| format_ratio(cell.error_percent, haproxy.error_percent));
    let latencies = [tcp, http].map(|cell| format_ratio(cell.p99_s, haproxy.p99_s));
    println!(
        "| {} | {} | {} | {} |",
        name.get_name(),
        cells.join(" | "),
        errors.join(", "),
        latencies.join(", ")
    );
}

/// Returns `-` if both figures are zero, and `inf` if only HAProxy's is.
fn format_ratio(warren: f64, haproxy: f64) -> String {
    let ratio = warren / haproxy;
    if ratio.is_nan() {
        "-".to_owned()
    } else {
        format!("{ratio:.2}")
    }
}
