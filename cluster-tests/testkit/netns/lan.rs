//! A virtual LAN of network namespaces, with per-host faults.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use super::{
    HERE, OWN, Room,
    distance::{Distance, QUEUE},
    enter, run,
};
use crate::Place;

/// The bridge's address, where the gateway and the test's own servers listen.
const BRIDGE: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const HOSTS_MAX: u8 = 200;

/// Hosts connected by a bridge, in a namespace of the test; see [`within`](super::within). Servers that this
/// thread starts afterwards (the gateway, targets, the test's own) listen at the bridge's address.
#[derive(Debug)]
pub struct Lan {
    hosts: u8,
}

/// A machine on the [`Lan`]. Its faults affect the packets that it receives, so each direction can be cut
/// separately.
#[derive(Debug)]
pub struct Host {
    room: Room,
    /// Name of the bridge's end of the veth pair.
    port: String,
    address: Ipv4Addr,
    distance: Option<Distance>,
}

impl Lan {
    #[expect(clippy::new_without_default, reason = "creates network interfaces")]
    pub fn new() -> Self {
        assert!(OWN.get(), "a bridge requires a test namespace");
        let script = format!(
            "ip link add bridge type bridge && ip addr add {BRIDGE}/24 dev bridge && ip link set bridge up"
        );
        run("sh", &["-c", &script]);
        HERE.set(BRIDGE.into());
        Self { hosts: 0 }
    }

    /// Adds a host.
    pub fn host(&mut self) -> Host {
        assert!(self.hosts < HOSTS_MAX, "the bridge is full");
        self.hosts += 1;
        let [a, b, c, _] = BRIDGE.octets();
        let address = Ipv4Addr::new(a, b, c, self.hosts + 10);
        let room = Room::new(&["--net"], "ip link set lo up");
        let (port, id) = (format!("port{}", self.hosts), room.id().to_string());
        run("ip", &["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &id]);
        run("ip", &["link", "set", &port, "master", "bridge", "up"]);
        let host = Host { room, port, address, distance: None };
        host.run(&format!(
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
    pub fn place(&self) -> Place {
        Place { prefix: self.room.prefix(&[("net", "net")]), address: self.address(), ..Place::default() }
    }

    /// Changes the last octet of the host's address, which breaks its existing connections.
    pub fn moves_to(&mut self, last: u8) {
        let [a, b, c, _] = self.address.octets();
        let (old, new) = (self.address, Ipv4Addr::new(a, b, c, last));
        self.run(&format!("ip addr del {old}/24 dev eth0 && ip addr add {new}/24 dev eth0"));
        self.address = new;
    }

    /// Drops packets from `other`. Packets to `other` still arrive.
    pub fn is_deaf_to(&self, other: &Self) {
        self.rule(&format!("in ip saddr {} drop", other.address));
    }

    /// Drops packets between the two hosts in both directions.
    pub fn is_cut_from(&self, other: &Self) {
        self.is_deaf_to(other);
        other.is_deaf_to(self);
    }

    /// Cuts the host off from everything, including the gateway.
    pub fn is_isolated(&self) {
        self.rule("in iif eth0 drop");
        self.rule("out oif eth0 drop");
    }

    /// Drops this percentage of arriving packets at random.
    pub fn loses(&self, percent: u8) {
        self.rule(&format!("in iif eth0 numgen random mod 100 < {percent} drop"));
    }

    /// Limits the host's link to `megabits` Mbit/s in each direction.
    pub fn has_link_of(&self, megabits: u32) {
        let limit = |device: &str| {
            format!("tc qdisc replace dev {device} root tbf rate {megabits}mbit burst 1mb latency 50ms")
        };
        self.run(&limit("eth0"));
        run("sh", &["-c", &limit(&self.port)]);
    }

    /// Adds `round_trip` to the RTT between this host and all others. Requires iptables.
    pub fn is_away(&mut self, round_trip: Duration) {
        self.run(&format!("iptables -A INPUT -i eth0 -j NFQUEUE --queue-num {QUEUE}"));
        let network = self.room.path("net");
        self.distance = Some(Distance::start(round_trip, move || enter(&network)));
    }

    /// Runs `work` on a new thread on this host. Servers that it starts stay there.
    pub fn runs<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        super::on(&self.room, work)
    }

    /// Refuses connections from this host to the address, as if nothing listened there.
    pub fn is_refused_at(&self, address: SocketAddr) {
        let (ip, port) = (address.ip(), address.port());
        self.rule(&format!("out ip daddr {ip} tcp dport {port} reject with tcp reset"));
    }

    /// Removes this host's rules, so that all packets pass again.
    pub fn heals(&self) {
        self.run("nft flush table inet faults");
    }

    fn rule(&self, rule: &str) {
        self.run(&format!("nft 'add rule inet faults {rule}'"));
    }

    fn run(&self, script: &str) {
        let prefix = self.room.prefix(&[("net", "net")]);
        let args: Vec<_> = prefix[1..].iter().map(String::as_str).chain(["sh", "-e", "-c", script]).collect();
        run(&prefix[0], &args);
    }
}
