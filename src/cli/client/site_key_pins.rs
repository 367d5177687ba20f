//! The site keys that the user has confirmed, stored in `site-keys.yaml` next to the context file.
//!
//! The gateway supplies both the key and the group's ID, so the only input that it cannot choose is
//! the group as the user typed it. A key is therefore trusted only for the exact text that it was
//! confirmed for. Otherwise a gateway could respond with the ID and key of another site that this
//! user also manages. The group's ID is used only to detect a changed key under another spelling.
//! The gateway's address is not considered.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{collections::BTreeMap, fs, path::PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use warren_fs::text_file;
use warren_identity::owner_only_file;
use warren_terminal::{exit::OrUsage, files::if_exists};

use crate::context_file;

/// The site keys that the user has confirmed, keyed by the group name or ID that the user typed.
#[derive(Debug)]
pub struct SiteKeyPins {
    path: PathBuf,
    groups: BTreeMap<String, SiteKeyPin>,
}

/// A group's ID and its site's public key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SiteKeyPin {
    pub group_id: String,
    pub public_key: String,
}

/// How a group's ID and key compare with the pins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PinStatus {
    Confirmed,
    Unconfirmed,
    Changed,
}

impl SiteKeyPin {
    fn conflicts_with(&self, other: &Self) -> bool {
        self.group_id == other.group_id && self.public_key != other.public_key
    }
}

impl SiteKeyPins {
    pub fn load() -> anyhow::Result<Self> {
        let path = context_file::path()?.with_file_name("site-keys.yaml");
        let unreadable = format!("failed to read pinned site keys from `{}`", path.display());
        let groups = match if_exists(text_file::read_own(&path)).or_usage(&unreadable)? {
            Some(text) => serde_saphyr::from_str(&text).or_usage(&unreadable)?,
            None => BTreeMap::new(),
        };
        Ok(Self { path, groups })
    }

    pub fn status(&self, group: &str, pin: &SiteKeyPin) -> PinStatus {
        match self.groups.get(group) {
            Some(pinned) if pinned == pin => PinStatus::Confirmed,
            Some(_) => PinStatus::Changed,
            None if self
                .groups
                .values()
                .any(|pinned| pinned.conflicts_with(pin)) =>
            {
                PinStatus::Changed
            }
            None => PinStatus::Unconfirmed,
        }
    }

    /// Pins a key for `group`. Removes any conflicting pin for the same group, even one stored
    /// under another name.
    pub fn insert(&mut self, group: &str, pin: SiteKeyPin) {
        self.groups.retain(|_, pinned| !pinned.conflicts_with(&pin));
        self.groups.insert(group.to_owned(), pin);
    }

    pub fn save(&self) -> anyhow::Result<()> {
        if let Some(dir) = self.path.parent() {
            fs::create_dir_all(dir)
                .with_context(|| format!("failed to create directory `{}`", dir.display()))?;
        }
        owner_only_file::write_private(
            &self.path,
            serde_saphyr::to_string(&self.groups)?.as_bytes(),
        )?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pin(group_id: &str, public_key: &str) -> SiteKeyPin {
        SiteKeyPin {
            group_id: group_id.to_owned(),
            public_key: public_key.to_owned(),
        }
    }

    fn two_sites() -> SiteKeyPins {
        let mut pins = SiteKeyPins {
            path: PathBuf::new(),
            groups: BTreeMap::new(),
        };
        pins.insert("acme", pin("grp-a", "key-a"));
        pins.insert("other", pin("grp-b", "key-b"));
        pins
    }

    #[test]
    fn changed_key_is_detected_under_any_spelling() {
        let pins = two_sites();
        assert_eq!(
            pins.status("acme", &pin("grp-a", "key-a")),
            PinStatus::Confirmed
        );
        for spelling in ["acme", "grp-a", "customer/acme"] {
            assert_eq!(
                pins.status(spelling, &pin("grp-a", "key-x")),
                PinStatus::Changed,
                "{spelling}"
            );
        }
    }

    #[test]
    fn group_id_from_the_gateway_earns_no_trust() {
        let pins = two_sites();
        assert_eq!(
            pins.status("acme", &pin("grp-x", "key-x")),
            PinStatus::Changed
        );
        assert_eq!(
            pins.status("acme", &pin("grp-b", "key-b")),
            PinStatus::Changed
        );
        assert_eq!(
            pins.status("customer/acme", &pin("grp-b", "key-b")),
            PinStatus::Unconfirmed
        );
    }

    #[test]
    fn new_key_replaces_the_old_one_under_every_spelling() {
        let mut pins = two_sites();
        pins.insert("grp-a", pin("grp-a", "key-new"));
        assert_eq!(
            pins.status("acme", &pin("grp-a", "key-a")),
            PinStatus::Changed
        );
        assert_eq!(
            pins.status("other", &pin("grp-b", "key-b")),
            PinStatus::Confirmed
        );
    }
}
