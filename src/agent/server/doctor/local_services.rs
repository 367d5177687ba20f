//! Checks the folders and command sets in the config file, as a health check would. No command is run.

use std::{path::Path, sync::Arc};

use tokio::sync::watch;
use warren_core::config::LocalService;
use warren_exec::CommandSet;

use super::{
    CheckRunner, DISK_TIMEOUT,
    check_result::{CheckKind, CheckResult},
    evaluate,
};
use crate::{config::AgentConfig, local_services::LocalServices};

const PATH_HINT: &str =
    "check that the path in the agent's config file is correct and that the agent can access it";

pub(super) async fn check_folders_and_commands(config: &AgentConfig, runner: &mut CheckRunner<'_>) {
    let (_live, live) = watch::channel(Arc::new(config.reloadable.clone()));
    let services = LocalServices::new(live);
    let folders = config.reloadable.folders.keys().map(|name| LocalService::Folder(name.as_str()));
    for service in
        folders.chain(config.reloadable.commands.keys().map(|name| LocalService::Commands(name.as_str())))
    {
        let (kind, name, ok_message) = match service {
            LocalService::Folder(name) => (CheckKind::Folder, name, "readable"),
            LocalService::Commands(name) => (CheckKind::Commands, name, "all executables found"),
        };
        // The inner timeout fires first, and its error names the path that hangs.
        let check = match runner.run_step(2 * DISK_TIMEOUT, services.probe(service, DISK_TIMEOUT)).await {
            Ok(timed) => match timed.result {
                Ok(()) => kind.passed(ok_message).with_duration(timed.elapsed),
                Err(error) => kind.failed(error.to_string(), PATH_HINT),
            },
            Err(timed_out) => evaluate::timed_out_result(kind, timed_out),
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
        command.limits.user.as_ref().is_none_or(|user| user.uid == 0 || Some(user.uid) == agent_uid)
    });
    let names: Vec<_> = privileged.map(|(name, _)| name.as_str()).collect();
    let message = format!(
        "these commands run as the agent's user or as root, so they can read the agent's keys and secrets: {}",
        names.join(", ")
    );
    let hint = if cfg!(unix) {
        "set `user` to an unprivileged account for each command, which requires the agent to run as root"
    } else {
        "offer only commands that cannot be made to read arbitrary files"
    };
    (!names.is_empty()).then(|| CheckKind::Commands.warning(message).with_hint(hint))
}

/// Returns the agent's UID, taken from the owner of its data directory. It may differ from the user who runs
/// `doctor`.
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
                CommandSpec::new(vec!["/bin/true".into()], String::new(), [].into(), false).unwrap();
            command.limits.user =
                uid.map(|uid| UnixUser { name: "u".into(), uid, gid: uid, home: "/".into() });
            privileged_user_warning(&CommandSet::from([("a".parse().unwrap(), command)]), Some(990)).is_some()
        };
        assert_eq!([None, Some(0), Some(990), Some(1_000)].map(warns), [true, true, true, false]);
    }
}
