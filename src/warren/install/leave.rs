//! Computes the plan for an uninstallation.

use std::path::{Path, PathBuf};

use warren_agent::LEAVE_NOTE;

use super::{
    found::Found,
    paths::{BINARY_PATH, CONFIG_DIR, InstallPaths, STATE_DIR},
    plan::{Plan, Step, run, systemctl},
};
use crate::exit::{Exit, Failure};

/// What the user asked `uninstall` to do.
#[derive(Debug)]
pub(super) struct Wish {
    pub(super) leave: bool,
    pub(super) purge: bool,
    pub(super) data_dir: PathBuf,
    /// Whether the data directory holds only an agent's files.
    pub(super) data_is_agents: bool,
}

pub(super) fn uninstall(paths: &InstallPaths, wish: &Wish, found: &Found) -> Result<Plan, Failure> {
    let unit = paths.unit();
    let own_unit = found.files.contains_key(&paths.unit_file());
    let mut plan = Plan::default();
    if wish.leave && found.enrolled {
        if !found.active {
            let told = format!(
                "{unit} is not running, so the agent cannot leave its group; start the service, or omit --leave and revoke the agent instead"
            );
            return Err(Failure::new(Exit::Refused, told));
        }
        plan.steps.push(Step::Note(wish.data_dir.join(LEAVE_NOTE)));
        plan.steps.push(systemctl(&["stop", &unit]));
        plan.steps.push(Step::CheckLeft);
        plan.changes.push("removed the agent from its group".to_owned());
    }
    if own_unit || found.enabled || found.active {
        plan.steps.push(systemctl(&["disable", "--now", &unit]));
        plan.changes.push(format!("stopped and disabled {unit}"));
    }
    if found.failed {
        plan.steps.push(systemctl(&["reset-failed", &unit]));
    }
    let before_units = plan.steps.len();
    let drop_in = paths.drop_in();
    if found.files.contains_key(&drop_in) {
        let folder = drop_in.parent().map(Path::to_owned);
        plan.steps.push(Step::Remove(drop_in));
        // The directory may also contain the user's own drop-ins.
        plan.steps.extend(folder.map(Step::RemoveIfEmpty));
    }
    if own_unit {
        plan.steps.push(Step::Remove(paths.unit_file()));
        plan.changes.push(format!("removed unit {}", paths.unit_file().display()));
    }
    if plan.steps.len() > before_units {
        plan.steps.push(systemctl(&["daemon-reload"]));
    }
    // The token is no longer needed and could be abused.
    if found.files.contains_key(&paths.token()) {
        plan.steps.push(Step::Remove(paths.token()));
    }
    if wish.purge {
        purge(paths, wish, found, &mut plan)?;
    }
    Ok(plan)
}

/// Adds the steps that delete the agent's data. Files that identify what else to delete go last, so that the
/// command can be rerun after a failure.
fn purge(paths: &InstallPaths, wish: &Wish, found: &Found, plan: &mut Plan) -> Result<(), Failure> {
    if found.folders.contains(&wish.data_dir) {
        if !wish.data_is_agents {
            let told = format!(
                "`{}` contains files that do not belong to an agent; remove the directory manually, then uninstall without --purge",
                wish.data_dir.display()
            );
            return Err(Failure::new(Exit::Refused, told));
        }
        plan.steps.push(Step::RemoveFolder(wish.data_dir.clone()));
        plan.changes.push(format!("removed {}, including the agent's identity", wish.data_dir.display()));
    }
    for path in [paths.config(), paths.config_backup(), paths.site_key(), paths.ca()] {
        if found.files.contains_key(&path) {
            plan.changes.push(format!("removed {}", path.display()));
            plan.steps.push(Step::Remove(path));
        }
    }
    // Shared files are removed only with the last Warren service.
    let is_last = !found.neighbours && !found.packaged;
    if is_last {
        plan.steps.push(Step::RemoveIfEmpty(CONFIG_DIR.into()));
        plan.steps.push(Step::RemoveIfEmpty(STATE_DIR.into()));
    }
    // No other service uses an instance's user.
    if (is_last || paths.instance.is_some()) && found.files.contains_key(&paths.sysusers()) {
        if found.service.is_some() && !found.person {
            plan.steps.push(run(&["userdel", &paths.user()]));
            plan.changes.push(format!("removed user {}", paths.user()));
        }
        plan.steps.push(Step::Remove(paths.sysusers()));
    }
    if is_last && found.program_is_there {
        plan.steps.push(Step::Remove(BINARY_PATH.into()));
        plan.changes.push(format!("removed binary {BINARY_PATH}"));
    }
    Ok(())
}
