//! Sets the line that `systemctl status` shows for an agent (see `STATUS=` in sd_notify(3)).

use std::{env, time::Duration};

use sd_notify::NotifyState;
use tokio_util::task::AbortOnDropHandle;
use warren_agent::StatusSource;
use warren_core::settings::config_reader::ConfigError;
use warren_net::tick::sleep_until_tick;

use super::{
    hot_restart::{RestartStatus, notify_service_manager},
    metrics_server::spawn_while_in_charge,
};

const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the line current until the result is dropped. Returns `None` outside of systemd.
pub(super) fn publish(site: StatusSource, restart: RestartStatus) -> Option<AbortOnDropHandle<()>> {
    env::var_os("NOTIFY_SOCKET")?;

    Some(spawn_while_in_charge(restart, async move {
        let mut published = None;
        loop {
            let summary = site.status().summary;
            if published.as_ref() != Some(&summary) {
                set(&summary);
                published = Some(summary);
            }
            sleep_until_tick(UPDATE_INTERVAL).await;
        }
    }))
}

/// Leaves the reason for an exit, which systemd shows until the next start.
pub(super) fn publish_failure(error: &anyhow::Error) {
    // Every user can read the line, and this error may quote the file.
    if error.is::<ConfigError>() {
        set("Stopped: the config file is invalid");
    } else {
        set(&format!("Stopped: {error:#}"));
    }
}

fn set(line: &str) {
    // Parts of the line come from gateways, and a line break would start another message to systemd.
    let line = line.replace(char::is_control, " ");
    notify_service_manager(NotifyState::Status(&line));
}
