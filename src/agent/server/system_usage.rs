//! Reads the resource usage of this process and its host, mostly from `/proc` (see proc(5)).
//!
//! A value that is unavailable is `None`. On Windows, all values are.

use std::{fs, io, path::Path};

pub(crate) mod disk_monitor;
mod memory;
pub(crate) mod sampler;

pub(crate) use memory::memory_usage;

// Fields of `/proc/self/stat`, all in clock ticks. The start time counts from boot.
const USER_TIME_FIELD: usize = 14;
const SYSTEM_TIME_FIELD: usize = 15;
const START_TIME_FIELD: usize = 22;

// Columns of the `cpu` line in `/proc/stat`, counting from 0.
const IDLE_COLUMN: usize = 3;
const IO_WAIT_COLUMN: usize = 4;
const FIRST_GUEST_COLUMN: usize = 8;

/// How much of a resource is in use, and how much there is, in the same unit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub used: u64,
    pub limit: u64,
}

/// The resource usage of this process at one point in time.
#[derive(Debug, Clone, Copy)]
pub struct ProcessUsage {
    pub resident_bytes: Option<u64>,
    pub open_fds: Option<u64>,
    /// User and system CPU time.
    pub cpu_seconds: Option<f64>,
    /// Start time, in seconds since the Unix epoch.
    pub started_s: Option<f64>,
}

/// The space on a file system.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpace {
    pub used_bytes: u64,
    /// Free space, excluding the blocks reserved for root.
    pub available_bytes: u64,
    pub size_bytes: u64,
}

impl ProcessUsage {
    pub fn now() -> Self {
        let stat = read_proc("self/stat").unwrap_or_default();
        let boot_time = read_proc("stat").as_deref().and_then(parse_boot_time);
        let started_s = match (boot_time, stat_field(&stat, START_TIME_FIELD)) {
            (Some(boot), Some(ticks)) => Some(boot as f64 + Self::ticks_to_seconds(ticks)),
            _ => None,
        };

        Self {
            resident_bytes: resident_bytes(),
            open_fds: count_open_fds().ok(),
            cpu_seconds: parse_process_ticks(&stat).map(Self::ticks_to_seconds),
            started_s,
        }
    }

    fn ticks_to_seconds(ticks: u64) -> f64 {
        ticks as f64 / clock_ticks_per_second() as f64
    }
}

impl DiskSpace {
    /// Returns the space on the file system that contains `path`, or `None` if `path` does not
    /// exist. Blocks if the file system hangs.
    #[cfg(unix)]
    pub fn of(path: &Path) -> Option<Self> {
        let stat = rustix::fs::statvfs(path).ok()?;
        let block_size = stat.f_frsize;

        Some(Self {
            used_bytes: stat
                .f_blocks
                .saturating_sub(stat.f_bfree)
                .saturating_mul(block_size),
            available_bytes: stat.f_bavail.saturating_mul(block_size),
            size_bytes: stat.f_blocks.saturating_mul(block_size),
        })
    }

    /// Always returns `None`: disk space is not measured on Windows.
    #[cfg(not(unix))]
    pub fn of(_: &Path) -> Option<Self> {
        None
    }
}

/// Returns the used and the usable bytes of the file system that contains `path`.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn disk_usage(path: &Path) -> Option<Usage> {
    let space = DiskSpace::of(path)?;
    Some(Usage {
        used: space.used_bytes,
        limit: space.used_bytes.saturating_add(space.available_bytes),
    })
}

/// Returns the host's busy and total CPU time since boot, in milliseconds.
pub(crate) fn host_cpu_time() -> Option<Usage> {
    let ticks = parse_host_ticks(&read_proc("stat")?)?;
    let tick_ms = 1_000 / clock_ticks_per_second();
    Some(Usage {
        used: ticks.used * tick_ms,
        limit: ticks.limit * tick_ms,
    })
}

/// Returns the number of open file descriptors, and their limit.
pub(crate) fn fd_usage() -> Option<Usage> {
    #[cfg(unix)]
    {
        use rustix::{io::Errno, process};
        let limit = process::getrlimit(process::Resource::Nofile).current?;
        match count_open_fds() {
            Ok(used) => Some(Usage { used, limit }),
            // No descriptor was left for listing the directory.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => {
                Some(Usage { used: limit, limit })
            }
            Err(_) => None,
        }
    }
    #[cfg(not(unix))]
    None
}

/// Returns the resident set size of this process.
pub(crate) fn resident_bytes() -> Option<u64> {
    #[cfg(unix)]
    {
        let pages: u64 = read_proc("self/statm")?
            .split_ascii_whitespace()
            .nth(1)?
            .parse()
            .ok()?;
        Some(pages * rustix::param::page_size() as u64)
    }
    #[cfg(not(unix))]
    None
}

#[allow(clippy::disallowed_methods, reason = "reads only /proc")]
fn count_open_fds() -> io::Result<u64> {
    const FD_DIR: &str = "/proc/self/fd";
    // Since Linux 6.2, the directory's size is the count.
    match fs::metadata(FD_DIR)?.len() {
        // The listing itself holds one descriptor.
        0 => Ok((fs::read_dir(FD_DIR)?.count() as u64).saturating_sub(1)),
        count => Ok(count),
    }
}

#[allow(clippy::disallowed_methods, reason = "reads only /proc")]
fn read_proc(name: &str) -> Option<String> {
    if !cfg!(unix) {
        return None;
    }

    fs::read_to_string(Path::new("/proc").join(name)).ok()
}

fn clock_ticks_per_second() -> u64 {
    #[cfg(unix)]
    return rustix::param::clock_ticks_per_second().max(1);
    #[cfg(not(unix))]
    1
}

/// Returns busy and total ticks from `/proc/stat`. Idle and I/O wait time are not busy. Guest time
/// is already included in user time.
fn parse_host_ticks(stat: &str) -> Option<Usage> {
    let fields: Vec<u64> = stat
        .lines()
        .next()?
        .split_ascii_whitespace()
        .skip(1)
        .flat_map(str::parse)
        .collect();

    let total: u64 = fields.iter().take(FIRST_GUEST_COLUMN).sum();
    let idle = fields.get(IDLE_COLUMN)? + fields.get(IO_WAIT_COLUMN)?;
    Some(Usage {
        used: total.saturating_sub(idle),
        limit: total,
    })
}

fn parse_boot_time(stat: &str) -> Option<u64> {
    stat.lines()
        .find_map(|line| line.strip_prefix("btime "))?
        .trim()
        .parse()
        .ok()
}

fn parse_process_ticks(stat: &str) -> Option<u64> {
    Some(stat_field(stat, USER_TIME_FIELD)? + stat_field(stat, SYSTEM_TIME_FIELD)?)
}

/// Returns field `number` of `/proc/PID/stat` as an integer. `number` must be at least 3, because
/// parsing starts after field 2, the process name.
fn stat_field(stat: &str, number: usize) -> Option<u64> {
    stat.rsplit_once(')')?
        .1
        .split_ascii_whitespace()
        .nth(number - 3)?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_cpu_time_excludes_idle_and_iowait() {
        let stat = "cpu  10 1 5 100 4 0 0 2 7 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(
            parse_host_ticks(stat),
            Some(Usage {
                used: 18,
                limit: 122
            })
        );
        assert_eq!(parse_host_ticks("cpu 1"), None);
    }

    #[test]
    fn process_name_with_spaces_does_not_shift_stat_fields() {
        let stat = "7 (a b) c) S 1 7 7 0 -1 4 100 0 0 0 25 17 0 0 20 0 3 0 9000 1 2";
        assert_eq!(parse_process_ticks(stat), Some(42));
        assert_eq!(stat_field(stat, 22), Some(9_000));
        assert_eq!(parse_process_ticks("broken"), None);
    }

    #[test]
    fn process_usage_is_readable() {
        let usage = ProcessUsage::now();
        assert!(usage.resident_bytes.unwrap() > 1_000_000);
        assert!(usage.open_fds.unwrap() >= 3);
        assert!(usage.started_s.unwrap() > 1.6e9);
        assert!(usage.cpu_seconds.is_some());
    }

    #[test]
    fn disk_space_is_reported_only_for_existing_paths() {
        let dir = tempfile::tempdir().unwrap();
        let space = DiskSpace::of(dir.path()).unwrap();
        assert!(
            space.available_bytes > 0 && space.available_bytes <= space.size_bytes,
            "{space:?}"
        );
        assert!(DiskSpace::of(&dir.path().join("missing")).is_none());
    }
}
