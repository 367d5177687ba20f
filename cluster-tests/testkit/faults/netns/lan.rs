//! A virtual LAN of network namespaces, with per-host faults.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use super::{
    IN_TEST_NAMESPACE, LOCAL_IP, Namespaces, enter_namespace,
    packet_delay::{PacketDelay, QUEUE_NUM},
    run_command,
};
use crate::LaunchEnv;

/// The bridge's address, where the gateway and the test's own servers listen.
const BRIDGE_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const MAX_HOSTS: u8 = 200;

/// Hosts connected by a bridge, in a namespace of the test; see
/// [`run_isolated`](super::run_isolated). Servers that this thread starts afterwards (the gateway,
/// targets, the test's own) listen at the bridge's address.
#[derive(Debug)]
pub struct Lan {
    hosts: u8,
}

/// A machine on the [`Lan`]. Its faults affect the packets that it receives, so each direction can
/// be cut separately.
#[derive(Debug)]
pub struct Host {
    namespaces: Namespaces,
    /// Name of the bridge's end of the veth pair.
    port: String,
    address: Ipv4Addr,
    delay: Option<PacketDelay>,
}

impl Lan {
    #[expect(clippy::new_without_default, reason = "creates network interfaces")]
    pub fn new() -> Self {
        assert!(
            IN_TEST_NAMESPACE.get(),
            "a bridge requires a test namespace"
        );
        let script = format!(
            "ip link add bridge type bridge && ip addr add {BRIDGE_IP}/24 dev bridge && ip link set bridge up"
        );
        run_command("sh", &["-c", &script]);
        LOCAL_IP.set(BRIDGE_IP.into());
        Self { hosts: 0 }
    }

    /// Adds a host.
    pub fn add_host(&mut self) -> Host {
        assert!(self.hosts < MAX_HOSTS, "the bridge is full");
        self.hosts += 1;
        let [a, b, c, _] = BRIDGE_IP.octets();
        let address = Ipv4Addr::new(a, b, c, self.hosts + 10);
        let namespaces = Namespaces::new(&["--net"], "ip link set lo up");
        let port = format!("port{}", self.hosts);
        let id = namespaces.pid().to_string();
        run_command(
            "ip",
            &[
                "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &id,
            ],
        );
        run_command("ip", &["link", "set", &port, "master", "bridge", "up"]);
        let host = Host {
            namespaces,
            port,
            address,
            delay: None,
        };
        host.run_script(&format!(
            "ip addr add {address}/24 dev eth0 && ip link set eth0 up
             nft 'add table inet faults
             add chain inet faults in {{ type filter hook input priority 0 ; }}
             add chain inet faults out {{ type filter hook output priority 0 ; }}'"
        ));
        host
    }
}

impl Host {
    pub fn address(&self) -> IpAddr {
        self.address.into()
    }

    /// Returns a launch environment for processes on this host.
    pub fn launch_env(&self) -> LaunchEnv {
        LaunchEnv {
            prefix: self.namespaces.nsenter_prefix(&[("net", "net")]),
            address: self.address(),
            ..LaunchEnv::default()
        }
    }

    /// Changes the last octet of the host's address, which breaks its existing connections.
    pub fn change_address(&mut self, last_octet: u8) {
        let [a, b, c, _] = self.address.octets();
        let old = self.address;
        let new = Ipv4Addr::new(a, b, c, last_octet);
        self.run_script(&format!(
            "ip addr del {old}/24 dev eth0 && ip addr add {new}/24 dev eth0"
        ));
        self.address = new;
    }

    /// Drops packets from `other`. Packets to `other` still arrive.
    pub fn drop_packets_from(&self, other: &Self) {
        self.add_rule(&format!("in ip saddr {} drop", other.address));
    }

    /// Drops packets between the two hosts in both directions.
    pub fn partition_from(&self, other: &Self) {
        self.drop_packets_from(other);
        other.drop_packets_from(self);
    }

    /// Cuts the host off from everything, including the gateway.
    pub fn isolate(&self) {
        self.add_rule("in iif eth0 drop");
        self.add_rule("out oif eth0 drop");
    }

    /// Drops this percentage of arriving packets at random.
    pub fn set_packet_loss(&self, percent: u8) {
        self.add_rule(&format!(
            "in iif eth0 numgen random mod 100 < {percent} drop"
        ));
    }

    /// Drops this percentage of the packets from `other` at random.
    pub fn lose_packets_from(&self, other: &Self, percent: u8) {
        self.add_rule(&format!(
            "in ip saddr {} numgen random mod 100 < {percent} drop",
            other.address
        ));
    }

    /// Limits the host's link to `megabits` Mbit/s in each direction.
    pub fn limit_bandwidth(&self, megabits: u32) {
        let limit = |device: &str| {
            format!(
                "tc qdisc replace dev {device} root tbf rate {megabits}mbit burst 1mb latency 50ms"
            )
        };
        self.run_script(&limit("eth0"));
        run_command("sh", &["-c", &limit(&self.port)]);
    }

    /// Adds `round_trip` to the RTT between this host and all others. Requires iptables.
    pub fn set_rtt(&mut self, round_trip: Duration) {
        self.delay_packets("-i eth0", round_trip);
    }

    /// Like [`Self::set_rtt`], for the path to `other` only. A host can have only one delay.
    pub fn delay_packets_from(&mut self, other: &Self, delay: Duration) {
        self.delay_packets(&format!("-s {}", other.address), delay);
    }

    fn delay_packets(&mut self, filter: &str, delay: Duration) {
        let network = self.namespaces.path("net");
        // A queue without a listener would drop packets.
        self.delay = Some(PacketDelay::start(delay, move || enter_namespace(&network)));
        self.run_script(&format!(
            "iptables -A INPUT {filter} -j NFQUEUE --queue-num {QUEUE_NUM}"
        ));
    }

    /// Runs `work` on a new thread on this host. Servers that it starts stay there.
    pub fn run_on_host<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        super::run_in(&self.namespaces, work)
    }

    /// Refuses connections from this host to the address, as if nothing listened there.
    pub fn refuse_connections_to(&self, address: SocketAddr) {
        let ip = address.ip();
        let port = address.port();
        self.add_rule(&format!(
            "out ip daddr {ip} tcp dport {port} reject with tcp reset"
        ));
    }

    /// Removes this host's rules, so that all packets pass again.
    pub fn heal(&self) {
        self.run_script("nft flush table inet faults");
    }

    fn add_rule(&self, rule: &str) {
        self.run_script(&format!("nft 'add rule inet faults {rule}'"));
    }

    /// Runs a shell script on this host. Panics if it fails.
    pub fn run_script(&self, script: &str) {
        let prefix = self.namespaces.nsenter_prefix(&[("net", "net")]);
        let args: Vec<_> = prefix[1..]
            .iter()
            .map(String::as_str)
            .chain(["sh", "-e", "-c", script])
            .collect();
        run_command(&prefix[0], &args);
    }
}
