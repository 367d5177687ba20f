//! Starts the gateway, groups and agents of the fleet test.

use std::time::{Duration, Instant};

use warren_testkit::{
    Site, eventually,
    rpc::admin::{CreateGroupRequest, EmptyResponse},
    wait::sleep,
};

use super::FleetArgs;
use crate::herd::Herd;

const RPC_TIMEOUT: Duration = Duration::from_secs(10);
const ENROLL_TIMEOUT: Duration = Duration::from_secs(60);
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// Number of agents started at once, in one process.
const AGENTS_PER_HERD: usize = 150;
/// Raises the enrollment rate limit, because all agents connect from one address.
const LIMITS: &str = "limits: {enrollments_per_second: 1000}\n";

/// Starts a gateway, creates the groups and enrolls their agents.
pub(super) fn start_fleet(args: &FleetArgs) -> (Site, Vec<Herd>) {
    let site = Site::builder().gateway_config(LIMITS).start();
    let started = Instant::now();
    let admin = site.admin_client();
    let mut tokens = String::new();
    // Agents are numbered by group, so the first ones belong to the groups that serve sessions.
    let members = args.agents / args.groups;
    let serving = args.called + args.holding;
    assert!(
        serving <= args.groups,
        "--called and --holding are more than --groups"
    );
    for number in 0..args.groups {
        let group = format!("site-{number}");
        let request = CreateGroupRequest {
            name: group.clone(),
        };
        let EmptyResponse {} = admin
            .call("Groups/Create", request, RPC_TIMEOUT)
            .expect("a group");
        tokens += &format!("{}\n", admin.create_token(&group).expect("a token")).repeat(members);
    }
    let file = site.write_file("tokens", &tokens);
    println!(
        "{} groups made after {:.0?}",
        args.groups,
        started.elapsed()
    );
    // One machine cannot run thousands of agents, so those that serve no sessions are frozen once
    // they have reported.
    let mut herds = Vec::new();
    let all = members * args.groups;
    let mut first = 0;
    while first < all {
        let serves = first < serving * members;
        let count = match first {
            0 => args.called * members,
            // One process per group, because each held session uses one of its file descriptors.
            _ if serves => members,
            _ => AGENTS_PER_HERD.min(all - first),
        };
        let mut herd = Herd::start(&site, &file, first, count);
        eventually("these agents have a tunnel", ENROLL_TIMEOUT, || {
            (herd.counts().connected == u64::try_from(count).expect("a count")).then_some(())
        });
        if !serves {
            sleep(REPORT_DELAY);
            herd.freeze();
        }
        herds.push(herd);
        first += count;
    }
    println!(
        "{all} agents were connected after {:.0?}; those of {serving} groups serve",
        started.elapsed()
    );
    (site, herds)
}
