//! Agents whose IP addresses change while they run.

use std::time::Duration;

use warren_testkit::{
    GROUP, Site, eventually, hold,
    netns::{self, Lan},
    target,
};

/// Each side closes a silent connection after 8 s. Until then, the group may still appear healthy.
const FOUND_DEAD_WITHIN: Duration = Duration::from_secs(9);
const FOLLOWED_WITHIN: Duration = Duration::from_secs(60);

/// Returns the number of agents that are active at the gateway and reachable from both of their peers.
fn in_touch(site: &Site) -> usize {
    let status = site.json(&["groups", "status", GROUP]);
    let members = status["members"].as_array().expect("a list");
    members.iter().filter(|member| member["reachable_from"] == 2 && member["status"] == "active").count()
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_group_follows_its_machines_to_other_addresses() {
    netns::within(|| {
        let mut lan = Lan::new();
        let mut site = Site::builder().start();
        let mut hosts: Vec<_> = (0..3).map(|_| lan.host()).collect();
        for (number, host) in (1..).zip(&hosts) {
            // The listen address does not show the agent's real address.
            site.add_agent_in(&host.place().at_any_address(), &format!("agent-{number}"), &[]);
        }
        site.wait_for_members(3);
        for (last, host) in (100..).zip(&mut hosts) {
            host.moves_to(last);
            hold("dead connections time out", FOUND_DEAD_WITHIN, || true);
            eventually("all agents are connected", FOLLOWED_WITHIN, || (in_touch(&site) == 3).then_some(()));
        }
        site.resource("echo", target::echo());
    });
}
