//! Checks the folders and command sets in the config file, as a health check would. No command is run.

use std::{path::Path, sync::Arc};

use tokio::sync::watch;
use warren_core::config::Offer;
use warren_exec::CommandSet;

use super::{
    FOLDER_WITHIN, Sheet,
    check::{Check, Hop},
    verdict,
};
use crate::{config::AgentConfig, offers::Offers};

const ADVICE: &str =
    "check that the path in the agent's config file is correct and that the agent can access it";

pub(super) async fn look(config: &AgentConfig, sheet: &mut Sheet<'_>) {
    let (_live, live) = watch::channel(Arc::new(config.live.clone()));
    let offers = Offers::new(live);
    let folders = config.live.folders.keys().map(|name| Offer::Folder(name.as_str()));
    for offer in folders.chain(config.live.commands.keys().map(|name| Offer::Commands(name.as_str()))) {
        let (hop, name, good) = match offer {
            Offer::Folder(name) => (Hop::Folder, name, "readable"),
            Offer::Commands(name) => (Hop::Commands, name, "all executables found"),
        };
        // The inner timeout fires first, and its error names the path that hangs.
        let check = match sheet.step(2 * FOLDER_WITHIN, offers.look(offer, FOLDER_WITHIN)).await {
            Ok(timed) => match timed.came {
                Ok(()) => Check::ok(hop, good).took(timed.took),
                Err(why) => Check::failed(hop, why.to_string(), ADVICE),
            },
            Err(late) => verdict::late(hop, late),
        };
        sheet.note(check.of(name));
    }
    let agent_uid = agent_uid(&config.data_dir);
    for (name, set) in &config.live.commands {
        if let Some(warning) = user_warning(set, agent_uid) {
            sheet.note(warning.of(name));
        }
    }
}

/// Warns about the commands that run as the agent's user or as root.
fn user_warning(set: &CommandSet, agent_uid: Option<u32>) -> Option<Check> {
    let privileged = set.iter().filter(|(_, command)| {
        command.limits.user.as_ref().is_none_or(|user| user.id == 0 || Some(user.id) == agent_uid)
    });
    let names: Vec<_> = privileged.map(|(name, _)| name.as_str()).collect();
    let message = format!(
        "these commands run as the agent's user or as root, so they can read the agent's keys and secrets: {}",
        names.join(", ")
    );
    let advice = if cfg!(unix) {
        "set `user` to an unprivileged account for each command, which requires the agent to run as root"
    } else {
        "offer only commands that cannot be made to read arbitrary files"
    };
    (!names.is_empty()).then(|| Check::warn(Hop::Commands, message).advise(advice))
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
    use warren_exec::{Command, User};

    use super::*;

    #[test]
    fn commands_that_can_read_the_agents_keys_are_a_warning() {
        let warns = |uid: Option<u32>| {
            let mut command =
                Command::new(vec!["/bin/true".into()], String::new(), [].into(), false).unwrap();
            command.limits.user = uid.map(|id| User { name: "u".into(), id, group: id, home: "/".into() });
            user_warning(&CommandSet::from([("a".parse().unwrap(), command)]), Some(990)).is_some()
        };
        assert_eq!([None, Some(0), Some(990), Some(1_000)].map(warns), [true, true, true, false]);
    }
}
