//! Starts the gateway, groups and agents of the fleet test.

use std::time::{Duration, Instant};

use warren_testkit::{
    Site, eventually,
    rpc::{
        RpcClient,
        admin::{CreateGroupRequest, CreateTokenRequest, CreateTokenResponse, EmptyResponse},
    },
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
        call_admin_api::<_, EmptyResponse>(
            &admin,
            "Groups/Create",
            CreateGroupRequest {
                name: group.clone(),
            },
        );
        let created: CreateTokenResponse = call_admin_api(
            &admin,
            "Tokens/Create",
            CreateTokenRequest {
                group,
                org_only: true,
            },
        );
        tokens += &format!("{}\n", created.token).repeat(members);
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

fn call_admin_api<Q: prost::Message + 'static, A: prost::Message + Default + 'static>(
    admin: &RpcClient,
    method: &str,
    request: Q,
) -> A {
    admin
        .call(method, request, RPC_TIMEOUT)
        .unwrap_or_else(|failure| panic!("{method}: {failure}"))
}
