//! Starts, signals and inspects one `warren` process.

use std::{
    fs::{self, File},
    net::SocketAddr,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Child, ExitStatus, Stdio},
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::{LaunchEnv, eventually, http, poll_until, ports};
use binary::{warren, warren_in};
use launch_env::PIN_GATEWAYS_VARIABLE;
use timers::is_measuring;

pub(crate) mod binary;
pub(crate) mod child;
pub(crate) mod empty_release;
pub(crate) mod launch_env;
pub(crate) mod timers;
pub mod usage;

/// Debug binaries start slowly on a busy machine. Usually a process is ready in well under a
/// second.
const READY_TIMEOUT: Duration = Duration::from_secs(40);

/// One process of the real binary, with its own directory, log and ready file. Killed when dropped.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
    ready_file: PathBuf,
    /// The arguments of `upgrade` for this process.
    upgrade_args: Vec<String>,
    /// Whether there may be other generations, which are not children of the test.
    has_successors: AtomicBool,
}

/// Returns whether a test says what its agent may connect to. Other agents may reach everything.
fn decides_egress(args: &[String], launch_env: &LaunchEnv) -> bool {
    let config = args.iter().skip_while(|arg| *arg != "--config").nth(1);
    let config = config.and_then(|path| fs::read_to_string(path).ok());
    let mut names = launch_env.env.iter().map(|(name, _)| name).chain(args);
    config.is_some_and(|text| text.contains("egress"))
        || names.any(|name| matches!(&**name, "APP_HOST" | "--app-host" | "WARREN_EGRESS_ALLOW"))
}

impl Process {
    /// Starts `warren ARGS… --ready-file F` in `dir`. Appends to the log, so that a restart keeps
    /// the earlier lines.
    pub fn start(name: &str, dir: &Path, args: &[String], launch_env: &LaunchEnv) -> Self {
        fs::create_dir_all(dir).expect("the test's directory can be written");
        let ready_file = dir.join("ready.json");
        let _ = fs::remove_file(&ready_file);
        let log = dir.join("log");
        let output = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .expect("a log can be written");
        let mut command = warren_in(launch_env);
        // Tests put an agent on one of several gateways, or behind a relay, and rely on it staying
        // there.
        if launch_env
            .env
            .iter()
            .all(|(name, _)| name != PIN_GATEWAYS_VARIABLE)
        {
            command.env(PIN_GATEWAYS_VARIABLE, "true");
        }
        if args[0] == "agent" && !decides_egress(args, launch_env) {
            command.env("WARREN_EGRESS_ALLOW", "*");
        }
        // Load tests run alone, and need the whole default ranges.
        if args[0] == "gateway" && !is_measuring() {
            command.envs(port_range_variables(args));
        }
        command.args(args).arg("--ready-file").arg(&ready_file);
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone().expect("a file handle"))
            .stderr(output);
        let child = command.spawn().expect("the binary starts");
        let data_dir = args
            .iter()
            .skip_while(|arg| *arg != "--data-dir")
            .take(2)
            .cloned();
        let upgrade_args = [args[0].clone(), "upgrade".to_owned()]
            .into_iter()
            .chain(data_dir)
            .collect();
        Self {
            name: name.to_owned(),
            child,
            log,
            ready_file,
            upgrade_args,
            has_successors: AtomicBool::new(false),
        }
    }

    /// Waits for the ready file and returns its contents. Panics if the process exits first or
    /// times out.
    pub fn wait_ready(&mut self) -> Value {
        let (ready, _) = eventually(&format!("{} is ready", self.name), READY_TIMEOUT, || {
            if let Some(status) = self.exit_status() {
                panic!(
                    "{} ended with {status} before it was ready:\n{}",
                    self.name,
                    self.log()
                );
            }
            let text = fs::read_to_string(&self.ready_file).ok()?;
            Some(serde_json::from_str(&text).expect("a ready file is written whole"))
        });
        ready
    }

    /// An address from the ready file, such as `metrics`.
    pub fn address(&mut self, name: &str) -> SocketAddr {
        let ready = self.wait_ready();
        let address = ready[name]
            .as_str()
            .and_then(|address| address.parse().ok());
        address.unwrap_or_else(|| panic!("no address `{name}` in {ready}"))
    }

    /// Waits until an agent is ready, and returns its ID.
    pub fn wait_for_id(&mut self) -> String {
        self.wait_ready()["id"]
            .as_str()
            .expect("a ready agent has an ID")
            .to_owned()
    }

    /// The address at which `warren connect` listens for its resource with this index.
    pub fn endpoint(&mut self, index: usize) -> SocketAddr {
        let ready = self.wait_ready();
        let address = ready["endpoints"][index]["listen"]
            .as_str()
            .and_then(|address| address.parse().ok());
        address.unwrap_or_else(|| panic!("no endpoint {index} in {ready}"))
    }

    /// Scrapes the process, and returns the sum of the samples of `name` whose labels contain
    /// `labels`.
    pub fn metric(&mut self, name: &str, labels: &str) -> f64 {
        http::sum_samples(&http::metrics(self.address("metrics")), name, labels)
    }

    pub fn is_ready(&self) -> bool {
        self.ready_file.exists()
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().expect("a child can be waited for")?;
        if self.has_successors.load(SeqCst) && !self.generations().is_empty() {
            return None;
        }
        // A restarted process has the same arguments, and must not be taken for a successor.
        self.has_successors.store(false, SeqCst);
        Some(status)
    }

    /// Waits for the process to exit. Panics after `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> ExitStatus {
        eventually(&format!("{} ends", self.name), timeout, || {
            self.exit_status()
        })
        .0
    }

    /// Runs `warren agent upgrade` or `warren gateway upgrade`. From then on, signals go to all
    /// [`Self::generations`], as they do in a systemd unit, and the process counts as running while
    /// any of them is.
    ///
    /// # Errors
    ///
    /// Returns the command's error message, instead of the new process's ID.
    pub fn upgrade(&self) -> Result<u32, String> {
        self.has_successors.store(true, SeqCst);
        let output = warren()
            .args(&self.upgrade_args)
            .args(["--output", "json"])
            .output()
            .map_err(|error| error.to_string())?;
        let result: Option<Value> = serde_json::from_slice(&output.stdout).ok();
        let pid = result.and_then(|result| result["pid"].as_u64()?.try_into().ok());
        pid.filter(|_| output.status.success())
            .ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Treats the process as after [`Self::upgrade`], because it may start a hot restart by itself.
    pub fn expect_successors(&self) {
        self.has_successors.store(true, SeqCst);
    }

    /// Like [`Self::upgrade`], but sends SIGUSR2 and does not wait.
    pub fn request_upgrade(&self) {
        self.has_successors.store(true, SeqCst);
        self.signal(Signal::USR2);
    }

    /// Returns the IDs of the running processes that hot restarts have left or started, including
    /// the first.
    pub fn generations(&self) -> Vec<u32> {
        let own_argument = self.ready_file.as_os_str().as_encoded_bytes();
        let has_argument = |pid: &u32| {
            let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            arguments
                .split(|byte| *byte == 0)
                .any(|argument| argument == own_argument)
        };
        let entries = fs::read_dir("/proc").expect("procfs is mounted").flatten();
        entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter(has_argument)
            .collect()
    }

    /// Sends a signal to one of the [`Self::generations`], unless it has exited.
    pub fn signal_generation(&self, pid: u32, signal: Signal) {
        if let Some(pid) =
            Pid::from_raw(pid.cast_signed()).filter(|_| self.generations().contains(&pid))
        {
            let _ = kill_process(pid, signal);
        }
    }

    /// Sends SIGKILL to every generation, and waits for them to exit.
    pub fn kill(&mut self) {
        if self.has_successors.load(SeqCst) {
            poll_until(READY_TIMEOUT, || {
                self.signal(Signal::KILL);
                self.generations().is_empty().then_some(())
            });
            self.has_successors.store(false, SeqCst);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGSTOP, and waits until no thread can run.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
        eventually(&format!("{} stops", self.name), READY_TIMEOUT, || {
            let threads = fs::read_dir(format!("/proc/{}/task", self.pid()))
                .ok()?
                .flatten();
            let mut statuses =
                threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
            statuses
                .all(|status| status.contains("State:\tT") || status.contains("State:\tZ"))
                .then_some(())
        });
    }

    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    pub fn send_sighup(&self) {
        self.signal(Signal::HUP);
    }

    /// Returns the writable memory that the process has used, for tests that search for secrets.
    /// Requires root.
    pub fn dump_writable_memory(&self) -> Vec<u8> {
        let maps =
            fs::read_to_string(format!("/proc/{}/maps", self.pid())).expect("a process has maps");
        let memory =
            File::open(format!("/proc/{}/mem", self.pid())).expect("open process memory as root");
        let pagemap =
            File::open(format!("/proc/{}/pagemap", self.pid())).expect("open page map as root");
        let page_len = rustix::param::page_size() as u64;
        let mut page = vec![0; page_len as usize];
        let mut all = Vec::new();
        for line in maps.lines().filter(|line| line.contains(" rw")) {
            let (from, to) = line
                .split(' ')
                .next()
                .and_then(|range| range.split_once('-'))
                .expect("a range");
            let read = |text| u64::from_str_radix(text, 16).expect("an address");
            let pages = read(from) / page_len..read(to) / page_len;
            let mut entries = vec![0; pages.clone().count() * 8];
            let listed = pagemap.read_exact_at(&mut entries, pages.start * 8);
            listed.expect("the page map covers every mapping");
            for (number, entry) in pages.zip(entries.as_chunks().0) {
                // The allocator reserves a gigabyte that it never touches. The top two bits say
                // that a page is present or swapped (proc_pid_pagemap(5)).
                let is_used = u64::from_ne_bytes(*entry) >> 62 != 0;
                // Some parts, such as the kernel's own, cannot be read.
                if is_used && memory.read_exact_at(&mut page, number * page_len).is_ok() {
                    all.extend_from_slice(&page);
                }
            }
        }
        all
    }

    /// Returns the process ID, which is that of one of the generations after an upgrade.
    pub fn pid(&self) -> u32 {
        let successor = self
            .has_successors
            .load(SeqCst)
            .then(|| self.generations().pop())
            .flatten();
        successor.unwrap_or_else(|| self.child.id())
    }

    /// The whole log, also from before restarts.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the resident set size in bytes, including mapped code.
    pub fn resident_bytes(&self) -> u64 {
        usage::status_bytes(self.pid(), "VmRSS:")
    }

    /// Returns the anonymous resident memory in bytes, which excludes mapped files.
    pub fn anonymous_rss_bytes(&self) -> u64 {
        usage::status_bytes(self.pid(), "RssAnon:")
    }

    pub fn signal(&self, signal: Signal) {
        if self.has_successors.load(SeqCst) {
            let pids = self
                .generations()
                .into_iter()
                .filter_map(|pid| Pid::from_raw(pid.cast_signed()));
            // A generation may just have exited.
            return pids.for_each(|pid| kill_process(pid, signal).unwrap_or_default());
        }
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        kill_process(pid.expect("a child has a pid"), signal).expect("a child can be signalled");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Keeps a gateway out of the port ranges of other tests. Variables override the config file, so a
/// range that the file sets is left out.
fn port_range_variables(args: &[String]) -> Vec<(&'static str, String)> {
    let file = args.iter().skip_while(|arg| *arg != "--config").nth(1);
    let config = file.and_then(|file| fs::read_to_string(file).ok());
    let config = config.unwrap_or_default();
    let is_set = |key| config.split([' ', '{', '\n']).any(|word| word == key);
    let ranges = ports::gateway_ranges();
    [
        ("ports:", "WARREN_INGRESS_PORTS", ranges.resources),
        (
            "dedicated_ports:",
            "WARREN_DEDICATED_PORTS",
            ranges.dedicated,
        ),
    ]
    .into_iter()
    .filter(|(key, ..)| !is_set(*key))
    .map(|(_, variable, range)| (variable, range.to_string()))
    .collect()
}
