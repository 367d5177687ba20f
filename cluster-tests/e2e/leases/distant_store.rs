//! `e2e distant_store`: what a lease costs at two gateways whose PostgreSQL server is some way off.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use warren_testkit::{Postgres, faults::relay::Relay, load::median};

use super::{rest_client::RestClient, start_deployment};

/// At this RTT, the gateways' own time hardly counts.
const FAR_RTT: Duration = Duration::from_millis(50);
/// As in another availability zone.
const NEAR_RTT: Duration = Duration::from_millis(2);
const SAMPLES: usize = 25;
const CLIENTS: usize = 16;
const LOAD_TIME: Duration = Duration::from_secs(6);

pub(crate) fn run_benchmark() {
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
    postgres.create_database("warren");
    let link = Relay::start(([127, 0, 0, 1], postgres.port()).into());
    let store = format!(
        "postgres://warren@{}/warren?sslmode=disable",
        link.address()
    );

    let (deployment, resource) = start_deployment(&store);
    let addresses = deployment.addresses();
    let connect = |client: usize| RestClient::connect(&deployment.site, addresses[client % 2]);

    // This also opens the store's connections, and prepares their statements.
    link.set_delay(NEAR_RTT / 2);
    let end = Instant::now() + LOAD_TIME;
    let leases: usize = thread::scope(|scope| {
        let spawn_client = |mut api| {
            let resource = &resource;
            scope.spawn(move || {
                let leases = std::iter::repeat_with(|| time_lease(&mut api, resource));
                leases.take_while(|_| Instant::now() < end).count()
            })
        };
        let clients = Vec::from_iter((0..CLIENTS).map(connect).map(spawn_client));
        clients
            .into_iter()
            .map(|client| client.join().expect("every lease succeeds"))
            .sum()
    });
    let rate = leases as f64 / LOAD_TIME.as_secs_f64();
    println!("store {NEAR_RTT:?} away, {CLIENTS} clients: {rate:.0} leases per second");

    link.set_delay(FAR_RTT / 2);
    let mut api = connect(0);
    let samples = Vec::from_iter((0..SAMPLES).map(|_| time_lease(&mut api, &resource)));
    for (index, call) in ["create", "release"].into_iter().enumerate() {
        let round_trips =
            Vec::from_iter(samples.iter().map(|it| it[index].div_duration_f64(FAR_RTT)));
        let round_trips = median(&round_trips).unwrap_or_default();
        println!("store {FAR_RTT:?} away, one client: {round_trips:.1} round trips to {call}");
    }
}

/// Returns how long it takes to create a lease, and to release it.
fn time_lease(api: &mut RestClient, resource: &str) -> [Duration; 2] {
    static NEXT_KEY: AtomicUsize = AtomicUsize::new(0);
    let key = NEXT_KEY.fetch_add(1, Relaxed).to_string();
    let request = json!({ "resource": resource, "ttl": "300s", "dedicated_port": true });

    let start = Instant::now();
    let lease = api.call("POST", "leases", &key, &request);
    let created = start.elapsed();

    let id = lease["caller"]["id"].as_str().expect("a caller ID");
    api.call("DELETE", &format!("leases/{id}"), "", &Value::Null);
    [created, start.elapsed() - created]
}
