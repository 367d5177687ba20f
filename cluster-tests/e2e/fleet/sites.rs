//! Starts the gateway, groups and agents of the fleet test.

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, eventually, hold,
    rpc::{
        Rpc,
        admin::{CreateGroup, CreateToken, CreatedToken, Nothing},
    },
};

use super::Args;
use crate::herd::Herd;

const ANSWERS_WITHIN: Duration = Duration::from_secs(10);
const ENROLLED_WITHIN: Duration = Duration::from_secs(60);
const TOLD_WITHIN: Duration = Duration::from_secs(2);
/// Number of agents started at once, in one process.
const HERD: usize = 150;
const SETTLED_WITHIN: Duration = Duration::from_secs(120);
/// Raises the enrollment rate limit, because all agents connect from one address.
const LIMITS: &str = "limits: {enrollments_per_second: 1000}\n";

/// Starts a gateway, creates the groups and enrolls their agents.
pub(super) fn start(args: &Args) -> (Site, Vec<Herd>) {
    let site = Site::builder().gateway_file(LIMITS).start();
    let (begun, admin, mut tokens) = (Instant::now(), site.admin(), String::new());
    // Agents are numbered by group, so the first ones belong to the groups that serve sessions.
    let (members, serving) = (args.agents / args.groups, args.called + args.holding);
    assert!(serving <= args.groups, "--called and --holding are more than --groups");
    for number in 0..args.groups {
        let group = format!("site-{number}");
        call::<_, Nothing>(&admin, "Groups/Create", CreateGroup { name: group.clone() });
        let made: CreatedToken = call(&admin, "Tokens/Create", CreateToken { group, org_only: true });
        tokens += &format!("{}\n", made.token).repeat(members);
    }
    let (file, dir) = (site.path("tokens"), site.path("herds"));
    fs::create_dir_all(&dir).expect("the site's directory can be written");
    fs::write(&file, tokens).expect("the site's directory can be written");
    println!("{} groups made after {:.0?}", args.groups, begun.elapsed());
    // One machine cannot run thousands of agents, so those that serve no sessions are frozen once they have
    // reported.
    let (mut herds, all, mut first) = (Vec::new(), members * args.groups, 0);
    while first < all {
        let serves = first < serving * members;
        let count = match first {
            0 => args.called * members,
            // One process per group, because each held session uses one of its file descriptors.
            _ if serves => members,
            _ => HERD.min(all - first),
        };
        let mut herd = Herd::start(&site.url(), &site.ca(), &file, &dir, first, count);
        eventually("these agents have a tunnel", ENROLLED_WITHIN, || {
            (herd.counts().reached == u64::try_from(count).expect("a count")).then_some(())
        });
        if !serves {
            hold("the groups report their state", TOLD_WITHIN, || true);
            herd.freeze();
        }
        herds.push(herd);
        first += count;
    }
    println!("{all} agents were connected after {:.0?}; those of {serving} groups serve", begun.elapsed());
    (site, herds)
}

/// Creates a resource and returns the address on which it listens.
pub(super) fn resource(site: &Site, group: &str, name: &str, target: &str) -> SocketAddr {
    let create = ["resources", "create", name, "--group", group, "--target", target];
    // The newest groups may not be ready yet.
    let made = || site.run(&create).try_json()?["listen"].as_str()?.parse().ok();
    eventually("the resource is created", SETTLED_WITHIN, made).0
}

fn call<Q: prost::Message + 'static, A: prost::Message + Default + 'static>(
    admin: &Rpc,
    method: &str,
    ask: Q,
) -> A {
    admin.call(method, ask, ANSWERS_WITHIN).unwrap_or_else(|failure| panic!("{method}: {failure}"))
}
