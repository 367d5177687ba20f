//! A gateway and agents that can be archived and restored, because their addresses and their clock
//! are fixed.
//!
//! The stores contain addresses, so this cluster cannot bind to port 0 as a `Site` does. It uses a
//! loopback address of its own and ports below the ephemeral range. Only one such cluster can run
//! at a time.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    process::Command,
    thread,
    time::{Duration, SystemTime},
};

use serde_json::Value;
use tempfile::TempDir;
use warren_testkit::{
    CliOutput, FakeClock, GROUP, Process, eventually, warren_in, with_empty_release,
};

const HOST: &str = "127.36.0.1";
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
const GATEWAY_PORT: u16 = 19443;
/// Agent N listens for peers on this port plus N.
const PEER_PORT_BASE: u16 = 19100;

/// Each process keeps its data in `NAME/data` below one temporary directory.
pub(super) struct FixedCluster {
    processes: Vec<Process>,
    clock: FakeClock,
    dir: TempDir,
}

impl FixedCluster {
    /// Creates an empty directory, and a clock that starts at `unix_seconds`.
    pub(super) fn new(unix_seconds: i64) -> Self {
        let clock = FakeClock::new();
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        clock.set_offset(unix_seconds - i64::try_from(now).unwrap());
        let dir = tempfile::Builder::new()
            .prefix("warren-upgrade-")
            .tempdir()
            .unwrap();
        Self {
            processes: Vec::new(),
            clock,
            dir,
        }
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Writes a file that only its owner can read, and returns its path.
    pub(super) fn write(&self, name: &str, contents: &str) -> String {
        let path = self.path(name);
        fs::write(&path, contents).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path
    }

    /// Starts the gateway and waits until it is ready.
    pub(super) fn start_gateway(&mut self, flags: &[&str]) {
        let listen = address(GATEWAY_PORT);
        self.start(
            "gateway",
            &[
                &["gateway", "--listen", &listen, "--ingress-host", HOST],
                flags,
            ]
            .concat(),
        )
        .wait_ready();
    }

    /// Starts `agent-NUMBER` without waiting for it.
    pub(super) fn start_agent(&mut self, number: u16, flags: &[&str]) -> &mut Process {
        let name = format!("agent-{number}");
        let peer = address(PEER_PORT_BASE + number);
        let url = gateway_url();
        let ca = self.ca();
        let key = self.path("site.key");
        let identity = [
            "agent",
            "--name",
            &name,
            "--peer-listen",
            &peer,
            "--site-key",
            &key,
        ];
        self.start(
            &name,
            &[&identity[..], &["--gateway", &url, "--ca", &ca], flags].concat(),
        )
    }

    /// Starts `agent-NUMBER` with a new registration token, and waits until it is ready.
    pub(super) fn enroll_agent(&mut self, number: u16) {
        let create = || self.run(&format!("tokens create --group {GROUP} --org-only"));
        let created = with_empty_release(&self.dir.path().join("gateway/data"), create);
        self.start_agent(number, &["--token", created["token"].as_str().unwrap()])
            .wait_ready();
    }

    fn start(&mut self, name: &str, args: &[&str]) -> &mut Process {
        let data = self.path(&format!("{name}/data"));
        let metrics = address(0);
        let args = [args, &["--data-dir", &data, "--metrics", &metrics]].concat();
        let args: Vec<_> = args.into_iter().map(String::from).collect();
        self.processes.push(Process::start(
            name,
            &self.dir.path().join(name),
            &args,
            &self.clock.launch_env(),
        ));
        self.processes.last_mut().unwrap()
    }

    /// Sends SIGTERM to every process and waits until all have exited.
    pub(super) fn stop(&mut self) {
        // A revoked agent has already exited.
        self.processes
            .retain_mut(|process| process.exit_status().is_none());
        self.processes.iter().for_each(Process::terminate);
        for mut process in self.processes.drain(..) {
            process.wait(TIMEOUT);
        }
    }

    /// Waits until the group has exactly `count` members, all connected and at the same revision,
    /// and a leader.
    pub(super) fn wait_for_members(&self, count: usize) {
        eventually(&format!("{count} members are connected"), TIMEOUT, || {
            let status = self.try_run(&format!("groups status {GROUP}")).try_json()?;
            let members = status["members"].as_array()?;
            let is_connected = |member: &Value| {
                member["tunnels"].as_u64() > Some(0) && member["revision"] == status["revision"]
            };
            let has_leader = members.iter().any(|member| member["role"] == "leader");
            (members.len() == count && members.iter().all(is_connected) && has_leader).then_some(())
        });
    }

    /// Runs a CLI command as the first admin and returns its JSON output, or null. Arguments are
    /// separated by spaces. Panics if the command fails.
    pub(super) fn run(&self, line: &str) -> Value {
        self.try_run(line)
            .assert_success()
            .try_json()
            .unwrap_or_default()
    }

    pub(super) fn try_run(&self, line: &str) -> CliOutput {
        let mut cli = self.warren();
        cli.env("WARREN_API", gateway_url())
            .env("WARREN_CA", self.ca());
        cli.env(
            "WARREN_TOKEN",
            format!("@{}", self.path("gateway/data/admin.token")),
        );
        CliOutput::from(
            cli.args(line.split_whitespace())
                .args(["--output", "json"])
                .output()
                .unwrap(),
        )
    }

    /// A command that runs the binary with the cluster's clock.
    pub(super) fn warren(&self) -> Command {
        let mut command = warren_in(&self.clock.launch_env());
        command
            .env_remove("XDG_CONFIG_HOME")
            .env("HOME", self.dir.path());
        command
    }

    fn ca(&self) -> String {
        self.path("gateway/data/ca.pem")
    }
}

impl Drop for FixedCluster {
    fn drop(&mut self) {
        if thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("logs are kept in {}", self.dir.path().display());
        }
    }
}

/// `port` on the cluster's address.
pub(super) fn address(port: u16) -> String {
    format!("{HOST}:{port}")
}

fn gateway_url() -> String {
    format!("https://{}", address(GATEWAY_PORT))
}
