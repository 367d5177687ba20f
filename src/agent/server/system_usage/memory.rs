//! Reads the memory usage of the host, or of the cgroup if its limit is lower.
//!
//! Inactive page cache is reclaimable, so both measurements count it as free. Otherwise an agent
//! that writes a lot to disk would appear to be running out of memory.

use std::{fs, path::Path};

use super::Usage;

/// The mount point of the cgroup file system.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The names of a cgroup version's memory files, and of the `stat` key for inactive page cache.
struct CgroupLayout {
    limit: &'static str,
    used: &'static str,
    stat: &'static str,
    inactive_key: &'static str,
}

/// The layouts of cgroup v2 and v1.
const CGROUP_LAYOUTS: [CgroupLayout; 2] = [
    CgroupLayout {
        limit: "memory.max",
        used: "memory.current",
        stat: "memory.stat",
        inactive_key: "inactive_file",
    },
    CgroupLayout {
        limit: "memory/memory.limit_in_bytes",
        used: "memory/memory.usage_in_bytes",
        stat: "memory/memory.stat",
        inactive_key: "total_inactive_file",
    },
];

/// Returns the used and the total memory, in bytes.
pub(crate) fn memory_usage() -> Option<Usage> {
    let host = parse_meminfo(&super::read_proc("meminfo")?)?;
    match read_cgroup(Path::new(CGROUP_ROOT)) {
        Some(cgroup) if cgroup.limit < host.limit => Some(cgroup),
        _ => Some(host),
    }
}

fn parse_meminfo(meminfo: &str) -> Option<Usage> {
    let total = parse_meminfo_bytes(meminfo, "MemTotal:")?;
    let available = parse_meminfo_bytes(meminfo, "MemAvailable:")?;
    Some(Usage {
        used: total.saturating_sub(available),
        limit: total,
    })
}

/// Returns the value of the line that starts with `name`, converted from KiB to bytes.
fn parse_meminfo_bytes(meminfo: &str, name: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().trim_end_matches("kB").trim_end().parse().ok()?;
    Some(kib << 10)
}

/// Returns the cgroup's usage and limit in bytes, or `None` if it has no limit.
fn read_cgroup(root: &Path) -> Option<Usage> {
    CGROUP_LAYOUTS.iter().find_map(|layout| {
        let used: u64 = read_cgroup_file(root, layout.used)?.trim().parse().ok()?;
        let limit: u64 = read_cgroup_file(root, layout.limit)?.trim().parse().ok()?;

        // The kernel can reclaim inactive page cache, so it does not count as used.
        let stat = read_cgroup_file(root, layout.stat)?;
        let inactive = parse_stat_value(&stat, layout.inactive_key);
        Some(Usage {
            used: used.saturating_sub(inactive),
            limit,
        })
    })
}

#[allow(clippy::disallowed_methods, reason = "reads only /proc and /sys")]
fn read_cgroup_file(root: &Path, name: &str) -> Option<String> {
    fs::read_to_string(root.join(name)).ok()
}

fn parse_stat_value(stat: &str, name: &str) -> u64 {
    let pairs = stat.lines().filter_map(|line| line.split_once(' '));
    pairs
        .filter(|(key, _)| *key == name)
        .find_map(|(_, bytes)| bytes.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts the usage that is read from a cgroup directory with these files.
    fn assert_cgroup_usage(files: &[(&str, &str)], expected: Option<(u64, u64)>) {
        let temp = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = temp.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let expected = expected.map(|(used, limit)| Usage { used, limit });
        assert_eq!(read_cgroup(temp.path()), expected, "{files:?}");
    }

    #[test]
    fn used_memory_is_total_minus_available() {
        let text = "MemTotal:       1000 kB\nMemFree:  1 kB\nMemAvailable:    400 kB\n";
        assert_eq!(
            parse_meminfo(text),
            Some(Usage {
                used: 600 << 10,
                limit: 1_000 << 10
            })
        );
        assert_eq!(parse_meminfo("MemTotal: 5 kB"), None);
    }

    #[test]
    fn cgroup_usage_excludes_inactive_page_cache() {
        let used = ("memory.current", "900\n");
        let stat = (
            "memory.stat",
            "anon 200\nfile 700\ninactive_file 650\nactive_file 50\n",
        );
        assert_cgroup_usage(&[], None);
        assert_cgroup_usage(&[("memory.max", "max\n"), used, stat], None);
        assert_cgroup_usage(&[("memory.max", "1000\n"), used, stat], Some((250, 1_000)));
        let v1_files = [
            ("memory/memory.limit_in_bytes", "1000\n"),
            ("memory/memory.usage_in_bytes", "900\n"),
            (
                "memory/memory.stat",
                "inactive_file 1\ntotal_inactive_file 500\n",
            ),
        ];
        assert_cgroup_usage(&v1_files, Some((400, 1_000)));
    }
}
