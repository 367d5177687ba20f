//! Checks the folders and command sets in the config file, as a health check would. No command is
//! run.

use std::path::Path;

use warren_agent_config::AgentConfig;
use warren_exec::CommandSet;
use warren_files::{FolderAccess, FolderRegistry, OpenFolderError};

use super::{
    CheckRunner,
    check_result::{CheckKind, CheckResult},
    evaluate,
};

const PATH_HINT: &str =
    "check that the path in the agent's config file is correct and that the agent can access it";
const MOUNT_HINT: &str = "the agent serves the folder again as soon as its share is mounted";

pub(super) async fn check_folders_and_commands(config: &AgentConfig, runner: &mut CheckRunner<'_>) {
    let registry = FolderRegistry::for_diagnosis(&config.data_dir);
    for (name, config) in &config.reloadable.folders {
        let folder = FolderAccess {
            registry: &registry,
            name,
            config,
            limit: runner.timeouts.step,
        };
        let kind = CheckKind::Folder;

        // The inner timeout fires first, and its error names the path that hangs.
        let check = match runner
            .run_step(2 * runner.timeouts.step, folder.probe())
            .await
        {
            Ok(timed) => match timed.result {
                Ok(()) => kind.passed("readable").with_duration(timed.elapsed),
                Err(
                    error @ (OpenFolderError::Replaced { .. } | OpenFolderError::NotMounted { .. }),
                ) => kind.failed(error.to_string(), MOUNT_HINT),
                Err(error) => kind.failed(error.to_string(), PATH_HINT),
            },
            Err(timed_out) => evaluate::timed_out_result(kind, timed_out),
        };
        runner.record(check.with_subject(name));
    }

    for (name, set) in &config.reloadable.commands {
        let check = match warren_exec::check_runnable(set) {
            Ok(()) => CheckKind::Commands.passed("all executables found"),
            Err(error) => CheckKind::Commands.failed(error.to_string(), PATH_HINT),
        };
        runner.record(check.with_subject(name));
    }

    let agent_uid = agent_uid(&config.data_dir);
    for (name, set) in &config.reloadable.commands {
        if let Some(warning) = privileged_user_warning(set, agent_uid) {
            runner.record(warning.with_subject(name));
        }
    }
}

/// Warns about the commands that run as the agent's user or as root.
fn privileged_user_warning(set: &CommandSet, agent_uid: Option<u32>) -> Option<CheckResult> {
    let privileged = set.iter().filter(|(_, command)| {
        command
            .limits
            .user
            .as_ref()
            .is_none_or(|user| user.uid == 0 || Some(user.uid) == agent_uid)
    });
    let names: Vec<_> = privileged.map(|(name, _)| name.as_str()).collect();

    if names.is_empty() {
        return None;
    }

    let message = format!(
        "these commands run as the agent's user or as root, so they can read the agent's keys and secrets: {}",
        names.join(", ")
    );
    let hint = if cfg!(unix) {
        "set `user` to an unprivileged account for each command, which requires the agent to run as root"
    } else {
        "offer only commands that cannot be made to read arbitrary files"
    };
    Some(CheckKind::Commands.warning(message, hint))
}

/// Returns the agent's UID, taken from the owner of its data directory. It may differ from the user
/// who runs `doctor`.
#[cfg(unix)]
fn agent_uid(data_dir: &Path) -> Option<u32> {
    use std::os::unix::fs::MetadataExt;
    data_dir.metadata().ok().map(|metadata| metadata.uid())
}

#[cfg(not(unix))]
fn agent_uid(_: &Path) -> Option<u32> {
    None
}

#[cfg(all(test, unix))]
mod tests {
    use warren_exec::{CommandSpec, UnixUser};

    use super::*;

    #[test]
    fn commands_running_as_agent_or_root_get_a_warning() {
        let warns = |uid: Option<u32>| {
            let mut command =
                CommandSpec::new(vec!["/bin/true".into()], String::new(), [].into(), false)
                    .unwrap();
            command.limits.user = uid.map(|uid| UnixUser {
                name: "u".into(),
                uid,
                gid: uid,
                home: "/".into(),
            });
            privileged_user_warning(
                &CommandSet::from([("a".parse().unwrap(), command)]),
                Some(990),
            )
            .is_some()
        };
        assert_eq!(
            [None, Some(0), Some(990), Some(1_000)].map(warns),
            [true, true, true, false]
        );
    }
}
