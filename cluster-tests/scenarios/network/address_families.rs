//! Groups form with the default peer settings on dual-stack and IPv6-only hosts, and behind a local
//! proxy. The relay is turned off, because it would hide an address that does not work.

use std::{net::IpAddr, process::Command, time::Duration};

use warren_testkit::{
    LaunchEnv, Site, eventually,
    faults::netns::{self, Host, Lan},
    servers::proxy::{Proxy, ProxyKind},
};

/// Starts an agent without `--peer-listen`, and returns the address that it advertises once it has
/// joined.
fn join(site: &mut Site, host: &Host, extra_args: &[&str]) -> String {
    let name = format!("agent-{}", site.agents.len());
    let data = site.path(&name).join("data").display().to_string();
    let token = site.create_token(&[]);
    let url = site.url();
    let ca = site.ca_path();
    let args = [
        "agent",
        "--name",
        &name,
        "--data-dir",
        &data,
        "--token",
        &token,
        "--gateway",
        &url,
        "--ca",
        &ca,
    ];
    let args = args
        .iter()
        .chain(extra_args)
        .map(ToString::to_string)
        .collect();
    let mut agent = site.launch_agent_in(
        &host.launch_env().with_env("WARREN_NO_PEER_RELAY", "true"),
        &name,
        args,
    );
    let advertised = agent.process.wait_ready()["peer"]
        .as_str()
        .unwrap()
        .to_owned();
    site.agents.push(agent);
    advertised
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn dual_stack_and_ipv6_only_agents_form_a_group() {
    netns::run_isolated(|| {
        let mut lan = Lan::new();
        let hosts = [lan.add_host(), lan.add_host()];
        let add_address = ["addr", "add", "fd77::1/64", "dev", "bridge", "nodad"];
        assert!(
            Command::new("ip")
                .args(add_address)
                .status()
                .unwrap()
                .success()
        );
        hosts[0].run_script("ip addr add fd77::11/64 dev eth0 nodad");
        hosts[1].run_script("ip addr add fd77::12/64 dev eth0 nodad && ip -4 addr flush dev eth0");
        let mut gateway_env = LaunchEnv::default();
        gateway_env.address = "fd77::1".parse::<IpAddr>().unwrap();
        let mut site = Site::builder().gateway_in(gateway_env).start();
        assert_eq!(join(&mut site, &hosts[0], &[]), "[fd77::11]:7400");
        assert_eq!(join(&mut site, &hosts[1], &[]), "[fd77::12]:7400");
        site.wait_for_members(2);
    });
}

#[test]
#[ignore = "needs root, iproute2, nftables and tinyproxy"]
fn agents_behind_local_proxies_form_a_group_without_ipv6() {
    netns::run_isolated(|| {
        let mut lan = Lan::new();
        let mut site = Site::builder().start();
        let hosts = [lan.add_host(), lan.add_host()];
        // The second host has no default route.
        hosts[0].run_script(&format!(
            "ip route add default via {}",
            site.listen_addr().ip()
        ));
        let mut proxies = Vec::new();
        for host in &hosts {
            host.run_script("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6");
            let proxy = host.run_on_host(|| Proxy::start(ProxyKind::Tinyproxy));
            let advertised = join(&mut site, host, &["--proxy", &proxy.authenticated_url()]);
            assert_eq!(advertised, format!("{}:7400", host.address()));
            proxies.push(proxy);
        }
        eventually(
            "both agents reach each other",
            Duration::from_secs(40),
            || {
                site.status()["members"]
                    .as_array()?
                    .iter()
                    .all(|member| member["reachable_from"] == 1)
                    .then_some(())
            },
        );
    });
}
