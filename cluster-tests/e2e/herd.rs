//! Runs hundreds of agents per process, using the `herd` example of the agent crate.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex, PoisonError},
    thread,
};

use rustix::process::{Pid, Signal, kill_process};

/// Maximum number of agents per process. Each agent needs about a dozen file descriptors.
const MAX_AGENTS_PER_HERD: usize = 250;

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
    child: Child,
    counts: Arc<Mutex<HerdCounts>>,
}

impl Herd {
    /// Starts `agents` agents in as many processes as needed, with their data directories under
    /// `dir`.
    pub(crate) fn start_all(
        gateway: &str,
        ca: &str,
        tokens: &Path,
        dir: &Path,
        agents: usize,
    ) -> Vec<Self> {
        let herd = |first| {
            Self::start(
                gateway,
                ca,
                tokens,
                dir,
                first,
                MAX_AGENTS_PER_HERD.min(agents - first),
            )
        };
        (0..agents).step_by(MAX_AGENTS_PER_HERD).map(herd).collect()
    }

    pub(crate) fn start(
        gateway: &str,
        ca: &str,
        tokens: &Path,
        dir: &Path,
        first: usize,
        count: usize,
    ) -> Self {
        let log =
            fs::File::create(dir.join(format!("herd-{first}.log"))).expect("a log can be written");
        let mut command = Command::new(herd_binary());
        command
            .arg(gateway)
            .arg(ca)
            .arg(tokens)
            .arg(dir)
            .arg(first.to_string())
            .arg(count.to_string());
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log);
        let mut child = command.spawn().expect("a herd starts");
        let counts = Arc::new(Mutex::new(HerdCounts::default()));
        let shared_counts = counts.clone();
        let lines = BufReader::new(child.stdout.take().expect("the stream is piped"));
        thread::spawn(move || {
            for line in lines.lines().map_while(Result::ok) {
                *shared_counts.lock().unwrap_or_else(PoisonError::into_inner) =
                    HerdCounts::parse(&line);
            }
        });
        Self { child, counts }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Suspends the process with SIGSTOP. Its tunnels stay open but stop responding.
    pub(crate) fn freeze(&self) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        kill_process(pid.expect("a child has a pid"), Signal::STOP)
            .expect("a child can be signalled");
    }

    pub(crate) fn counts(&mut self) -> HerdCounts {
        if let Some(status) = self.child.try_wait().expect("a child can be waited for") {
            panic!("a herd ended with {status}");
        }
        *self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Herd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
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
