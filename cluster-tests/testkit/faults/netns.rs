//! Kernel-level network faults: dropped or rejected packets, and killed sockets. They are confined
//! to the test's own namespaces. Requires root, util-linux, iproute2 and nftables.
//!
//! [`run_isolated`] runs a thread in a network namespace that has only a loopback interface. Child
//! processes inherit the namespace. A [`Lan`] adds hosts with their own addresses, so that members
//! can be partitioned from each other. A [`Wan`] adds one host behind a slow and lossy link.

use std::{
    cell::Cell,
    io::{BufRead, BufReader},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::fd::AsFd,
    panic::resume_unwind,
    process::{Child, Command, Stdio},
    thread,
};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

mod lan;
mod link_emulator;
mod packet_delay;
mod wan;

pub use lan::{Host, Lan};
pub use link_emulator::LinkProfile;
pub use wan::{Bbr, LoopbackLink, Wan};

thread_local! {
    static IN_TEST_NAMESPACE: Cell<bool> = const { Cell::new(false) };
    static LOCAL_IP: Cell<IpAddr> = const { Cell::new(IpAddr::V4(Ipv4Addr::LOCALHOST)) };
}

/// Runs `work` on a new thread in a new network namespace.
pub fn run_isolated<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    run_in(&Namespaces::new(&["--net"], "ip link set lo up"), work)
}

fn run_in<T: Send>(namespaces: &Namespaces, work: impl FnOnce() -> T + Send) -> T {
    let network = namespaces.path("net");
    let inside = || {
        enter_namespace(&network);
        work()
    };
    thread::scope(|scope| scope.spawn(inside).join()).unwrap_or_else(|panic| resume_unwind(panic))
}

/// Moves this thread into the network namespace at the given path.
fn enter_namespace(network: &str) {
    let network = std::fs::File::open(network).expect("open namespace file");
    move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
        .expect("root may enter its namespaces");
    IN_TEST_NAMESPACE.set(true);
}

/// Returns the address on which this thread's servers listen: loopback, the [`Lan`]'s bridge, or
/// its end of the [`Wan`].
pub fn local_ip() -> IpAddr {
    LOCAL_IP.get()
}

/// Linux namespaces, kept alive by an idle process that exits on drop or when the test process
/// dies.
#[derive(Debug)]
pub(crate) struct Namespaces {
    holder: Child,
}

impl Namespaces {
    /// Creates the namespaces that the `unshare` flags in `kinds` select, and runs `script` in
    /// them.
    pub(crate) fn new(kinds: &[&str], script: &str) -> Self {
        // `cat` exits when its stdin closes, which happens when the test process exits.
        let script = format!("{script} && echo made && exec cat");
        let mut holder = Command::new("unshare");
        holder.args(kinds).args(["--", "sh", "-e", "-c", &script]);
        let mut holder = holder
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("util-linux");
        let mut stdout = String::new();
        let output = holder.stdout.take().expect("output is piped");
        let read_result = BufReader::new(output).read_line(&mut stdout);
        assert!(
            read_result.is_ok() && stdout == "made\n",
            "cannot create namespaces: {script}"
        );
        Self { holder }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.holder.id()
    }

    /// Returns the `/proc` path of the namespace of this kind.
    pub(crate) fn path(&self, kind: &str) -> String {
        format!("/proc/{}/ns/{kind}", self.pid())
    }

    /// Returns the `nsenter` arguments that run a command in the namespaces.
    pub(crate) fn nsenter_prefix(&self, kinds: &[(&str, &str)]) -> Vec<String> {
        let flags = kinds
            .iter()
            .map(|(flag, kind)| format!("--{flag}={}", self.path(kind)));
        ["nsenter".to_owned()]
            .into_iter()
            .chain(flags)
            .chain(["--".to_owned()])
            .collect()
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// Rules for packets that arrive at the loopback interface. They disappear with the namespace.
#[derive(Debug)]
pub struct Firewall(());

impl Firewall {
    /// Creates the nftables chain. Panics outside a test namespace.
    pub fn install() -> Self {
        assert!(
            IN_TEST_NAMESPACE.get(),
            "firewall rules require a test namespace"
        );
        run_command("nft", &["add", "table", "inet", "faults"]);
        let chain = "add chain inet faults in { type filter hook input priority 0 ; }";
        run_command("nft", &chain.split(' ').collect::<Vec<_>>());
        Self(())
    }

    /// Drops packets from and to the port.
    pub fn drop_port(&self, port: u16) {
        self.add_rules(port, &["drop"]);
    }

    /// Rejects packets from and to the port with a TCP reset.
    pub fn reject_port(&self, port: u16) {
        // The reset itself arrives at the same interface and must pass.
        let no_reset = ["tcp", "flags", "&", "rst", "==", "0"];
        self.add_rules(
            port,
            &[&no_reset[..], &["reject", "with", "tcp", "reset"]].concat(),
        );
    }

    /// Removes all rules.
    pub fn clear(&self) {
        run_command("nft", &["flush", "chain", "inet", "faults", "in"]);
    }

    fn add_rules(&self, port: u16, verdict: &[&str]) {
        let port = port.to_string();
        for direction in ["sport", "dport"] {
            let mut args = vec![
                "add", "rule", "inet", "faults", "in", "tcp", direction, &port,
            ];
            args.extend(verdict);
            run_command("nft", &args);
        }
    }
}

/// Local ports of the established connections to `address`.
pub fn client_ports(address: SocketAddr) -> Vec<u16> {
    let port = format!(":{}", address.port());
    let listed = run_command("ss", &["-Htn", "state", "established", "dport", "=", &port]);
    let local = |line: &str| {
        line.split_whitespace()
            .nth(2)?
            .rsplit_once(':')?
            .1
            .parse()
            .ok()
    };
    listed.lines().filter_map(local).collect()
}

/// Kills the sockets at both ends of all connections to `address`, with `ss -K`.
pub fn kill_connections(address: SocketAddr) {
    assert!(
        IN_TEST_NAMESPACE.get(),
        "killing sockets requires a test namespace"
    );
    let port = format!(":{}", address.port());
    run_command(
        "ss",
        &["-K", "-tn", "state", "established", "dport", "=", &port],
    );
    run_command(
        "ss",
        &["-K", "-tn", "state", "established", "sport", "=", &port],
    );
}

pub(crate) fn run_command(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output();
    let output = output.unwrap_or_else(|error| panic!("{program} is needed: {error}"));
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{program} {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    stdout
}
