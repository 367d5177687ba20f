//! Reads the CPU time, memory and open files of processes from `/proc`. A process that has exited
//! counts as zero.

use std::{collections::BTreeMap, fs};

/// USER_HZ, the unit of times in `/proc`. It is 100 on every Linux that runs these programs.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the user and system time of the processes and their descendants, including children
/// that have exited.
pub fn cpu_seconds(roots: &[u32]) -> f64 {
    let stats = with_descendants(roots)
        .into_iter()
        .filter_map(ProcStat::read);
    stats.map(|stat| stat.ticks).sum::<u64>() as f64 / TICKS_PER_SECOND
}

/// Returns the busy time of all CPUs since boot.
pub fn machine_cpu_seconds() -> f64 {
    CpuTicks::read().busy as f64 / TICKS_PER_SECOND
}

/// Measures how much of the time the machine's CPUs are idle.
#[derive(Debug)]
pub struct IdleMeter {
    last: CpuTicks,
}

impl IdleMeter {
    #[expect(clippy::new_without_default, reason = "it reads the counters")]
    pub fn new() -> Self {
        Self {
            last: CpuTicks::read(),
        }
    }

    /// Returns the idle share of the time since the last call, from 0 to 1.
    pub fn read_idle_share(&mut self) -> f64 {
        let before = std::mem::replace(&mut self.last, CpuTicks::read());
        let idle = self.last.idle.saturating_sub(before.idle);
        let all = self.last.all.saturating_sub(before.all);
        idle as f64 / all.max(1) as f64
    }
}

/// Returns a size from `/proc/PID/status`, such as `VmRSS:`, in bytes.
pub fn status_bytes(pid: u32, key: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib = status.lines().find_map(|line| {
        line.strip_prefix(key)?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    });
    kib.unwrap_or(0) * 1024
}

/// Counts a process's file descriptors. Warren makes itself non-dumpable, so this requires root.
pub fn open_files(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)
}

/// Returns the PIDs in `roots` and all of their descendants, parents first.
pub fn with_descendants(roots: &[u32]) -> Vec<u32> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let pid = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok());
        if let Some((pid, stat)) = pid.and_then(|pid| Some((pid, ProcStat::read(pid)?))) {
            children.entry(stat.parent).or_default().push(pid);
        }
    }
    let mut found = roots.to_vec();
    let mut next = 0;
    while let Some(pid) = found.get(next) {
        let more = children.remove(pid).unwrap_or_default();
        found.extend(more);
        next += 1;
    }
    found
}

struct ProcStat {
    parent: u32,
    ticks: u64,
}

impl ProcStat {
    fn read(pid: u32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    /// Parses `/proc/PID/stat`. The second field, the process name, may contain spaces and
    /// parentheses.
    fn parse(line: &str) -> Option<Self> {
        let (_, fields) = line.rsplit_once(") ")?;
        let fields: Vec<&str> = fields.split(' ').collect();
        let times = fields
            .get(11..15)?
            .iter()
            .map(|field| field.parse::<u64>().ok());
        Some(Self {
            parent: fields.get(1)?.parse().ok()?,
            ticks: times.sum::<Option<u64>>()?,
        })
    }
}

/// The time of all CPUs since boot.
#[derive(Debug)]
struct CpuTicks {
    /// User, nice, system, irq, softirq and steal. Guest time is already included in user.
    busy: u64,
    /// Idle and iowait.
    idle: u64,
    all: u64,
}

impl CpuTicks {
    fn read() -> Self {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        Self::parse(stat.lines().next().unwrap_or_default())
    }

    fn parse(line: &str) -> Self {
        let ticks: Vec<u64> = line
            .split_whitespace()
            .skip(1)
            .map_while(|field| field.parse().ok())
            .collect();
        let sum = |fields: &[usize]| fields.iter().filter_map(|at| ticks.get(*at)).sum();
        Self {
            busy: sum(&[0, 1, 2, 5, 6, 7]),
            idle: sum(&[3, 4]),
            all: ticks.iter().take(8).sum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_ticks_exclude_idle_and_guest_time() {
        let ticks = CpuTicks::parse("cpu  1 20 300 9000000 80000000 4000 50000 600000 7 7");
        assert_eq!(ticks.busy, 654_321);
        assert_eq!(ticks.idle, 89_000_000);
        assert_eq!(ticks.all, 89_654_321);
    }

    #[test]
    fn stat_parser_handles_parentheses_in_process_name() {
        let line = "7 (a) (b c) S 3 7 7 0 -1 4194560 99 0 0 0 1 20 300 4000 20 0 5 0 1 2 3";
        let stat = ProcStat::parse(line).unwrap();
        assert_eq!((stat.parent, stat.ticks), (3, 4321));
        assert!(ProcStat::parse("7 (cut").is_none());
    }

    #[test]
    fn descendants_include_child_process() {
        let child =
            crate::ChildGuard::spawn(std::process::Command::new("sleep").arg("60")).unwrap();
        let found = with_descendants(&[std::process::id()]);
        assert!(found.contains(&child.id()));
    }
}
