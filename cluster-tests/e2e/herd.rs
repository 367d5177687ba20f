//! Runs hundreds of agents per process, using the `herd` example of the agent crate.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use warren_testkit::{ChildGuard, Site, eventually, thread_group::lock};

/// Maximum number of agents per process. Each agent needs about a dozen file descriptors.
const MAX_AGENTS_PER_HERD: usize = 250;
/// How long groups may take to agree on their voters when many groups start at once.
const GROUP_READY_TIMEOUT: Duration = Duration::from_secs(120);

/// The counts that a herd process last reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HerdCounts {
    /// Running agents.
    pub(crate) agents: u64,
    /// Agents with at least one verified tunnel.
    pub(crate) connected: u64,
    pub(crate) tunnels: u64,
}

/// A child process that runs many agents. Killed on drop.
#[derive(Debug)]
pub(crate) struct Herd {
    child: ChildGuard,
    counts: Arc<Mutex<HerdCounts>>,
}

impl Herd {
    /// Starts `agents` agents in as many processes as needed.
    pub(crate) fn start_all(site: &Site, tokens: &str, agents: usize) -> Vec<Self> {
        let start =
            |first| Self::start(site, tokens, first, MAX_AGENTS_PER_HERD.min(agents - first));
        (0..agents)
            .step_by(MAX_AGENTS_PER_HERD)
            .map(start)
            .collect()
    }

    /// Starts `count` agents, numbered from `first`. `tokens` is a file with one token per line.
    pub(crate) fn start(site: &Site, tokens: &str, first: usize, count: usize) -> Self {
        let dir = site.path("herds");
        fs::create_dir_all(&dir).expect("the site's directory can be written");
        let log =
            fs::File::create(dir.join(format!("herd-{first}.log"))).expect("a log can be written");
        let mut command = Command::new(herd_binary());
        command
            .args([&site.url(), &site.ca_path(), tokens])
            .arg(dir)
            .arg(first.to_string())
            .arg(count.to_string());
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log);
        let mut child = ChildGuard::spawn(&mut command).expect("a herd starts");
        let counts = Arc::new(Mutex::new(HerdCounts::default()));
        let shared_counts = counts.clone();
        let lines = BufReader::new(child.stdout.take().expect("the stream is piped"));
        thread::spawn(move || {
            for line in lines.lines().map_while(Result::ok) {
                *lock(&shared_counts) = HerdCounts::parse(&line);
            }
        });
        Self { child, counts }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Suspends the process with SIGSTOP. Its tunnels stay open but stop responding.
    pub(crate) fn freeze(&self) {
        kill_process(Pid::from_child(&self.child), Signal::STOP).expect("a child can be signalled");
    }

    pub(crate) fn counts(&mut self) -> HerdCounts {
        if let Some(status) = self.child.try_wait().expect("a child can be waited for") {
            panic!("a herd ended with {status}");
        }
        *lock(&self.counts)
    }
}

impl HerdCounts {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            agents: self.agents + other.agents,
            connected: self.connected + other.connected,
            tunnels: self.tunnels + other.tunnels,
        }
    }

    fn parse(line: &str) -> Self {
        let line: serde_json::Value = serde_json::from_str(line).expect("a herd prints JSON");
        let count = |name: &str| line[name].as_u64().expect("a herd prints counts");
        Self {
            agents: count("agents"),
            connected: count("reached"),
            tunnels: count("tunnels"),
        }
    }
}

/// Creates a resource and returns the address on which it listens.
pub(crate) fn create_resource(site: &Site, group: &str, name: &str, target: &str) -> SocketAddr {
    let create = [
        "resources",
        "create",
        name,
        "--group",
        group,
        "--target",
        target,
    ];
    // The newest groups may not be ready yet.
    let created = || {
        site.run(&create).try_json()?["listen"]
            .as_str()?
            .parse()
            .ok()
    };
    eventually("the resource is created", GROUP_READY_TIMEOUT, created).0
}

/// Returns the path of the herd binary: `WARREN_HERD` if set, or else a fresh build with the
/// current profile.
fn herd_binary() -> PathBuf {
    if let Some(path) = env::var_os("WARREN_HERD") {
        return path.into();
    }
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let release = !cfg!(debug_assertions);
    let mut cargo = warren_testkit::cargo();
    cargo.args([
        "build",
        "--quiet",
        "--package",
        "warren-agent",
        "--example",
        "herd",
        "--features",
        "herd",
    ]);
    if release {
        cargo.arg("--release");
    }
    assert!(
        cargo.status().expect("cargo runs").success(),
        "the herd is built"
    );
    let target =
        env::var_os("CARGO_TARGET_DIR").map_or_else(|| workspace.join("target"), PathBuf::from);
    target
        .join(if release { "release" } else { "debug" })
        .join("examples/herd")
}
