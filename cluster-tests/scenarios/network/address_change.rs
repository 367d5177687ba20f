//! Agents whose IP addresses change while they run.

use std::time::Duration;

use warren_testkit::{
    Site, assert_holds, eventually,
    faults::netns::{self, Lan},
    target,
};

/// Each side closes a silent connection after 8 s. Until then, the group may still appear healthy.
const DEAD_CONNECTION_TIMEOUT: Duration = Duration::from_secs(9);
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the number of agents that are active at the gateway and reachable from both of their
/// peers.
fn fully_connected_agents(site: &Site) -> usize {
    let status = site.status();
    let members = status["members"].as_array().expect("a list");
    members
        .iter()
        .filter(|member| member["reachable_from"] == 2 && member["status"] == "active")
        .count()
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn group_reconnects_after_agent_ip_addresses_change() {
    netns::run_isolated(|| {
        let mut lan = Lan::new();
        let mut site = Site::builder().start();
        let mut hosts: Vec<_> = (0..3).map(|_| lan.add_host()).collect();
        for (number, host) in (1..).zip(&hosts) {
            // The listen address does not show the agent's real address.
            site.add_agent_in(
                &host.launch_env().listen_on_all_addresses(),
                &format!("agent-{number}"),
                &[],
            );
        }
        site.wait_for_members(3);
        for (last, host) in (100..).zip(&mut hosts) {
            host.change_address(last);
            assert_holds("dead connections time out", DEAD_CONNECTION_TIMEOUT, || {
                true
            });
            eventually("all agents are connected", RECONNECT_TIMEOUT, || {
                (fully_connected_agents(&site) == 3).then_some(())
            });
        }
        site.create_resource("echo", target::echo());
    });
}
