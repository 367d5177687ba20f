//! The folders and commands that the agent's file offers, each looked at as a probe would. No program is run.

use std::sync::Arc;

use tokio::sync::watch;
use warren_core::config::Offer;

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
        // The look gives up first, and names the path that hangs.
        let check = match sheet.step(2 * FOLDER_WITHIN, offers.look(offer, FOLDER_WITHIN)).await {
            Ok(timed) => match timed.came {
                Ok(()) => Check::ok(hop, good).took(timed.took),
                Err(why) => Check::failed(hop, why, ADVICE),
            },
            Err(late) => verdict::late(hop, late),
        };
        sheet.note(check.of(name));
    }
}
