//! Identifies one agent process, and the processes that used its data directory before it.
//!
//! A gateway compares this history with the last process that it saw. A data directory that was
//! restored from a backup, or copied, does not know that process.

use std::{fmt, str::FromStr};

use thiserror::Error;

/// The HTTP header and gRPC metadata key in which an agent sends its [`AgentInstance`].
pub const INSTANCE_HEADER: &str = "warren-instance";
/// Maximum number of earlier processes that an agent remembers.
pub const MAX_ANCESTORS: usize = 16;
/// The largest boot ID. The store holds signed 64-bit integers.
pub const MAX_BOOT_ID: u64 = u64::MAX >> 1;

const RANDOM_BITS: u32 = 20;

/// One agent process. Its text form is the boot ID followed by the ancestors, separated by commas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentInstance {
    /// Unique to the process, and greater than those of its ancestors.
    pub boot_id: u64,
    /// The boot IDs of the earlier processes of this data directory, newest first.
    pub ancestors: Vec<u64>,
}

/// The text is not an [`AgentInstance`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("invalid agent instance")]
pub struct InstanceParseError;

impl AgentInstance {
    /// Returns the process that follows `last` in a data directory.
    ///
    /// The high bits of the boot ID are `now_ms`, in milliseconds since the Unix epoch, so the ID
    /// increases even if the directory was restored. `last` guards against a clock that was set
    /// back.
    pub fn after(last: Option<Self>, now_ms: u64, random: u64) -> Self {
        let earliest_ms = last.as_ref().map_or(0, |last| last.boot_id >> RANDOM_BITS) + 1;
        let boot_id =
            (now_ms.max(earliest_ms) << RANDOM_BITS) | (random >> (u64::BITS - RANDOM_BITS));
        let history = last
            .into_iter()
            .flat_map(|last| [last.boot_id].into_iter().chain(last.ancestors));
        Self {
            boot_id: boot_id & MAX_BOOT_ID,
            ancestors: history.take(MAX_ANCESTORS).collect(),
        }
    }

    /// Returns whether `boot_id` is this process or one of its known ancestors.
    pub fn descends_from(&self, boot_id: u64) -> bool {
        self.boot_id == boot_id || self.ancestors.contains(&boot_id)
    }

    /// Like [`Self::descends_from`], but also true if `boot_id` is too old to be remembered.
    pub fn may_descend_from(&self, boot_id: u64) -> bool {
        let is_forgotten = self.ancestors.len() == MAX_ANCESTORS
            && self.ancestors.iter().all(|known| boot_id < *known);
        self.descends_from(boot_id) || is_forgotten
    }
}

impl fmt::Display for AgentInstance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.boot_id)?;
        self.ancestors
            .iter()
            .try_for_each(|ancestor| write!(f, ",{ancestor}"))
    }
}

impl FromStr for AgentInstance {
    type Err = InstanceParseError;

    fn from_str(text: &str) -> Result<Self, InstanceParseError> {
        let mut ids = text.split(',').map(|id| {
            id.parse::<u64>()
                .ok()
                .filter(|id| (1..=MAX_BOOT_ID).contains(id))
                .ok_or(InstanceParseError)
        });
        let boot_id = ids.next().ok_or(InstanceParseError)??;
        Ok(Self {
            boot_id,
            ancestors: ids.take(MAX_ANCESTORS).collect::<Result<_, _>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_bounded_and_round_trips() {
        let first = AgentInstance::after(None, 1_000, 7);
        let mut last = first.clone();
        for _ in 0..=MAX_ANCESTORS {
            assert!(last.descends_from(first.boot_id));
            last = AgentInstance::after(Some(last), 5, u64::MAX);
        }
        assert_eq!(last.ancestors.len(), MAX_ANCESTORS);
        assert!(!last.descends_from(first.boot_id) && last.may_descend_from(first.boot_id));
        assert!(!first.may_descend_from(last.boot_id));
        assert_eq!(last.to_string().parse(), Ok(last));
        for text in ["", "0", "1,", "x", "18446744073709551615"] {
            assert_eq!(
                text.parse::<AgentInstance>(),
                Err(InstanceParseError),
                "{text}"
            );
        }
    }
}
