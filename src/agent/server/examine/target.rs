//! Checks that the quick-start target resolves, passes the egress policy and accepts connections.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use warren_core::{id::AgentId, view::GroupView};

use super::{Sheet, check::Hop, verdict};
use crate::{
    config::AgentConfig,
    targets::{Targets, Veto},
};

/// Added to the configured dial timeout, so that the dial's own error is reported.
const MARGIN: Duration = Duration::from_secs(1);

pub(super) async fn look(config: &AgentConfig, sheet: &mut Sheet<'_>) {
    let Some(app) = &config.app else { return };
    // The group's destination rules are in the Raft log, which `doctor` does not open.
    let nobody = GroupView::new(AgentId::from_random(0), Arc::default());
    let (_view, view) = watch::channel(Arc::new(nobody));
    let (_live, live) = watch::channel(Arc::new(config.live.clone()));
    let listeners = config.metrics.into_iter().chain([config.peer_listen]);
    let targets = Targets::new(view, Veto::new(live)).with_listeners(listeners);
    let within = config.live.dial_timeout;
    match sheet.step(within + MARGIN, targets.look(&app.target, within)).await {
        Ok(timed) => {
            sheet.note(verdict::target(&app.target, timed.came.as_ref().copied()).took(timed.took));
        }
        Err(late) => sheet.note(verdict::late(Hop::Target, late).of(&app.target)),
    }
}
