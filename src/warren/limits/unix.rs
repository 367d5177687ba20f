//! Process limits on Unix.

use std::fmt;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The open file limit before and after it was raised. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OpenFiles {
    pub(crate) before: Option<u64>,
    pub(crate) after: Option<u64>,
}

/// Raises the soft limit on open files to the hard limit, and logs the result.
pub(crate) fn raise_open_files() -> OpenFiles {
    let Rlimit { current: before, maximum } = getrlimit(Resource::Nofile);
    if before == maximum {
        tracing::info!(limit = %Shown(maximum), "open file limit");
        return OpenFiles { before, after: before };
    }
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => {
            tracing::info!(previous = %Shown(before), limit = %Shown(maximum), "raised open file limit");
            OpenFiles { before, after: maximum }
        }
        Err(error) => {
            let limit = Shown(before);
            tracing::warn!(%error, %limit, "failed to raise the open file limit; the current limit may restrict the number of concurrent sessions");
            OpenFiles { before, after: before }
        }
    }
}

/// Disables core dumps, which would contain keys. This also stops other processes of the same user from
/// reading this process's memory.
#[cfg(target_os = "linux")]
pub(crate) fn keep_memory_private() {
    use rustix::process::{DumpableBehavior, set_dumpable_behavior};

    if let Err(error) = set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        tracing::warn!(%error, "failed to disable core dumps, so a crash could write private keys to disk");
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn keep_memory_private() {}

struct Shown(Option<u64>);

impl fmt::Display for Shown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(limit) => write!(f, "{limit}"),
            None => f.write_str("unlimited"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn what_the_process_reads_of_itself_stays_readable() {
        keep_memory_private();
        assert_eq!(
            rustix::process::dumpable_behavior().unwrap(),
            rustix::process::DumpableBehavior::NotDumpable
        );
        assert!(std::fs::read_dir("/proc/self/fd").is_ok() && std::fs::read("/proc/self/statm").is_ok());
    }

    #[test]
    fn the_soft_limit_becomes_the_hard_one() {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        // Lower the limit by only one, so that other tests in this process are not affected.
        let lower = maximum.map(|hard| hard - 1).or(current);
        setrlimit(Resource::Nofile, Rlimit { current: lower, maximum }).unwrap();
        assert_eq!(raise_open_files(), OpenFiles { before: lower, after: maximum });
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
        assert_eq!(raise_open_files(), OpenFiles { before: maximum, after: maximum });
    }
}
