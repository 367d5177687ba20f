//! `e2e lease_soak`: leases as the SDKs request them, at two gateways on PostgreSQL, until every kind
//! of record that they leave behind has reached its retention.
//!
//! Memory and the store must level off, and the administrative records from before must survive.

use std::{
    process::{Command, ExitCode},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::Instant,
};

use serde_json::{Value, json};
use warren_testkit::{Deployment, Postgres, Site, caller};

use super::{rest_client::RestClient, start_deployment};
use crate::process::run_checked;

const ROUNDS: usize = 20;
/// From the highest value up to three quarters of the run, to the highest after that.
const MAX_GROWTH: f64 = 1.1;
/// One in this many leases is used, at the other gateway.
const LEASES_PER_SESSION: usize = 100;

#[derive(Debug, clap::Args)]
pub(crate) struct SoakArgs {
    #[arg(long, default_value_t = 1_000_000)]
    leases: usize,
    #[arg(long, default_value_t = 16)]
    clients: usize,
}

pub(crate) fn run_command(args: &SoakArgs) -> ExitCode {
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let (mut deployment, resource) = start_deployment(&store);
    let addresses = deployment.addresses();
    let sign_up = |site: &Site| {
        RestClient::connect(site, addresses[0]).call(
            "POST",
            "customers",
            "sign-up",
            &json!({ "name": "acme" }),
        )
    };
    let list_audit = |site: &Site| site.run_list(&["audit", "list"]);
    let before = (sign_up(&deployment.site), list_audit(&deployment.site));

    println!(" leases  leases/s  gateway MiB  store MiB");
    let mut samples = Vec::new();
    let per_round = args.leases / ROUNDS;
    for round in 0..ROUNDS {
        let started = Instant::now();
        let next = AtomicUsize::new(round * per_round);
        let end = (round + 1) * per_round;
        thread::scope(|scope| {
            for gateway in (0..args.clients).map(|client| client % 2) {
                let mut api = RestClient::connect(&deployment.site, addresses[gateway]);
                let numbers = std::iter::repeat_with(|| next.fetch_add(1, Relaxed))
                    .take_while(|number| *number < end);
                let resource = &resource;
                scope.spawn(move || {
                    numbers.for_each(|number| run_lease(&mut api, resource, number, 1 - gateway))
                });
            }
        });
        let rate = per_round as f64 / started.elapsed().as_secs_f64();
        let memory = deployment
            .processes()
            .iter()
            .map(|process| process.anonymous_rss_bytes() >> 20)
            .max()
            .unwrap_or_default();
        let size = store_bytes(&postgres, &store) >> 20;
        println!("{end:>7}  {rate:>8.0}  {memory:>11}  {size:>9}");
        samples.push([memory, size]);
    }

    let after = (sign_up(&deployment.site), list_audit(&deployment.site));
    assert_eq!(
        before, after,
        "the saved response or the audit log has changed"
    );
    let (earlier, later) = samples.split_at(ROUNDS * 3 / 4);
    let peak = |samples: &[[u64; 2]], kind: usize| {
        samples
            .iter()
            .map(|sample| sample[kind])
            .max()
            .unwrap_or_default() as f64
    };
    let [memory, size] = [0, 1].map(|kind| peak(later, kind) / peak(earlier, kind));
    println!(
        "growth in the last quarter: memory {memory:.2}, store {size:.2}; no administrative record was lost"
    );
    ExitCode::from(u8::from(memory.max(size) > MAX_GROWTH))
}

fn run_lease(api: &mut RestClient, resource: &str, number: usize, other_gateway: usize) {
    let name = format!("lease-{number:032x}");
    let request =
        json!({ "name": name, "resource": resource, "ttl": "300s", "dedicated_port": true });
    let lease = api.call("POST", "leases", &name, &request);
    if number.is_multiple_of(LEASES_PER_SESSION) {
        let port = lease["endpoints"][0]["port"]
            .as_u64()
            .and_then(|port| port.try_into().ok());
        let address = Deployment::port_address(other_gateway, port.expect("a port"));
        caller::open_echo(address).expect("the port is open at every gateway");
    }
    let id = lease["caller"]["id"].as_str().expect("a caller ID");
    api.call("DELETE", &format!("leases/{id}"), "", &Value::Null);
}

fn store_bytes(postgres: &Postgres, url: &str) -> u64 {
    let mut psql = Command::new(postgres.tool_path("psql"));
    psql.args([
        "-XAt",
        url,
        "-c",
        "SELECT pg_database_size(current_database())",
    ]);
    run_checked(&mut psql).trim().parse().expect("a size")
}
