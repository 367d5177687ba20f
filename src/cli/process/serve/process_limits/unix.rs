//! Process limits on Unix.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit on open files to the hard limit, and logs the result.
pub(crate) fn raise_open_files() {
    let Rlimit {
        current: before,
        maximum,
    } = getrlimit(Resource::Nofile);
    let previous = describe_limit(before);
    let limit = describe_limit(maximum);

    if before == maximum {
        tracing::info!(%limit, "open file limit");
        return;
    }

    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => tracing::info!(%previous, %limit, "raised open file limit"),
        Err(error) => {
            tracing::warn!(%error, limit = %previous, "failed to raise the open file limit; the current limit may restrict the number of concurrent sessions");
        }
    }
}

/// Disables core dumps, which would contain keys. This also stops other processes of the same user
/// from reading this process's memory.
#[cfg(target_os = "linux")]
pub(crate) fn keep_memory_private() {
    use rustix::process::{DumpableBehavior, set_dumpable_behavior};

    if let Err(error) = set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        tracing::warn!(%error, "failed to disable core dumps, so a crash could write private keys to disk");
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn keep_memory_private() {}

fn describe_limit(limit: Option<u64>) -> String {
    limit.map_or_else(|| "unlimited".to_owned(), |limit| limit.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn proc_self_stays_readable_without_core_dumps() {
        keep_memory_private();
        assert_eq!(
            rustix::process::dumpable_behavior().unwrap(),
            rustix::process::DumpableBehavior::NotDumpable
        );
        assert!(
            std::fs::read_dir("/proc/self/fd").is_ok() && std::fs::read("/proc/self/statm").is_ok()
        );
    }

    #[test]
    fn soft_limit_is_raised_to_hard_limit() {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        // Lower the limit by only one, so that other tests in this process are not affected.
        let lower = maximum.map(|hard| hard - 1).or(current);
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: lower,
                maximum,
            },
        )
        .unwrap();
        assert_eq!(getrlimit(Resource::Nofile).current, lower);
        raise_open_files();
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
        raise_open_files();
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
    }
}
