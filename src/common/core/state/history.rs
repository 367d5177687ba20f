//! The history of a group's config.
//!
//! Each entry holds only what its revision replaced, so the history grows with the size of the edits and not
//! with that of the config. An earlier config is rebuilt by undoing the later revisions.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{GroupState, Proposal, Revision};
use crate::{
    bandwidth::BandwidthLimit,
    config::{GroupConfig, Resource},
    destination::EgressRules,
    id::{AgentId, Name},
};

/// Maximum number of revisions that are kept for history and rollback.
pub const MAX_HISTORY_ENTRIES: usize = 100;
/// Older revisions are dropped while the diffs of all revisions are larger than this, in bytes.
const MAX_DIFF_BYTES: usize = 2 << 20;
/// The latest change can be rolled back, however large it is.
const MIN_HISTORY_ENTRIES: usize = 2;

/// One committed config change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HistoryEntry {
    pub revision: Revision,
    pub author: String,
    /// The member that forwarded the change from a gateway. `None` if the change originated at a member, or
    /// if the group's feature level was below [`FeatureLevel::VIA_AGENT`](super::FeatureLevel::VIA_AGENT).
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "through")]
    pub via_agent: Option<AgentId>,
    /// When the change was made, in Unix milliseconds by the leader's clock.
    pub at_ms: u64,
    /// The differences from the previous revision, one line each.
    pub diff: Vec<String>,
    replaced: ReplacedValues,
}

/// The values that a revision changed, as they were before it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ReplacedValues {
    /// `None` if the revision created the resource.
    resources: BTreeMap<Name, Option<Resource>>,
    /// `None` if the rules did not change.
    destinations: Option<EgressRules>,
    bandwidth: BandwidthLimit,
}

impl GroupState {
    /// Returns the revisions in the history with their configs, newest first.
    pub fn history_with_configs(&self) -> impl Iterator<Item = (&HistoryEntry, GroupConfig)> {
        let mut config = self.config.clone();
        self.history.iter().rev().map(move |entry| {
            let at_revision = config.clone();
            entry.replaced.restore_in(&mut config);
            (&**entry, at_revision)
        })
    }

    /// Returns the config at a revision, if the history still has it.
    pub fn config_at(&self, revision: Revision) -> Option<GroupConfig> {
        let position = self.history.iter().position(|entry| entry.revision == revision)?;
        let mut config = self.config.clone();
        for later in self.history.range(position + 1..).rev() {
            later.replaced.restore_in(&mut config);
        }
        Some(config)
    }

    /// Makes `config` the config of the current revision, and adds it to the history.
    pub(super) fn replace_config(&mut self, config: GroupConfig, proposal: &Proposal) {
        self.history.push_back(Arc::new(HistoryEntry {
            revision: self.revision,
            author: proposal.author.clone(),
            via_agent: proposal.via_agent,
            at_ms: proposal.at_ms,
            diff: self.config.diff(&config),
            replaced: ReplacedValues::between(&self.config, &config),
        }));
        self.config = config;
        let mut bytes: usize = self.history.iter().map(|entry| entry.diff_bytes()).sum();
        while self.history.len() > MAX_HISTORY_ENTRIES
            || (bytes > MAX_DIFF_BYTES && self.history.len() > MIN_HISTORY_ENTRIES)
        {
            bytes -= self.history.pop_front().map_or(0, |oldest| oldest.diff_bytes());
        }
    }
}

impl HistoryEntry {
    fn diff_bytes(&self) -> usize {
        self.diff.iter().map(String::len).sum()
    }
}

impl ReplacedValues {
    fn between(old: &GroupConfig, new: &GroupConfig) -> Self {
        let mut resources = BTreeMap::new();
        for name in old.resources.keys().chain(new.resources.keys()) {
            let before = old.resources.get(name);
            if before != new.resources.get(name) {
                resources.entry(name.clone()).or_insert_with(|| before.cloned());
            }
        }
        let destinations = (old.destinations != new.destinations).then(|| old.destinations.clone());
        Self { resources, destinations, bandwidth: old.bandwidth }
    }

    fn restore_in(&self, config: &mut GroupConfig) {
        for (name, resource) in &self.resources {
            match resource {
                Some(resource) => config.resources.insert(name.clone(), resource.clone()),
                None => config.resources.remove(name),
            };
        }
        if let Some(destinations) = &self.destinations {
            config.destinations.clone_from(destinations);
        }
        config.bandwidth = self.bandwidth;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::state::{ConfigEdit, GroupCommand, RequestId};

    fn replace(state: &mut GroupState, request: usize, config: GroupConfig) {
        let command = GroupCommand::Config { expected: None, change: ConfigEdit::Replace { config } };
        let request = RequestId(request as u128);
        state.apply(&Proposal { request, author: "ann".into(), via_agent: None, at_ms: 1, command }).unwrap();
    }

    /// Returns a config with 200 resources, of which the first `changed` have the given description.
    fn large_config(changed: usize, description: &str) -> GroupConfig {
        let mut config = GroupConfig::default();
        for number in 0..200 {
            let mut resource = Resource::new("db:5432".parse().unwrap());
            if number < changed {
                description.clone_into(&mut resource.description);
            }
            config.resources.insert(format!("r{number}").parse().unwrap(), resource);
        }
        config
    }

    #[test]
    fn small_edits_of_a_large_config_take_little_space() {
        let mut state = GroupState::default();
        for edit in 0..=MAX_HISTORY_ENTRIES {
            replace(&mut state, edit, large_config(1, &format!("edit {edit}")));
        }
        assert_eq!(state.history.len(), MAX_HISTORY_ENTRIES);
        let history_bytes = serde_json::to_vec(&state.history).unwrap().len();
        let config_bytes = serde_json::to_vec(&state.config).unwrap().len();
        assert!(history_bytes < 10 * config_bytes, "{history_bytes} and {config_bytes} bytes");
    }

    #[test]
    fn large_edits_shorten_the_history() {
        let mut state = GroupState::default();
        let config = |edit: usize| large_config(200, &format!("{edit:0>200}"));
        for edit in 1..=30 {
            replace(&mut state, edit, config(edit));
        }
        assert!(state.history.iter().map(|entry| entry.diff_bytes()).sum::<usize>() <= MAX_DIFF_BYTES);
        assert_eq!(state.config_at(1), None);
        assert_eq!(state.config_at(29), Some(config(29)));
    }

    fn any_config() -> impl Strategy<Value = GroupConfig> {
        let resources = proptest::collection::btree_map("[abc]", 1..3_u16, 0..3);
        (resources, any::<bool>(), any::<bool>()).prop_map(|(resources, has_rule, has_limit)| {
            let mut config = GroupConfig::default();
            for (name, port) in resources {
                config
                    .resources
                    .insert(name.parse().unwrap(), Resource::new(format!("h:{port}").parse().unwrap()));
            }
            if has_rule {
                config.destinations.deny.push("10.0.0.0/8".parse().unwrap());
            }
            if has_limit {
                config.bandwidth = "10Mbit".parse().unwrap();
            }
            config
        })
    }

    proptest! {
        #[test]
        fn every_revision_is_rebuilt_from_a_snapshot(configs in proptest::collection::vec(any_config(), 1..12)) {
            let mut state = GroupState::default();
            let mut expected = BTreeMap::new();
            for (request, config) in configs.into_iter().enumerate() {
                replace(&mut state, request, config.clone());
                expected.insert(state.revision, config);
            }
            expected.remove(&0);
            let state: GroupState = serde_json::from_slice(&serde_json::to_vec(&state).unwrap()).unwrap();
            let rebuilt = state.history_with_configs().map(|(entry, config)| (entry.revision, config));
            prop_assert_eq!(&rebuilt.collect::<BTreeMap<_, _>>(), &expected);
            for (revision, config) in expected {
                prop_assert_eq!(state.config_at(revision), Some(config));
            }
        }
    }
}
