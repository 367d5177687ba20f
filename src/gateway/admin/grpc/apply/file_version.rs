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

/// One version of a setup file. The store has it as `HASH TIME_MS`.
struct FileVersion {
    hash: String,
    time_ms: u64,
}

impl FileVersion {
    fn decode(text: &str) -> Option<Self> {
        let (hash, time_ms) = text.split_once(' ')?;
        Some(Self {
            hash: hash.to_owned(),
            time_ms: time_ms.parse().ok()?,
        })
    }

    fn encode(&self) -> String {
        format!("{} {}", self.hash, self.time_ms)
    }

    fn supersedes(&self, other: &Self, now_ms: u64) -> bool {
        other.time_ms < self.time_ms && self.time_ms <= now_ms + MAX_CLOCK_SKEW_MS
    }
}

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
    let stored = settings.get(&key).await?;
    let latest = stored.as_deref().and_then(FileVersion::decode);

    let now_ms = now_ms();
    let modified_ms = modified_ms.filter(|at_ms| *at_ms >= MIN_REAL_TIME_MS);
    let version = FileVersion {
        hash: STANDARD.encode(hash_secret(document)),
        time_ms: modified_ms.map_or(now_ms, |at_ms| at_ms.min(now_ms)),
    };

    if let Some(latest) = latest
        && latest.supersedes(&version, now_ms)
    {
        if latest.hash == version.hash {
            return Ok(());
        }
        if modified_ms.is_some() {
            let message = format!(
                "a newer version of the setup file `{owner}`, from {}, has been applied; \
                 update this copy, or go back to it with `touch` or `warren apply`",
                format_timestamp(latest.time_ms / 1_000)
            );
            return Err(Problem::invalid(message).with_field("document"));
        }
    }

    Ok(settings.set(&key, &version.encode()).await?)
}
