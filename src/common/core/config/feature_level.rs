//! Feature levels, which make rolling upgrades of a group safe.
//!
//! Members may run different versions. A group runs at the lowest level among them, and a command
//! that needs a higher level is kept out of the log. The level is replicated, so all members raise
//! it at the same log index, and it never decreases.
//!
//! Every addition to the log or snapshot format, and every change in how an entry is applied, needs
//! a new level, an arm in `GroupCommand::required_level`, and a row here:
//!
//! | level | adds |
//! |---|---|
//! | 0 | the base format |
//! | 1 | tiers, the policy `sticky` |
//! | 2 | nothing |
//! | 5 | secrets |
//! | 12 | application health checks, and password results in health records |
//! | 13 | folder claims |
//!
//! The other levels are those of resource settings, in `config/resource.rs`, and of login protocols,
//! in [`LoginProtocol::info`]. A new level must be above all of them.
//!
//! Fields with default values are not serialized, because a version that does not know a field
//! rejects the whole entry.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::LoginProtocol;

/// The feature level of a binary or a group. Deserializing a level above [`Self::NEWEST`] fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u32")]
pub struct FeatureLevel(pub(crate) u32);

impl FeatureLevel {
    /// The level of a new group, which every version supports.
    pub const OLDEST: Self = Self(0);
    pub(crate) const TIERS: Self = Self(1);
    pub(crate) const LOGINS: Self = Self(5);
    pub const APPLICATION_CHECKS: Self = Self(12);
    pub const FOLDER_CLAIMS: Self = Self(13);
    /// The highest feature level that this binary supports, including the levels of resource
    /// settings and login protocols.
    pub const NEWEST: Self = {
        let mut newest = Self::FOLDER_CLAIMS.0;
        if Self::NEWEST_RESOURCE_SETTING.0 > newest {
            newest = Self::NEWEST_RESOURCE_SETTING.0;
        }
        let mut index = 0;
        while index < LoginProtocol::ALL.len() {
            let level = LoginProtocol::ALL[index].info().feature_level;
            if level > newest {
                newest = level;
            }
            index += 1;
        }
        Self(newest)
    };

    /// Converts a level that a peer reports, capping it at this binary's level.
    pub fn capped_to_newest(reported: u32) -> Self {
        Self(reported).min(Self::NEWEST)
    }

    pub const fn number(self) -> u32 {
        self.0
    }

    pub(crate) fn is_oldest(&self) -> bool {
        *self == Self::OLDEST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "feature level {reported} requires a newer version of Warren; this version supports up to level {}",
    FeatureLevel::NEWEST
)]
pub struct FeatureLevelError {
    reported: u32,
}

impl TryFrom<u32> for FeatureLevel {
    type Error = FeatureLevelError;

    fn try_from(reported: u32) -> Result<Self, FeatureLevelError> {
        if reported <= Self::NEWEST.0 {
            Ok(Self(reported))
        } else {
            Err(FeatureLevelError { reported })
        }
    }
}
