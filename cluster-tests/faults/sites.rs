//! Builds test sites in which a fault can be injected into individual agents.

use warren_testkit::{
    LaunchEnv, Relay, Site,
    faults::netns::{Host, Lan},
};

/// A gateway, and agents on separate hosts of a new network. The relay is off, so that a partition
/// between hosts separates the members.
pub(super) fn site_on_separate_hosts(count: usize) -> (Site, Vec<Host>) {
    let mut lan = Lan::new();
    let mut site = Site::builder().start();
    let hosts: Vec<_> = (0..count).map(|_| lan.add_host()).collect();
    for (number, host) in (1..).zip(&hosts) {
        site.add_agent_in(
            &host.launch_env(),
            &format!("agent-{number}"),
            &["--no-peer-relay"],
        );
    }
    site.wait_for_members(count);
    (site, hosts)
}

/// Three agents. The first one reaches the gateway only through the relay.
pub(super) fn site_with_one_agent_behind_relay() -> (Site, Relay) {
    let mut site = Site::builder().start();
    let relay = Relay::start(site.listen_addr());
    site.add_agent_through(&relay, "agent-1", &[]);
    (add_two_agents(site), relay)
}

/// Starts three agents. The first bootstraps the group and runs in the environment that `setup`
/// returns.
pub(super) fn site_with_custom_first_agent<T>(
    setup: impl FnOnce(&Site) -> (T, LaunchEnv),
) -> (Site, T) {
    let mut site = Site::builder().start();
    let (fixture, place) = setup(&site);
    site.add_agent_in(&place, "agent-1", &[]);
    (add_two_agents(site), fixture)
}

fn add_two_agents(mut site: Site) -> Site {
    for name in ["agent-2", "agent-3"] {
        site.add_agent(name, &[]);
    }
    site.wait_for_members(3);
    site
}
