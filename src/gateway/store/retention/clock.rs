//! The time by which records are deleted: the database's clock, as far as it can be
//! [trusted](warren_core::trusted_clock). Never delete by [`crate::clock`] or by the time in SQL.

use std::time::Instant;

use tracing::{info, warn};
use warren_core::trusted_clock::{ClockReading, TOLERANCE_S, TrustedClock};

use crate::{
    Result, Store, StoreError,
    clock::{format_timestamp, host_time},
};

/// The setting from which a gateway that starts learns the last trusted time, in Unix seconds.
pub(crate) const TRUSTED_TIME_KEY: &str = "trusted_time";
/// How far the saved time may be off, in seconds. A quick restart must stay within the tolerance.
const MAX_UNSAVED_S: u64 = TOLERANCE_S / 3;
/// The agents' time while none is connected. Silence is not agreement, because a large jump makes
/// every agent's certificate look expired.
const NO_AGENT_TIME_S: u64 = 0;

/// What one process knows about the database's clock.
#[derive(Debug, Default)]
pub(crate) struct RetentionClock {
    /// `None` until the first reading.
    clock: Option<TrustedClock>,
    /// `None` while no agent is connected.
    agents_s: Option<u64>,
    /// The value of [`TRUSTED_TIME_KEY`], which is loaded before the first reading.
    saved_s: u64,
    was_in_doubt: bool,
}

/// Returns the time by which expired records may be deleted.
pub async fn read_retention_time(store: &Store) -> Result<ClockReading> {
    let wall_s = store.now_s().await?;

    let is_first = store.retention_clock.lock().clock.is_none();
    if is_first {
        let saved_s = load_saved_time(store, wall_s).await?;
        store.retention_clock.lock().saved_s = saved_s;
    }

    let reading = store.retention_clock.lock().observe(wall_s, Instant::now());
    let needs_save = store.retention_clock.lock().needs_save(reading.trusted_s);
    if needs_save {
        store
            .settings()
            .set(TRUSTED_TIME_KEY, &reading.trusted_s.to_string())
            .await?;
        store.retention_clock.lock().saved_s = reading.trusted_s;
    }

    Ok(ClockReading {
        // PostgreSQL runs on another host, whose clock may stay wrong.
        trusted_s: reading.trusted_s.min(host_time().as_secs()),
        ..reading
    })
}

/// Returns the saved trusted time. A new store starts with `wall_s`.
async fn load_saved_time(store: &Store, wall_s: u64) -> Result<u64> {
    let saved = store
        .settings()
        .get_or_insert(TRUSTED_TIME_KEY, &wall_s.to_string())
        .await?;
    saved
        .parse()
        .map_err(|_| StoreError::corrupt(TRUSTED_TIME_KEY, &saved))
}

/// Sets a recent Unix time in seconds by the agents' clocks. A jump of the database's clock is
/// not trusted beyond it, and not at all without it.
pub fn set_agents_time(store: &Store, time_s: Option<u64>) {
    store.retention_clock.lock().agents_s = time_s;
}

impl RetentionClock {
    const fn needs_save(&self, trusted_s: u64) -> bool {
        trusted_s.abs_diff(self.saved_s) > MAX_UNSAVED_S
    }

    fn observe(&mut self, wall_s: u64, now: Instant) -> ClockReading {
        let agents_s = self.agents_s.unwrap_or(NO_AGENT_TIME_S);
        let reading = self
            .clock
            .get_or_insert(TrustedClock::new(self.saved_s, wall_s, now))
            .observe(wall_s, Some(agents_s), now);

        let was_in_doubt = std::mem::replace(&mut self.was_in_doubt, reading.is_in_doubt());
        match (was_in_doubt, self.was_in_doubt) {
            (false, true) => warn!(
                time = format_timestamp(wall_s),
                trusted = format_timestamp(reading.trusted_s),
                "store time jumped forward or gateways were stopped, delaying the deletion of expired records"
            ),
            (true, false) => info!("store time is trusted again"),
            _ => {}
        }
        reading
    }
}

#[cfg(test)]
mod tests {
    use warren_core::trusted_clock::SETTLE_TIME;

    use super::*;

    #[test]
    fn lasting_jump_is_trusted_only_once_an_agent_agrees() {
        const WALL_S: u64 = 1_900_000_000;
        let mut clock = RetentionClock {
            saved_s: 1_800_000_000,
            ..RetentionClock::default()
        };
        let started = Instant::now();
        clock.observe(WALL_S, started);
        let later_s = WALL_S + SETTLE_TIME.as_secs();
        assert!(clock.observe(later_s, started + SETTLE_TIME).is_in_doubt());
        clock.agents_s = Some(later_s);
        assert!(!clock.observe(later_s, started + SETTLE_TIME).is_in_doubt());
    }
}
