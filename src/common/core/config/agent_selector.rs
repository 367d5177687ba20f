//! Which agents serve a resource.
//!
//! An agent reports its own name and [`AgentAttributes`], so a compromised agent can match any
//! selector that relies on them. Only its ID is verified.

use std::{collections::BTreeSet, fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{
    id::{AgentId, Name, NameError},
    message_formatting::join,
    net::destination::Target,
};

/// Maximum number of labels of one agent or one selector.
pub const MAX_LABELS: usize = 16;
/// Maximum number of agents that a selector lists.
pub const MAX_SELECTED_AGENTS: usize = 32;

/// Restricts a resource to the agents that match every field that is set. The default matches all
/// agents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct AgentSelector {
    /// The agents, in order of preference.
    pub names: Vec<AgentRef>,
    /// The labels that an agent must have.
    pub labels: BTreeSet<AgentLabel>,
    /// The target with which an agent must have declared the resource in quick-start mode. It is
    /// separate from the resource's target, so that an operator can change that without changing
    /// the agents.
    pub quick_start: Option<Target>,
}

/// Refers to one agent by ID, or to all agents with a name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, strum::Display)]
pub enum AgentRef {
    #[strum(transparent)]
    Id(AgentId),
    #[strum(transparent)]
    Name(Name),
}

/// A label of an agent, written as `key=value`. Both parts follow the rules for a [`Name`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AgentLabel {
    pub key: Name,
    pub value: Name,
}

/// Why a string is not a valid label.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid label `{0}`: expected KEY=VALUE, each with 1 to 63 lowercase letters, digits, hyphens, \
     underscores or periods"
)]
pub struct AgentLabelError(String);

/// What an agent declares about itself in its configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AgentAttributes {
    /// At most [`MAX_LABELS`] labels.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub labels: BTreeSet<AgentLabel>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quick_start: Option<QuickStartDeclaration>,
}

/// The resource that an agent publishes in quick-start mode.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuickStartDeclaration {
    pub resource: Name,
    pub target: Target,
}

impl AgentSelector {
    /// Whether the selector matches every agent.
    pub fn is_all(&self) -> bool {
        self.names.is_empty() && self.labels.is_empty() && self.quick_start.is_none()
    }

    /// Returns the agent's position in [`Self::names`], or 0 if that list is empty. Returns `None`
    /// if the agent does not match this selector, which belongs to `resource`.
    pub fn rank(
        &self,
        resource: &Name,
        id: AgentId,
        name: &str,
        attributes: &AgentAttributes,
    ) -> Option<usize> {
        if !self.matches_attributes(resource, attributes) {
            return None;
        }
        if self.names.is_empty() {
            return Some(0);
        }
        self.names
            .iter()
            .position(|listed| listed.matches(id, name))
    }

    /// Whether an agent with these attributes matches this selector of `resource`, ignoring
    /// [`Self::names`].
    pub fn matches_attributes(&self, resource: &Name, attributes: &AgentAttributes) -> bool {
        self.labels.is_subset(&attributes.labels)
            && self
                .quick_start
                .as_ref()
                .is_none_or(|target| attributes.declares(resource, target))
    }
}

impl AgentRef {
    /// Whether this refers to the agent with this ID and name.
    pub fn matches(&self, id: AgentId, name: &str) -> bool {
        match self {
            Self::Id(listed) => *listed == id,
            Self::Name(listed) => listed.as_str() == name,
        }
    }
}

impl AgentAttributes {
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.quick_start.is_none()
    }

    /// Whether the agent declares `resource` with this target.
    pub fn declares(&self, resource: &Name, target: &Target) -> bool {
        self.quick_start
            .as_ref()
            .is_some_and(|own| own.resource == *resource && own.target == *target)
    }
}

impl fmt::Display for AgentSelector {
    /// Describes the selected agents, such as `a, b; labeled zone=dmz`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            (!self.names.is_empty()).then(|| join(&self.names, ", ")),
            (!self.labels.is_empty()).then(|| format!("labeled {}", join(&self.labels, ", "))),
            self.quick_start
                .as_ref()
                .map(|target| format!("quick start with {target}")),
        ];
        let parts: Vec<_> = parts.into_iter().flatten().collect();
        if parts.is_empty() {
            f.write_str("all")
        } else {
            f.write_str(&parts.join("; "))
        }
    }
}

impl FromStr for AgentRef {
    type Err = NameError;

    /// Text in the form of an ID never matches a name, so an agent cannot name itself after
    /// another's ID.
    fn from_str(text: &str) -> Result<Self, NameError> {
        match text.parse() {
            Ok(id) => Ok(Self::Id(id)),
            Err(_) => text.parse().map(Self::Name),
        }
    }
}

impl FromStr for AgentLabel {
    type Err = AgentLabelError;

    fn from_str(text: &str) -> Result<Self, AgentLabelError> {
        let (key, value) = text.split_once('=').unwrap_or_default();
        match (key.parse(), value.parse()) {
            (Ok(key), Ok(value)) => Ok(Self { key, value }),
            _ => Err(AgentLabelError(text.to_owned())),
        }
    }
}

impl fmt::Display for AgentLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.key, self.value)
    }
}

crate::text_value!(AgentLabel);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::GroupDocument;

    #[test]
    fn agent_must_match_every_part_of_the_selector() {
        let id = AgentId::from_random(1);
        let db = "db".parse::<Name>().unwrap();
        let attributes = AgentAttributes {
            labels: ["zone=dmz", "os=linux"]
                .map(|label| label.parse().unwrap())
                .into(),
            quick_start: Some(QuickStartDeclaration {
                resource: db.clone(),
                target: "a:1".parse().unwrap(),
            }),
        };
        let selector = |agents: &str| {
            let text = format!("resources: {{db: {{target: 'other:9', agents: {agents}}}}}");
            let config = GroupDocument::parse("t", &text).unwrap().config;
            assert_eq!(
                GroupDocument::parse("t", &config.to_yaml()).unwrap().config,
                config
            );
            config.resources[&db].agents.clone()
        };
        for (agents, expected) in [
            ("{}", Some(0)),
            ("[one]", Some(0)),
            ("[two, one]", Some(1)),
            ("[two, three, agt-0000000001]", Some(2)),
            ("[two]", None),
            ("{labels: [zone=dmz]}", Some(0)),
            ("{labels: {zone: dmz, os: linux}}", Some(0)),
            ("{labels: {zone: dmz, os: windows}}", None),
            ("{names: [one], labels: [zone=lan]}", None),
            ("{quick_start: 'a:1'}", Some(0)),
            ("{quick_start: 'a:2'}", None),
        ] {
            assert_eq!(
                selector(agents).rank(&db, id, "one", &attributes),
                expected,
                "{agents}"
            );
        }
        let web = "web".parse().unwrap();
        assert_eq!(
            selector("{quick_start: 'a:1'}").rank(&web, id, "one", &attributes),
            None
        );
        assert_eq!(
            selector("[agt-0000000002]").rank(&db, id, "agt-0000000002", &attributes),
            None
        );
    }

    #[test]
    fn empty_or_invalid_routing_settings_are_rejected() {
        for (settings, expected) in [
            ("agents: []", "db.agents: must not be empty"),
            ("agents: null", "db.agents: must not be empty"),
            ("agents: {names: []}", "db.agents.names: must not be empty"),
            (
                "agents: {labels: {}}",
                "db.agents.labels: must not be empty",
            ),
            ("agents: {labels: [dmz]}", "invalid label `dmz`"),
            ("agents: [A]", "db.agents.names[0]: invalid name"),
            ("fallback_targets: ['a:1']", "listed more than once"),
            ("resume_timeout: 2h", "db.resume_timeout: must be"),
            ("resume_timeout: 500ms", "db.resume_timeout: must be"),
            (
                "max_session_age: 1h",
                "db.max_session_age: not supported for type tcp",
            ),
            (
                "mysql: {user: u, password: {secret: p}}, max_session_age: 0s",
                "db.max_session_age: must be",
            ),
        ] {
            let text = format!("resources: {{db: {{target: 'a:1', {settings}}}}}");
            let error = GroupDocument::parse("t", &text).unwrap_err().to_string();
            assert!(error.contains(expected), "{settings}: {error}");
        }
    }
}
