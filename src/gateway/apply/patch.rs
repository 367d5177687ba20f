//! Lays the resources and settings that a document declares over a group's config.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use serde_json::{Map, Value};
use warren_core::{
    config::{GroupDocument, ListenAddress},
    group::signed_config::{Setting, SignedConfig},
    id::Name,
    settings::config_reader::{ProblemCollector, SectionReader},
};

const RESOURCES: &str = "resources";

/// A key of a group's config, other than its resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupSetting {
    Destinations,
    Bandwidth,
}

impl GroupSetting {
    pub const ALL: [Self; 2] = [Self::Destinations, Self::Bandwidth];

    pub const fn key(self) -> &'static str {
        match self {
            Self::Destinations => "destinations",
            Self::Bandwidth => "bandwidth",
        }
    }

    pub fn is_set_in(self, tree: &ConfigTree) -> bool {
        tree.get(self.key()).is_some_and(|value| !value.is_null())
    }
}

/// A group's config document, parsed as YAML but not validated.
pub type ConfigTree = Map<String, Value>;

/// Declared resources and settings. Each replaces its namesake, and the others stay unless they
/// are listed as removed.
#[derive(Debug, Clone)]
pub struct ConfigPatch {
    pub config: ConfigTree,
    pub removed_resources: Vec<Name>,
    pub removed_settings: Vec<GroupSetting>,
}

impl ConfigPatch {
    /// Returns `current` with this patch applied.
    pub fn apply_to(&self, mut current: ConfigTree) -> ConfigTree {
        let mut resources = resources_of(&current).cloned().unwrap_or_default();
        for name in &self.removed_resources {
            resources.remove(name.as_str());
        }
        current.retain(|key, _| {
            !self
                .removed_settings
                .iter()
                .any(|setting| setting.key() == key.as_str())
        });

        resources.extend(resources_of(&self.config).cloned().unwrap_or_default());
        current.extend(
            self.config
                .clone()
                .into_iter()
                .filter(|(_, value)| !value.is_null()),
        );
        current.insert(RESOURCES.to_owned(), Value::Object(resources));
        current
    }

    /// Returns the changes that have the effect of [`Self::apply_to`] on `base`, and give resources
    /// the addresses in `listen`. The patch must be valid.
    pub fn to_settings(
        &self,
        base: &SignedConfig,
        listen: &BTreeMap<Name, SocketAddr>,
        host: IpAddr,
    ) -> Vec<Setting> {
        let declared = read_tree(self.config.clone()).config;
        let mut settings: Vec<_> = self
            .removed_resources
            .iter()
            .filter(|name| base.resource(name).is_some())
            .map(|name| Setting::Resource(name.clone(), None))
            .collect();

        for (name, resource) in declared.resources {
            let listen = match listen.get(&name) {
                Some(address) => ListenAddress::from_local(*address, host),
                None => base.kept_address(&name, &resource),
            };
            settings.push(Setting::resource(name, resource, listen));
        }

        for setting in GroupSetting::ALL {
            if !self.affects_setting(setting) {
                continue;
            }

            settings.push(match setting {
                GroupSetting::Destinations => Setting::Destinations(declared.destinations.clone()),
                GroupSetting::Bandwidth => Setting::Bandwidth(declared.bandwidth),
            });
        }
        settings
    }

    /// Whether the patch declares or removes `setting`.
    fn affects_setting(&self, setting: GroupSetting) -> bool {
        self.removed_settings.contains(&setting) || setting.is_set_in(&self.config)
    }
}

pub fn resources_of(tree: &ConfigTree) -> Option<&Map<String, Value>> {
    tree.get(RESOURCES)?.as_object()
}

pub fn tree_of(config: &SignedConfig) -> ConfigTree {
    serde_json::to_value(config.to_document().config)
        .and_then(serde_json::from_value)
        .expect("a group's config serializes to a JSON object")
}

/// Returns the valid parts of `tree`.
pub fn read_tree(tree: ConfigTree) -> GroupDocument {
    let problems = ProblemCollector::default();
    let root = SectionReader::root(Value::Object(tree), &problems);
    GroupDocument::read(root, &mut |_, _| {})
}

#[cfg(test)]
mod tests {
    use warren_core::{group::signed_config::testing, settings::config_reader::parse_yaml};

    use super::*;

    #[test]
    fn committed_settings_have_the_planned_effect() {
        let patch = |text, is_removing: bool| ConfigPatch {
            config: parse_yaml("test", text)
                .unwrap()
                .as_object()
                .unwrap()
                .clone(),
            removed_resources: Vec::from_iter(is_removing.then(|| "own".parse().unwrap())),
            removed_settings: Vec::from_iter(is_removing.then_some(GroupSetting::Bandwidth)),
        };
        let commit = |base: &SignedConfig, patch: &ConfigPatch| {
            testing::edited(
                base,
                patch.to_settings(base, &BTreeMap::new(), [127, 0, 0, 1].into()),
            )
        };
        let current = "{resources: {old: {target: 'a:1'}, own: {target: 'a:2', agents: {quick_start: 'a:2'}}}, \
                       destinations: {deny: [x]}, bandwidth: 1Mbit}";
        let base = commit(&SignedConfig::default(), &patch(current, false));
        for text in [
            "{}",
            "resources: {old: {target: 'b:1'}}",
            "{resources: {new: {target: 'c:1'}}, destinations: {}}",
        ] {
            for patch in [patch(text, false), patch(text, true)] {
                let planned = read_tree(patch.apply_to(tree_of(&base))).config;
                assert_eq!(
                    commit(&base, &patch).to_document().config,
                    planned,
                    "{patch:?}"
                );
            }
        }
        assert_eq!(commit(&base, &patch("{}", false)), base);
        assert_eq!(commit(&base, &patch("{}", true)).resources().count(), 1);
    }
}
