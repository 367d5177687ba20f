//! Starts the cluster of a chaos run. Each agent has one relay for its tunnels and one for
//! connections from its peers.

use warren_testkit::{
    AgentProcess, Relay, Site,
    faults::netns::{self, Wan},
    ports,
};

use super::{Options, schedule::CERTIFICATE_LIFETIME};
use crate::{cluster::Cluster, oracle::ledger::DRAIN_TIMEOUT};

/// Detailed logs, so that a logged secret is found.
const LOG_FILTER: &str = "info,warren_admin=debug,warren_gateway=debug,warren_proxy=debug,warren_fleet=debug,warren_records=debug,warren_access=debug,warren_ports=debug,warren_enroll=debug,warren_agent=debug,warren_exec=debug,warren_files=debug,warren_secrets=debug,warren_group=debug,warren_identity=debug";
/// Denied addresses: the first by the agents' egress policy, the second by the group config.
pub(super) const EGRESS_DENIED_IP: &str = "127.0.0.2";
pub(super) const GROUP_DENIED_IP: &str = "127.0.0.3";

/// An agent and its relays.
#[derive(Debug)]
pub(super) struct RelayedAgent {
    pub(super) agent: AgentProcess,
    tunnels: Relay,
    peers: Relay,
}

/// Returns the cluster, and the registration token of each member.
pub(super) fn start_cluster(options: &Options) -> (Cluster, Vec<String>) {
    let wan = options
        .uplink
        .map(|uplink| Wan::new(uplink.link, uplink.bbr));
    let config = format!(
        "certificate_lifetime: {CERTIFICATE_LIFETIME:?}\naliases: [{}]\n",
        Wan::REMOTE_IP
    );
    let site = Site::builder()
        .gateway_args(&[
            "--drain-timeout",
            &format!("{DRAIN_TIMEOUT:?}"),
            "--log",
            LOG_FILTER,
        ])
        .gateway_config(&config)
        .start();
    site.write_file(
        "agent.yaml",
        &format!("egress:\n  allow: ['*']\n  deny: [{EGRESS_DENIED_IP}/32]\n"),
    );
    let mut cluster = Cluster::new(site);
    cluster.wan = wan;
    let mut tokens = Vec::new();
    for number in 1..=options.members {
        let token = cluster.site.create_token(&[]);
        let name = format!("agent-{number}");
        let mut member = launch_agent(&cluster, &name, &name, &token);
        member.agent.id = member.agent.process.wait_for_id();
        cluster.site.agents.push(member.agent);
        cluster.tunnels.push(member.tunnels);
        cluster.peers.push(member.peers);
        tokens.push(token);
    }
    cluster.site.wait_for_members(options.members);
    // This must be done before such a resource exists, because members probe each resource that
    // they know.
    let admin = cluster.site.admin_client();
    let config = admin.get_config().expect("the group's config");
    let document = format!(
        "{}\ndestinations:\n  deny: [{GROUP_DENIED_IP}/32]\n",
        config.document.trim_end()
    );
    admin
        .set_config(document, Some(config.revision))
        .expect("edit config of a healthy group");
    (cluster, tokens)
}

/// Starts an agent in the directory `dir`, without waiting for it to become ready.
pub(super) fn launch_agent(cluster: &Cluster, dir: &str, name: &str, token: &str) -> RelayedAgent {
    let site = &cluster.site;
    let gateway = site.listen_addr();
    let tunnels = cluster.at_far_end(|| Relay::start(gateway));
    let listen = ports::reserve_on(netns::local_ip());
    let peers = Relay::start(listen);
    let args = [
        "agent".to_owned(),
        "--data-dir".to_owned(),
        site.path(dir).join("data").display().to_string(),
        format!("--name={name}"),
        format!("--config={}", site.path("agent.yaml").display()),
        "--token".to_owned(),
        token.to_owned(),
        format!("--gateway={}", tunnels.url()),
        format!("--ca={}", site.ca_path()),
        format!("--peer-listen={listen}"),
        format!("--peer-advertise={}", peers.address()),
        "--metrics=127.0.0.1:0".to_owned(),
        format!("--drain-timeout={DRAIN_TIMEOUT:?}"),
        format!("--log={LOG_FILTER}"),
    ];
    RelayedAgent {
        agent: site.launch_agent(dir, args.to_vec(), &[]),
        tunnels,
        peers,
    }
}
