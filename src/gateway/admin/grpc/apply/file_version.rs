//! Keeps a gateway that has missed an update of its setup file from undoing that update.
//!
//! The older file would delete the newer one's callers, and their tokens would be revoked for good.
//! Content cannot tell such a file from one that was reverted on purpose, so the modification time
//! decides.

use base64::{Engine, engine::general_purpose::STANDARD};
use warren_identity::bearer_secret::hash_secret;
use warren_problem::Problem;
use warren_store::clock::{format_timestamp, now_ms};

use crate::api_state::ApiState;

/// A time that is further ahead is from a wrong clock, and must not hold back every later version.
const MAX_CLOCK_SKEW_MS: u64 = 3_600_000;
/// An earlier time is a constant that a reproducible build has set.
const MIN_REAL_TIME_MS: u64 = 1_000_000_000_000;

/// Records that `document` is the latest version of the file that `owner` names.
///
/// # Errors
/// Fails if another version is newer than `modified_ms`, or if the store fails.
pub(super) async fn record_version(
    state: &ApiState,
    owner: &str,
    document: &str,
    modified_ms: Option<u64>,
) -> Result<(), Problem> {
    let settings = state.context.store.settings();
    let key = format!("setup_file {owner}");
    let hash = STANDARD.encode(hash_secret(document));

    let stored = settings.get(&key).await?.unwrap_or_default();
    let (latest_hash, latest_ms) = stored.split_once(' ').unwrap_or_default();
    let latest_ms: u64 = latest_ms.parse().unwrap_or_default();

    let now_ms = now_ms();
    let modified_ms = modified_ms.filter(|at_ms| *at_ms >= MIN_REAL_TIME_MS);
    let time_ms = modified_ms.map_or(now_ms, |at_ms| at_ms.min(now_ms));

    let is_older = time_ms < latest_ms && latest_ms <= now_ms + MAX_CLOCK_SKEW_MS;
    if is_older && latest_hash == hash {
        return Ok(());
    }
    if is_older && modified_ms.is_some() {
        let message = format!(
            "a newer version of the setup file `{owner}`, from {}, has been applied; \
             update this copy, or go back to it with `touch` or `warren apply`",
            format_timestamp(latest_ms / 1_000)
        );
        return Err(Problem::invalid(message).with_field("document"));
    }

    Ok(settings.set(&key, &format!("{hash} {time_ms}")).await?)
}
