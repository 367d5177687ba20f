//! CPU time and memory of processes with all their descendants, from /proc.

use std::{collections::BTreeMap, fs};

/// USER_HZ, the unit of times in /proc/PID/stat. It is 100 on every Linux that runs these programs.
pub(crate) const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProcessUsage {
    /// User and system time, including children that have ended.
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_kib: f64,
}

/// The sum over the processes and their descendants. Processes that have ended count as zero.
pub(crate) fn process_tree_usage(roots: &[u32]) -> ProcessUsage {
    let mut usage = ProcessUsage::default();
    for pid in with_descendants(roots) {
        let Some(stat) = ProcStat::read(pid) else {
            continue;
        };
        usage.cpu_seconds += stat.ticks as f64 / TICKS_PER_SECOND;
        usage.resident_kib += resident_kib(pid).unwrap_or(0.0);
    }
    usage
}

/// Returns the PIDs in `roots` and all of their descendants, parents first.
pub(crate) fn with_descendants(roots: &[u32]) -> Vec<u32> {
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

fn resident_kib(pid: u32) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_parser_handles_parentheses_in_process_name() {
        let line = "7 (a) (b c) S 3 7 7 0 -1 4194560 99 0 0 0 1 20 300 4000 20 0 5 0 1 2 3";
        let stat = ProcStat::parse(line).unwrap();
        assert_eq!((stat.parent, stat.ticks), (3, 4321));
        assert!(ProcStat::parse("7 (cut").is_none());
    }

    #[test]
    fn descendants_include_child_process() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let found = with_descendants(&[std::process::id()]);
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(found.contains(&child.id()));
    }
}
