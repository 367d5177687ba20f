//! A remote host behind an emulated wide-area link.

use std::{
    net::{IpAddr, Ipv4Addr},
    os::fd::{AsFd, OwnedFd},
};

use tappers::{Interface, linux::Tun};

use super::{
    IN_TEST_NAMESPACE, LOCAL_IP, Namespaces,
    link_emulator::{LinkEmulator, LinkProfile},
    run_command, run_in,
};
use crate::LaunchEnv;

const NEAR_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 78, 0, 1));

/// Whether sockets that cross the link may select BBR. Their default is always CUBIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bbr {
    Available,
    /// Selecting it fails with `EPERM`, as it does for an unprivileged process on most systems. The
    /// kernel's list of allowed algorithms is the same in all namespaces, so the route is locked
    /// instead.
    Unavailable,
}

/// A link from the test's namespace (see [`run_isolated`](super::run_isolated)) to one remote host.
/// Servers that this thread starts afterwards listen at the near end of the link.
#[derive(Debug)]
pub struct Wan {
    link: LinkEmulator,
    remote: Namespaces,
}

impl Wan {
    /// The address of the remote host.
    pub const REMOTE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 78, 0, 2));

    pub fn new(profile: LinkProfile, bbr: Bbr) -> Self {
        assert!(
            IN_TEST_NAMESPACE.get(),
            "a WAN link requires a test namespace"
        );
        let remote = Namespaces::new(&["--net"], "ip link set lo up");
        let near = create_device(NEAR_IP, Self::REMOTE_IP, bbr);
        let far = run_in(&remote, || create_device(Self::REMOTE_IP, NEAR_IP, bbr));
        LOCAL_IP.set(NEAR_IP);
        Self {
            link: LinkEmulator::start([near, far], profile),
            remote,
        }
    }

    /// Returns a launch environment for processes on the remote host.
    pub fn launch_env(&self) -> LaunchEnv {
        let prefix = self.remote.nsenter_prefix(&[("net", "net")]);
        LaunchEnv {
            prefix,
            address: Self::REMOTE_IP,
            ..LaunchEnv::default()
        }
    }

    /// Runs `work` on a new thread on the remote host. Servers, threads and processes that it
    /// starts stay there.
    pub fn run_remotely<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        run_in(&self.remote, || {
            LOCAL_IP.set(Self::REMOTE_IP);
            work()
        })
    }

    /// Drops larger IP packets without an ICMP error, which makes the link an MTU black hole (RFC
    /// 2923).
    pub fn drop_packets_larger_than(&self, bytes: usize) {
        self.link.set_path_mtu(bytes);
    }

    /// The bytes that have crossed the link in either direction, including IP headers.
    pub fn delivered_bytes(&self) -> u64 {
        self.link.delivered_bytes()
    }
}

/// Routes the TCP packets to and from one port of `127.0.0.1` across an emulated link, with BBR as
/// the default. A namespace can have one such link at a time.
#[derive(Debug)]
pub struct LoopbackLink {
    _link: LinkEmulator,
}

impl LoopbackLink {
    pub fn new(port: u16, profile: LinkProfile) -> Self {
        assert!(IN_TEST_NAMESPACE.get(), "a link requires a test namespace");
        let ends = [("wan0", "dport", 100), ("wan1", "sport", 101)];
        let devices = ends.map(|(name, selector, table)| {
            let device = create_tun(name);
            // The rule must precede the one for local addresses, which is moved once.
            let script = format!(
                "cd /proc/sys/net/ipv4/conf
                 echo 1 | tee {name}/route_localnet {name}/accept_local
                 echo 0 | tee {name}/rp_filter all/rp_filter
                 ip link set {name} txqueuelen 20000 up
                 ip route add 127.0.0.1 dev {name} src 127.0.0.1 table {table} congctl bbr
                 ip rule add pref 1 iif lo ipproto tcp {selector} {port} table {table}
                 if ip rule add pref 2 table local; then ip rule del pref 0; fi"
            );
            run_command("sh", &["-ec", &script]);
            device
        });
        Self {
            _link: LinkEmulator::start(devices, profile),
        }
    }
}

/// Creates this namespace's end of the link. It disappears when the descriptor is closed.
fn create_device(local: IpAddr, peer: IpAddr, bbr: Bbr) -> OwnedFd {
    let device = create_tun("wan0");
    let lock = if bbr == Bbr::Available { "" } else { "lock" };
    // The device's own queue is long, so that only the emulator drops packets.
    let script = format!(
        "ip addr add {local}/32 dev wan0 && ip link set wan0 txqueuelen 20000 up && \
         ip route add {peer}/32 dev wan0 congctl {lock} cubic"
    );
    run_command("sh", &["-c", &script]);
    device
}

fn create_tun(name: &str) -> OwnedFd {
    let device = Interface::new(name)
        .and_then(Tun::new_named)
        .expect("create a TUN device as root");
    device
        .set_nonblocking(true)
        .expect("a TUN device can be nonblocking");
    device
        .as_fd()
        .try_clone_to_owned()
        .expect("duplicate a file descriptor")
}
