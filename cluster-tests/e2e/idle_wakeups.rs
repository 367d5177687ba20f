//! `e2e idle_wakeups`: how often idle agents wake up, alone and in a group of three.

use std::{fs, time::Duration};

use warren_testkit::{Process, Site, target, wait::sleep};

const SETTLE_TIME: Duration = Duration::from_secs(15);
/// The period of an agent's slowest regular message.
const WINDOW: Duration = Duration::from_secs(30);

pub(crate) fn run_benchmark() {
    for size in [1, 3] {
        let site = Site::with_agents(size);
        site.create_resource("echo", target::echo());
        let total = || -> u64 {
            site.agents
                .iter()
                .map(|it| count_wakeups(&it.process))
                .sum()
        };

        sleep(SETTLE_TIME);
        let before = total();
        sleep(WINDOW);

        let rate = total().saturating_sub(before) as f64 / WINDOW.as_secs_f64() / size as f64;
        println!("group of {size}: {rate:.1} wakeups per agent and second");
    }
}

/// Counts the times that the process's current threads have gone to sleep.
fn count_wakeups(process: &Process) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", process.pid())).expect("the agent runs");
    let switches = threads.filter_map(|thread| {
        let status = fs::read_to_string(thread.ok()?.path().join("status")).ok()?;
        let mut lines = status.lines();
        let count = lines.find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        count.trim().parse::<u64>().ok()
    });
    switches.sum()
}
