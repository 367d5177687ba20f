//! The folders and commands that the agent's file offers, each looked at as a probe would. No program is run.

use std::sync::Arc;

use tokio::sync::watch;
use warren_core::destination::Offer;

use super::{
    FOLDER_WITHIN, Sheet,
    check::{Check, Hop},
    verdict,
};
use crate::{config::AgentConfig, offers::Offers};

const ADVICE: &str =
    "this agent leaves it to the others: set right what is named, on the machine or in its file";

pub(super) async fn look(config: &AgentConfig, sheet: &mut Sheet<'_>) {
    let (_live, live) = watch::channel(Arc::new(config.live.clone()));
    let offers = Offers::new(live);
    let folders = config.live.folders.keys().map(|name| Offer::Folder(name.as_str()));
    for offer in folders.chain(config.live.commands.keys().map(|name| Offer::Commands(name.as_str()))) {
        let (of, good) = match offer {
            Offer::Folder(name) => (format!("folders.{name}"), "can be read"),
            Offer::Commands(name) => (format!("commands.{name}"), "its programs are here"),
        };
        // The look gives up first, and names the path that hangs.
        let check = match sheet.step(2 * FOLDER_WITHIN, offers.look(offer, FOLDER_WITHIN)).await {
            Ok(timed) => match timed.came {
                Ok(()) => Check::ok(Hop::Offer, good).took(timed.took),
                Err(why) => Check::failed(Hop::Offer, why, ADVICE),
            },
            Err(late) => verdict::late(Hop::Offer, late),
        };
        sheet.note(check.of(of));
    }
}
