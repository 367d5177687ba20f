//! Computes the plan for an uninstallation.

use std::path::{Path, PathBuf};

use warren_agent::LEAVE_NOTE;

use super::{
    found::Found,
    place::{PROGRAM, Place, SETTINGS, STATE},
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

pub(super) fn uninstall(place: &Place, wish: &Wish, found: &Found) -> Result<Plan, Failure> {
    let unit = place.unit();
    let own_unit = found.files.contains_key(&place.unit_file());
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
    let drop_in = place.drop_in();
    if found.files.contains_key(&drop_in) {
        let folder = drop_in.parent().map(Path::to_owned);
        plan.steps.push(Step::Remove(drop_in));
        // The directory may also contain the user's own drop-ins.
        plan.steps.extend(folder.map(Step::RemoveIfEmpty));
    }
    if own_unit {
        plan.steps.push(Step::Remove(place.unit_file()));
        plan.changes.push(format!("removed unit {}", place.unit_file().display()));
    }
    if plan.steps.len() > before_units {
        plan.steps.push(systemctl(&["daemon-reload"]));
    }
    // The token is no longer needed and could be abused.
    if found.files.contains_key(&place.token()) {
        plan.steps.push(Step::Remove(place.token()));
    }
    if wish.purge {
        purge(place, wish, found, &mut plan)?;
    }
    Ok(plan)
}

/// Adds the steps that delete the agent's data. Files that identify what else to delete go last, so that the
/// command can be rerun after a failure.
fn purge(place: &Place, wish: &Wish, found: &Found, plan: &mut Plan) -> Result<(), Failure> {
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
    for path in [place.config(), place.former_config(), place.site_key(), place.ca()] {
        if found.files.contains_key(&path) {
            plan.changes.push(format!("removed {}", path.display()));
            plan.steps.push(Step::Remove(path));
        }
    }
    // Shared files are removed only with the last Warren service.
    let is_last = !found.neighbours && !found.packaged;
    if is_last {
        plan.steps.push(Step::RemoveIfEmpty(SETTINGS.into()));
        plan.steps.push(Step::RemoveIfEmpty(STATE.into()));
    }
    // No other service uses an instance's user.
    if (is_last || place.instance.is_some()) && found.files.contains_key(&place.sysusers()) {
        if found.service.is_some() && !found.person {
            plan.steps.push(run(&["userdel", &place.user()]));
            plan.changes.push(format!("removed user {}", place.user()));
        }
        plan.steps.push(Step::Remove(place.sysusers()));
    }
    if is_last && found.program_is_there {
        plan.steps.push(Step::Remove(PROGRAM.into()));
        plan.changes.push(format!("removed binary {PROGRAM}"));
    }
    Ok(())
}
