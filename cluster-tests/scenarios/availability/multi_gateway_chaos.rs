//! Three gateways on PostgreSQL and three agents, under random faults that overlap, while clients
//! edit the config.
//!
//! In the first half of a run the store keeps its commits, and the API must be linearizable. In the
//! second half it also fails over to a lagging replica. Throughout, no acknowledged change may be
//! lost and no port may move. `WARREN_CHAOS_SECONDS` sets the duration, and `SEED` the faults.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use warren_api::v1;
use warren_testkit::{
    GROUP, Postgres, Process, caller, eventually, load, rpc::RpcClient,
    status_oracle::StatusOracle, target, wait::sleep_until,
};

use crate::{
    availability::multi_gateway::{GatewayCluster, address_at_gateway},
    recovery::config_restore::{back_up_agent, restore_agents},
};

const SIZE: usize = 3;
const CALL_TIMEOUT: Duration = Duration::from_secs(12);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// How many resources each client keeps.
const RESOURCES_PER_CLIENT: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillGateway(usize),
    FreezeGateway(usize),
    KillAgent(usize),
    FreezeAgent(usize),
    RestoreAgents,
    StopStore,
    FailOver,
}

/// The changes that the API has acknowledged.
#[derive(Default)]
struct Promises {
    /// The port of each resource that must exist, and `None` for each that must not.
    resources: BTreeMap<String, Option<u16>>,
    revisions: BTreeSet<u64>,
    may_lose_commits: bool,
    unacknowledged: usize,
    violations: Vec<String>,
}

#[test(heavy)]
#[ignore = "needs PostgreSQL"]
fn gateways_on_a_store_that_fails_over_lose_no_acknowledged_change() {
    let seconds = env::var("WARREN_CHAOS_SECONDS").map_or(24, |seconds| seconds.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(load::seed_from_env(1));
    let status = StatusOracle::start();
    let mut cluster = GatewayCluster::new(Postgres::start(&[]), 3, SIZE);
    let echo = cluster.site.create_resource("echo", target::echo());
    let callers = [1, 2, 3].map(|number| {
        load::SessionLoad::opens(
            address_at_gateway(number, echo),
            1,
            Duration::from_millis(500),
        )
    });
    let promises = Mutex::new(Promises::default());
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop_on_panic = StopOnDrop(&stop);
        for client in 0..SIZE {
            let gateways = connect_to_gateways(&cluster);
            let rng = StdRng::from_rng(&mut rng);
            let shared = (&promises, &stop);
            scope.spawn(move || run_client(client, &gateways, rng, shared.0, shared.1));
        }
        inject_faults(
            &mut cluster,
            &mut rng,
            Duration::from_secs(seconds / 2),
            false,
        );
        promises.lock().unwrap().may_lose_commits = true;
        println!(
            "{} changes acknowledged so far",
            promises.lock().unwrap().revisions.len()
        );
        inject_faults(
            &mut cluster,
            &mut rng,
            Duration::from_secs(seconds / 2),
            true,
        );
    });

    let promises = promises.into_inner().unwrap();
    println!(
        "{} changes acknowledged, {} not",
        promises.revisions.len(),
        promises.unacknowledged
    );
    assert!(
        promises.violations.is_empty() && !promises.revisions.is_empty(),
        "{:#?}",
        promises.violations
    );
    wait_until_converged(&cluster);
    drop(callers.map(load::SessionLoad::finish));
    status.assert_holds();
    let listed = cluster.site.api.list(&format!("resources?group={GROUP}"));
    let ports = listed.as_array().unwrap().iter().map(|resource| {
        (
            resource["name"].as_str().unwrap(),
            resource["listen"]
                .as_str()
                .unwrap()
                .parse::<SocketAddr>()
                .unwrap(),
        )
    });
    let ports: BTreeMap<_, _> = ports.collect();
    for (name, port) in &promises.resources {
        assert_eq!(
            ports.get(name.as_str()).map(SocketAddr::port),
            *port,
            "{name}"
        );
        for address in ports
            .get(name.as_str())
            .into_iter()
            .flat_map(|first| [1, 2, 3].map(|number| address_at_gateway(number, *first)))
        {
            eventually(
                "the resource serves at every gateway",
                CONVERGENCE_TIMEOUT,
                || caller::open_echo(address).ok(),
            );
        }
    }
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

fn connect_to_gateways(cluster: &GatewayCluster) -> Vec<RpcClient> {
    let site = &cluster.site;
    let others = cluster
        .others
        .iter()
        .map(|other| other.url.rsplit('/').next().unwrap().parse().unwrap());
    let connect = |address| {
        RpcClient::to_gateway(
            address,
            "127.0.0.1",
            Path::new(&site.ca_path()),
            &site.admin_token(),
        )
    };
    others.chain([site.listen_addr()]).map(connect).collect()
}

/// Creates and deletes resources of its own, and reads the revision, each time through any gateway.
fn run_client(
    client: usize,
    gateways: &[RpcClient],
    mut rng: StdRng,
    promises: &Mutex<Promises>,
    stop: &AtomicBool,
) {
    let target = target::echo().to_string();
    let mut own = Vec::new();
    for number in (0..).take_while(|_| !stop.load(SeqCst)) {
        sleep_until(Instant::now() + Duration::from_millis(rng.random_range(0..400)));
        let gateway = gateways.choose(&mut rng).unwrap();
        let floor = promises
            .lock()
            .unwrap()
            .revisions
            .last()
            .copied()
            .unwrap_or(0);
        if rng.random_bool(0.3) {
            let request = v1::GetConfigRequest {
                group: GROUP.into(),
                revision: None,
            };
            if let Ok(read) =
                gateway.call::<_, v1::ConfigDocument>("Config/Get", request, CALL_TIMEOUT)
            {
                promises.lock().unwrap().require_order(
                    read.revision >= floor,
                    "stale read",
                    read.revision,
                );
            }
            continue;
        }
        let (name, result) = if own.len() > RESOURCES_PER_CLIENT {
            let name: String = own.swap_remove(rng.random_range(0..own.len()));
            promises.lock().unwrap().resources.remove(&name);
            let request = v1::DeleteResourceRequest {
                group: GROUP.into(),
                name: name.clone(),
                ..Default::default()
            };
            let deleted =
                gateway.call::<_, v1::ChangeResponse>("Resources/Delete", request, CALL_TIMEOUT);
            own.extend(
                deleted
                    .as_ref()
                    .is_err_and(|error| error.reason() != "unknown_resource")
                    .then(|| name.clone()),
            );
            (name, deleted.map(|deleted| (deleted.revision, None)))
        } else {
            let name = format!("r{client}-{number}");
            own.push(name.clone());
            let request = v1::Resource {
                group: GROUP.into(),
                name: name.clone(),
                target: Some(target.clone()),
                ..Default::default()
            };
            let created =
                gateway.call::<_, v1::Resource>("Resources/Create", request, CALL_TIMEOUT);
            (
                name,
                created.map(|created| {
                    (
                        created.revision,
                        Some(created.listen().parse::<SocketAddr>().unwrap().port()),
                    )
                }),
            )
        };
        let mut promises = promises.lock().unwrap();
        let Ok((revision, port)) = result else {
            promises.unacknowledged += 1;
            continue;
        };
        let is_new = promises.revisions.insert(revision);
        promises.require_order(
            is_new && revision > floor,
            "revision reused or out of order",
            revision,
        );
        promises.resources.insert(name, port);
    }
}

impl Promises {
    fn require_order(&mut self, holds: bool, what: &str, revision: u64) {
        if !holds && !self.may_lose_commits {
            self.violations.push(format!("{what}: {revision}"));
        }
    }
}

/// Runs rounds of one to three faults at once.
#[expect(clippy::print_stdout, reason = "shows the faults if the test fails")]
fn inject_faults(
    cluster: &mut GatewayCluster,
    rng: &mut StdRng,
    duration: Duration,
    may_fail_over: bool,
) {
    let end = Instant::now() + duration;
    let longest_ms = u64::try_from(duration.as_millis() / 4).unwrap().min(12_000);
    let mut is_first_round = true;
    while Instant::now() < end {
        let backups: Vec<_> = (0..SIZE)
            .map(|agent| back_up_agent(&cluster.site, agent))
            .collect();
        let fails_over =
            may_fail_over && (std::mem::take(&mut is_first_round) || rng.random_bool(0.5));
        if fails_over {
            cluster.postgres.create_lagging_replica();
        }
        sleep_until(
            Instant::now()
                + Duration::from_millis(rng.random_range(longest_ms / 4..longest_ms / 2)),
        );
        let faults = choose_faults(rng, fails_over);
        println!("{faults:?}");
        faults
            .iter()
            .for_each(|fault| begin(cluster, *fault, &backups));
        sleep_until(Instant::now() + Duration::from_millis(rng.random_range(0..longest_ms)));
        faults.iter().for_each(|fault| finish(cluster, *fault));
        // The next round may restore the agents, so the store must have every change again.
        if fails_over {
            wait_until_converged(cluster);
        }
    }
}

/// Returns at most one fault each for the store, the gateways and the agents, in the order in which
/// they end.
fn choose_faults(rng: &mut StdRng, fails_over: bool) -> Vec<Fault> {
    let [gateway, agent] = [0; 2].map(|_| rng.random_range(0..SIZE));
    let store = if fails_over {
        Some(Fault::FailOver)
    } else {
        rng.random_bool(0.25).then_some(Fault::StopStore)
    };
    let at_gateway = [
        Some(Fault::KillGateway(gateway)),
        Some(Fault::FreezeGateway(gateway)),
        None,
    ];
    // Restoring the agents during a failover could destroy the last copy of a change.
    let restore = (!fails_over).then_some(Fault::RestoreAgents);
    let at_agent = [
        Some(Fault::KillAgent(agent)),
        Some(Fault::FreezeAgent(agent)),
        restore,
        None,
    ];
    [
        store,
        *at_gateway.choose(rng).unwrap(),
        *at_agent.choose(rng).unwrap(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn gateway_process(cluster: &mut GatewayCluster, index: usize) -> &mut Process {
    if index == 0 {
        &mut cluster.site.gateway
    } else {
        &mut cluster.others[index - 1].process
    }
}

fn begin(cluster: &mut GatewayCluster, fault: Fault, backups: &[PathBuf]) {
    match fault {
        Fault::KillGateway(index) => gateway_process(cluster, index).kill(),
        Fault::FreezeGateway(index) => gateway_process(cluster, index).freeze(),
        Fault::KillAgent(index) => cluster.site.agents[index].process.kill(),
        Fault::FreezeAgent(index) => cluster.site.agents[index].process.freeze(),
        Fault::RestoreAgents => restore_agents(
            &mut cluster.site,
            &backups
                .iter()
                .map(AsRef::as_ref)
                .enumerate()
                .collect::<Vec<_>>(),
        ),
        Fault::StopStore => cluster.postgres.stop(),
        Fault::FailOver => cluster.postgres.fail_over(),
    }
}

fn finish(cluster: &mut GatewayCluster, fault: Fault) {
    match fault {
        Fault::KillGateway(0) => cluster.site.restart_gateway(),
        Fault::KillGateway(index) => cluster.others[index - 1].restart(&cluster.site),
        Fault::FreezeGateway(index) => gateway_process(cluster, index).thaw(),
        Fault::KillAgent(index) => cluster.site.agents[index].restart(),
        Fault::FreezeAgent(index) => cluster.site.agents[index].process.thaw(),
        Fault::RestoreAgents => {}
        Fault::StopStore => cluster.postgres.launch(),
        Fault::FailOver => cluster.postgres.promote(),
    }
}

/// Waits until all agents vote, and the group accepts a change.
fn wait_until_converged(cluster: &GatewayCluster) {
    let site = &cluster.site;
    let edit = [
        "resources",
        "create",
        "probe",
        "--group",
        GROUP,
        "--target",
        "db:1",
    ];
    eventually("the group converges", CONVERGENCE_TIMEOUT, || {
        let status = site.try_status()?;
        let voters = status["members"]
            .as_array()?
            .iter()
            .filter(|member| member["role"] == "voter" || member["role"] == "leader");
        let is_whole = voters.filter(|member| member["status"] == "active").count() == SIZE;
        site.run(&edit);
        (is_whole
            && site
                .run(&["resources", "delete", "probe", "--group", GROUP])
                .code
                == 0)
            .then_some(())
    });
}
