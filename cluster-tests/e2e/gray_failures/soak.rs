//! Checks that the gateway ejects none of three healthy agents, whatever callers and targets do:
//! `e2e ejection_soak`.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{Site, target, wait::sleep_until};

use super::{
    REQUEST_TIMEOUT,
    application::{Application, Failure},
    callers::{call_at_rate, connect, get},
    repeat,
};
use crate::chaos::parse_duration;

const EJECTIONS_METRIC: &str = "warren_gateway_ejections_total";
const EJECTION_LOG_TEXT: &str = "agent ejected";
/// How often the shared outage recurs. A shorter run has one outage.
const OUTAGE_PERIOD: Duration = Duration::from_secs(300);
const MAX_POLL_TIME_S: u32 = 25;
/// The bad caller sends this many requests of one kind in a row.
const BAD_REQUEST_RUN: u32 = 20;
const BAD_PATHS: [&str; 4] = ["/status/400", "/status/500", "/status/404", "/reset"];

#[derive(Debug, clap::Args)]
pub(crate) struct SoakArgs {
    /// How long the traffic runs, such as 90s, 10m or 1h
    #[arg(long, default_value = "30m", value_parser = parse_duration)]
    duration: Duration,
}

/// One kind of traffic to one resource.
struct Workload {
    name: String,
    /// Calls per second.
    rate: f64,
    /// Makes the call with a sequence number, and returns whether it went as it does without
    /// Warren.
    call: Box<dyn Fn(u32) -> bool + Sync>,
}

pub(crate) fn run_command(args: &SoakArgs) -> ExitCode {
    let mut site = Site::with_agents(3);
    let unstable = Application::start(Ipv4Addr::LOCALHOST.into());
    let workloads = create_workloads(&site, unstable.address);
    let end = Instant::now() + args.duration;
    let results = thread::scope(|scope| {
        let mut running = Vec::new();
        for workload in &workloads {
            running.push(scope.spawn(move || call_at_rate(workload.rate, end, &workload.call)));
        }
        let period = OUTAGE_PERIOD.min(args.duration);
        repeat(period, end, |start| {
            fail_and_recover(&unstable, start, period, end)
        });
        running
            .into_iter()
            .map(|load| load.join().expect("the load completes"))
            .collect::<Vec<_>>()
    });

    println!("| Traffic | Calls | As expected |\n|---|---|---|");
    let mut all_ran = true;
    for (workload, calls) in workloads.iter().zip(results) {
        let expected = calls.iter().filter(|call| call.result).count();
        println!("| {} | {} | {expected} |", workload.name, calls.len());
        all_ran &= expected > 0;
    }
    let counted = site.gateway.metric(EJECTIONS_METRIC, "") as u64;
    let log = site.gateway.log();
    let logged: Vec<&str> = log
        .lines()
        .filter(|line| line.contains(EJECTION_LOG_TEXT))
        .collect();
    println!("\nEjections: {counted} counted, {} logged", logged.len());
    // A panic makes the site keep its logs.
    assert!(
        counted == 0 && logged.is_empty(),
        "a healthy agent was ejected:\n{}",
        logged.join("\n")
    );
    assert!(all_ran, "one kind of traffic never reached its target");
    ExitCode::SUCCESS
}

/// Fails for all agents in each way for a sixth of `period`, with healthy time before and after.
fn fail_and_recover(application: &Application, start: Instant, period: Duration, end: Instant) {
    let step = period / 6;
    for (number, failure) in (1..).zip([Failure::Unavailable, Failure::Reset, Failure::Hang]) {
        sleep_until(end.min(start + step * number));
        application.fail(failure, None);
    }
    sleep_until(end.min(start + step * 4));
    application.recover();
}

fn create_workloads(site: &Site, unstable: SocketAddr) -> Vec<Workload> {
    let mut workloads = Vec::new();
    let mut add = |resource: &str, traffic: &str, rate, call| {
        workloads.push(Workload {
            name: format!("{resource}: {traffic}"),
            rate,
            call,
        });
    };
    let stable = Application::start(Ipv4Addr::LOCALHOST.into()).address;
    // With `sticky`, one agent gets all of the bad caller's requests.
    for (name, args) in [
        ("tcp", &[][..]),
        ("http", &["--http", "on"]),
        ("sticky", &["--http", "on", "--policy", "sticky"]),
    ] {
        let entry = site.create_resource_with(name, stable, args);
        add(
            name,
            "ordinary requests",
            6.0,
            Box::new(move |number| send_ordinary_request(entry, number)),
        );
        add(
            name,
            "bad requests",
            3.0,
            Box::new(move |number| send_bad_request(entry, number)),
        );
        add(
            name,
            "long polls",
            0.5,
            Box::new(move |number| send_long_poll(entry, number)),
        );
        add(
            name,
            "early disconnects",
            1.0,
            Box::new(move |number| disconnect_early(entry, number)),
        );
    }
    for (name, args) in [
        ("unstable-tcp", &[][..]),
        ("unstable-http", &["--http", "on"]),
    ] {
        let entry = site.create_resource_with(name, unstable, args);
        add(
            name,
            "shared outages",
            6.0,
            Box::new(move |number| send_ordinary_request(entry, number)),
        );
    }
    let silent = site.create_resource("silent", start_greeter(""));
    add(
        "silent",
        "no response by design",
        1.0,
        Box::new(move |number| send_without_response(silent, number)),
    );
    for (name, greeting) in [
        ("ssh", "SSH-2.0-Example_1.0\r\n"),
        ("smtp", "220 mail.example.com ESMTP\r\n"),
    ] {
        let entry = site.create_resource(name, start_greeter(greeting));
        add(
            name,
            "greetings",
            2.0,
            Box::new(move |_| read_greeting(entry).is_ok_and(|line| line == greeting)),
        );
    }
    workloads
}

/// Starts a server that sends `greeting`, and then only reads.
fn start_greeter(greeting: &'static str) -> SocketAddr {
    target::serve(move |mut socket| {
        socket.write_all(greeting.as_bytes())?;
        io::copy(&mut socket, &mut io::sink()).map(drop)
    })
}

/// Callers without a token are identified by their addresses.
fn caller_address(caller: u8) -> Option<IpAddr> {
    Some(Ipv4Addr::new(127, 0, 1, caller).into())
}

fn send_ordinary_request(entry: SocketAddr, number: u32) -> bool {
    let source = caller_address(10 + (number % 16) as u8);
    get(source, entry, "/", REQUEST_TIMEOUT).is_ok_and(|response| response.status == 200)
}

fn send_bad_request(entry: SocketAddr, number: u32) -> bool {
    let path = BAD_PATHS[(number / BAD_REQUEST_RUN) as usize % BAD_PATHS.len()];
    match get(caller_address(1), entry, path, REQUEST_TIMEOUT) {
        Ok(response) if path == "/reset" => response.status == 502,
        Ok(response) => path == format!("/status/{}", response.status),
        Err(_) => path == "/reset",
    }
}

fn send_long_poll(entry: SocketAddr, number: u32) -> bool {
    let seconds = 1 + number * 7 % MAX_POLL_TIME_S;
    let timeout = REQUEST_TIMEOUT + Duration::from_secs(seconds.into());
    get(
        caller_address(2),
        entry,
        &format!("/poll/{seconds}"),
        timeout,
    )
    .is_ok_and(|response| response.status == 200)
}

/// Disconnects before sending anything, or before the response.
fn disconnect_early(entry: SocketAddr, number: u32) -> bool {
    match number % 3 {
        0 => connect(caller_address(3), entry, REQUEST_TIMEOUT).is_ok(),
        1 => get(caller_address(3), entry, "/", Duration::from_millis(20)).is_err(),
        _ => get(caller_address(3), entry, "/poll/5", Duration::from_secs(2)).is_err(),
    }
}

/// Sends a line, as a log shipper does, and keeps the connection open for up to 15 seconds.
fn send_without_response(entry: SocketAddr, number: u32) -> bool {
    let Ok(mut socket) = connect(None, entry, Duration::from_secs((1 + number % 15).into())) else {
        return false;
    };
    socket.write_all(b"event\n").is_ok()
        && socket
            .read_exact(&mut [0])
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

fn read_greeting(entry: SocketAddr) -> io::Result<String> {
    let mut socket = connect(None, entry, REQUEST_TIMEOUT)?;
    let mut line = String::new();
    BufReader::new(&socket).read_line(&mut line)?;
    socket.write_all(b"QUIT\r\n")?;
    Ok(line)
}
