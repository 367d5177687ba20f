//! Runs one scenario in a process tree that leaves nothing behind, and measures the tree.
//!
//! ```text
//! runner ─▶ supervisor ─▶ scenario ─▶ gateways, agents, servers, clients
//! ```
//! The supervisor adopts every orphan, such as the successor of a hot restart. It can therefore end
//! them, and their CPU time is added to its own.

use std::{
    env,
    io::{self, Read, Seek},
    path::Path,
    process::{self, Command, ExitCode, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::{
    io::retry_on_intr,
    process::{
        Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, kill_process, set_child_subreaper,
        setsid, wait, waitid,
    },
};
use warren_testkit::{usage, wait::sleep};

/// Only keeps a scenario that hangs from blocking the run.
const TIME_LIMIT: Duration = Duration::from_secs(20 * 60);

/// How a scenario ended, and what it cost.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) has_passed: bool,
    pub(super) output: String,
    /// User and system time of the scenario and of every process that it started.
    pub(super) cpu_time: Duration,
    pub(super) wall_time: Duration,
}

/// Runs a scenario under a supervisor, and waits for it. `binary` is the `warren` under test.
pub(super) fn run(name: &str, binary: &Path, captures_output: bool) -> Outcome {
    try_run(name, binary, captures_output).unwrap_or_else(|error| Outcome {
        has_passed: false,
        output: format!("failed to run the scenario: {error}"),
        cpu_time: Duration::ZERO,
        wall_time: Duration::ZERO,
    })
}

fn try_run(name: &str, binary: &Path, captures_output: bool) -> io::Result<Outcome> {
    let mut command = Command::new(env::current_exe()?);
    command.args(["--supervise", name]);
    command.env("WARREN_BIN", binary);
    command.stdin(Stdio::piped());
    let mut log = tempfile::tempfile()?;
    if captures_output {
        command.stdout(log.try_clone()?).stderr(log.try_clone()?);
    }
    let started = Instant::now();
    let mut supervisor = command.spawn()?;

    // The times stay readable until the process is reaped.
    let pid = Pid::from_child(&supervisor);
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    retry_on_intr(|| waitid(WaitId::Pid(pid), options))?;
    let wall_time = started.elapsed();
    let cpu_time = Duration::from_secs_f64(usage::cpu_seconds(&[supervisor.id()]));
    let has_passed = supervisor.wait()?.success();

    let mut output = Vec::new();
    log.rewind()?;
    log.read_to_end(&mut output)?;
    Ok(Outcome {
        has_passed,
        output: String::from_utf8_lossy(&output).into_owned(),
        cpu_time,
        wall_time,
    })
}

/// The supervisor's `main`. Succeeds if the scenario passes.
pub(super) fn supervise(name: &str) -> ExitCode {
    // Linux shares the CPUs equally between sessions (sched(7), autogroups). A scenario with a
    // hundred busy threads then cannot starve one that has a few.
    setsid().expect("the supervisor leads no process group");
    set_child_subreaper(Some(getpid())).expect("any process may adopt orphans");
    let mut command = Command::new(env::current_exe().expect("path of the test binary"));
    command.args(["--in-process", name]).stdin(Stdio::null());
    let scenario = Pid::from_child(&command.spawn().expect("the test binary starts"));

    // Chaos and differential runs can be told to last for hours. The manual removal matrices need
    // about as long as the limit.
    let is_extended = env::vars_os().any(|(name, _)| {
        let name = name.to_string_lossy();
        name.starts_with("WARREN_") && name.ends_with("_SECONDS")
    });
    if !is_extended && !name.contains("removal::manual::") {
        thread::spawn(|| {
            sleep(TIME_LIMIT);
            println!("the scenario has not finished in {TIME_LIMIT:?}");
            kill_descendants();
        });
    }
    // Ctrl-C does not reach another session. The pipe closes however the runner ends.
    thread::spawn(|| {
        let _ = io::stdin().read(&mut [0]);
        kill_descendants();
    });

    let mut status = None;
    // This fails once no child is left.
    while let Ok(Some((pid, exit))) = retry_on_intr(|| wait(WaitOptions::empty())) {
        if pid == scenario {
            status = Some(exit);
        }
        if status.is_some() {
            kill_descendants();
        }
    }
    if let Some(signal) = status.and_then(|status| status.terminating_signal()) {
        println!("the scenario was killed by signal {signal}");
    }
    match status.and_then(|status| status.exit_status()) {
        Some(0) => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

fn kill_descendants() {
    let descendants = usage::with_descendants(&[process::id()])
        .into_iter()
        .skip(1);
    for pid in descendants.filter_map(|pid| Pid::from_raw(pid.cast_signed())) {
        // It may have exited already.
        let _ = kill_process(pid, Signal::KILL);
    }
}
