//! Computes the plan for an uninstallation.

use std::path::{Path, PathBuf};

use warren_agent::LEAVE_REQUEST_FILE;
use warren_terminal::exit::CliError;

use super::{
    detect::HostState,
    paths::{BINARY_PATH, CONFIG_DIR, InstallPaths, LEFT_GROUP_MARKER, STATE_DIR},
    plan::{InstallPlan, InstallStep},
};

/// What the user asked `uninstall` to do.
#[derive(Debug, Default)]
pub(super) struct UninstallOptions {
    pub(super) leave: bool,
    pub(super) purge: bool,
    pub(super) data_dir: PathBuf,
    /// Whether the data directory holds only an agent's files.
    pub(super) is_agent_data_dir: bool,
}

pub(super) fn plan_uninstall(
    paths: &InstallPaths,
    options: &UninstallOptions,
    host: &HostState,
) -> Result<InstallPlan, CliError> {
    let unit = paths.unit();
    let own_unit = host.files.contains_key(&paths.unit_file());
    let mut plan = InstallPlan::default();

    if options.leave && host.enrollment.is_enrolled() {
        if !host.active {
            let message = format!(
                "{unit} is not running, so the agent cannot leave its group; start the service, or omit --leave and revoke the agent instead"
            );
            return Err(CliError::refused(message));
        }

        plan.steps.push(InstallStep::Touch(
            options.data_dir.join(LEAVE_REQUEST_FILE),
        ));
        plan.run(&["systemctl", "stop", &unit]);
        plan.steps.push(InstallStep::VerifyLeftGroup {
            marker: options.data_dir.join(LEFT_GROUP_MARKER),
            agent: host.enrollment.agent().map(str::to_owned),
        });
        plan.changes
            .push("removed the agent from its group".to_owned());
    }

    if own_unit || host.enabled || host.active {
        plan.run(&["systemctl", "disable", "--now", &unit]);
        plan.changes.push(format!("stopped and disabled {unit}"));
    }
    if host.failed {
        plan.run(&["systemctl", "reset-failed", &unit]);
    }

    let before_units = plan.steps.len();
    let drop_in = paths.drop_in_file();
    if host.files.contains_key(&drop_in) {
        let dir = drop_in.parent().map(Path::to_owned);
        plan.steps.push(InstallStep::Remove(drop_in));
        // The directory may also contain the user's own drop-ins.
        plan.steps.extend(dir.map(InstallStep::RemoveIfEmpty));
    }
    if own_unit {
        plan.steps.push(InstallStep::Remove(paths.unit_file()));
        plan.changes
            .push(format!("removed unit {}", paths.unit_file().display()));
    }
    if plan.steps.len() > before_units {
        plan.run(&["systemctl", "daemon-reload"]);
    }

    // The token is no longer needed and could be abused.
    if host.files.contains_key(&paths.token()) {
        plan.steps.push(InstallStep::Remove(paths.token()));
    }

    if options.purge {
        plan_purge(paths, options, host, &mut plan)?;
    }
    Ok(plan)
}

/// Adds the steps that delete the agent's data. Files that identify what else to delete go last, so
/// that the command can be rerun after a failure.
fn plan_purge(
    paths: &InstallPaths,
    options: &UninstallOptions,
    host: &HostState,
    plan: &mut InstallPlan,
) -> Result<(), CliError> {
    if host.dirs.contains(&options.data_dir) {
        if !options.is_agent_data_dir {
            let message = format!(
                "`{}` contains files that do not belong to an agent; remove the directory manually, then uninstall without --purge",
                options.data_dir.display()
            );
            return Err(CliError::refused(message));
        }

        plan.back_up(&options.data_dir, host);
        plan.steps
            .push(InstallStep::RemoveDirAll(options.data_dir.clone()));
        plan.changes.push(format!(
            "removed {}, including the agent's identity",
            options.data_dir.display()
        ));
    }

    for path in [
        paths.config(),
        paths.config_backup(),
        paths.site_key(),
        paths.ca(),
    ] {
        if host.files.contains_key(&path) {
            plan.back_up(&path, host);
            plan.changes.push(format!("removed {}", path.display()));
            plan.steps.push(InstallStep::Remove(path));
        }
    }

    // Shared files are removed only with the last Warren service.
    let is_last = !host.has_other_units && !host.packaged;
    if is_last {
        plan.steps
            .push(InstallStep::RemoveIfEmpty(CONFIG_DIR.into()));
        plan.steps
            .push(InstallStep::RemoveIfEmpty(STATE_DIR.into()));
    }

    // No other service uses an instance's user.
    if (is_last || paths.instance.is_some()) && host.files.contains_key(&paths.sysusers_file()) {
        if host.service_ids.is_some() && !host.is_login_account {
            plan.run(&["userdel", &paths.user()]);
            plan.changes.push(format!("removed user {}", paths.user()));
        }
        plan.steps.push(InstallStep::Remove(paths.sysusers_file()));
    }

    if is_last && host.binary_is_current {
        plan.steps.push(InstallStep::Remove(BINARY_PATH.into()));
        plan.changes.push(format!("removed binary {BINARY_PATH}"));
    }

    Ok(())
}
