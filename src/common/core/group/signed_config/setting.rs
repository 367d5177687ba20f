//! The things that operators set in a group. Each is edited and merged as a whole.

use std::{fmt, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    bandwidth::BandwidthLimit,
    config::{GroupConfig, GroupDocument, ListenAddress, Resource},
    group::state::{DEFAULT_WEIGHT, MemberAdminState},
    id::{AgentId, Name},
    limits::retirement::DrainSchedule,
    message_formatting::display_duration,
    net::destination::{DestinationPattern, EgressRules},
};

/// Names a setting. A config's digest covers its entries in this order, so new variants go last.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum SettingKey {
    #[strum(to_string = "resource {0}")]
    Resource(Name),
    #[strum(to_string = "secret {0}")]
    Secret(Name),
    #[strum(to_string = "agent {0}")]
    Agent(AgentId),
    Destinations,
    Bandwidth,
}

/// A setting and its value. `None` means that the resource or secret does not exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Setting {
    Resource(Name, Option<Arc<ResourceSetting>>),
    Secret(Name, Option<Arc<StoredSecret>>),
    Agent(AgentId, MemberSettings),
    Destinations(EgressRules),
    Bandwidth(BandwidthLimit),
}

/// A resource with its listen address. They are one setting, so that a port never serves under the
/// access rule that was meant for another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResourceSetting {
    pub resource: Resource,
    /// The port is 0 until a gateway has found a free one.
    pub listen: ListenAddress,
}

/// A sealed secret and its author. Decrypting it requires the site key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredSecret {
    pub text: String,
    pub author: String,
    /// When the secret was stored, in Unix milliseconds by the gateway's clock.
    pub at_ms: u64,
}

/// What operators set for one agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberSettings {
    pub admin_state: MemberAdminState,
    /// Set while the state is [`MemberAdminState::Draining`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainSchedule>,
    /// Share of new sessions, 1 ..= [`MAX_WEIGHT`](crate::group::state::MAX_WEIGHT).
    pub weight: u16,
    /// Sessions go to the first tier that has a usable member, starting with 0.
    pub tier: u8,
}

impl Default for MemberSettings {
    fn default() -> Self {
        Self {
            admin_state: MemberAdminState::Enabled,
            drain: None,
            weight: DEFAULT_WEIGHT,
            tier: 0,
        }
    }
}

impl SettingKey {
    /// Returns the setting as it is in a new group.
    pub fn unset(&self) -> Setting {
        match self {
            Self::Resource(name) => Setting::Resource(name.clone(), None),
            Self::Secret(name) => Setting::Secret(name.clone(), None),
            Self::Agent(agent) => Setting::Agent(*agent, MemberSettings::default()),
            Self::Destinations => Setting::Destinations(EgressRules::default()),
            Self::Bandwidth => Setting::Bandwidth(BandwidthLimit::default()),
        }
    }
}

impl Setting {
    /// Returns the setting that creates or replaces a resource.
    pub fn resource(name: Name, resource: Resource, listen: ListenAddress) -> Self {
        Self::Resource(name, Some(Arc::new(ResourceSetting { resource, listen })))
    }

    pub fn key(&self) -> SettingKey {
        match self {
            Self::Resource(name, _) => SettingKey::Resource(name.clone()),
            Self::Secret(name, _) => SettingKey::Secret(name.clone()),
            Self::Agent(agent, _) => SettingKey::Agent(*agent),
            Self::Destinations(_) => SettingKey::Destinations,
            Self::Bandwidth(_) => SettingKey::Bandwidth,
        }
    }

    /// Returns the resource, if this setting is one that exists.
    pub fn as_resource(&self) -> Option<(&Name, &ResourceSetting)> {
        if let Self::Resource(name, Some(resource)) = self {
            Some((name, resource))
        } else {
            None
        }
    }

    /// Returns whether the setting appears in a config document. Secrets and agent settings do not.
    pub const fn is_in_document(&self) -> bool {
        !matches!(self, Self::Secret(..) | Self::Agent(..))
    }

    pub fn apply_to(&self, document: &mut GroupDocument) {
        match self {
            Self::Resource(name, value) => {
                document.config.resources.remove(name);
                document.listen.remove(name);

                let Some(ResourceSetting { resource, listen }) = value.as_deref() else {
                    return;
                };
                document
                    .config
                    .resources
                    .insert(name.clone(), resource.clone());
                if *listen != ListenAddress::default() {
                    document.listen.insert(name.clone(), *listen);
                }
            }
            Self::Destinations(rules) => document.config.destinations.clone_from(rules),
            Self::Bandwidth(limit) => document.config.bandwidth = *limit,
            Self::Secret(..) | Self::Agent(..) => {}
        }
    }

    /// Describes the change to `newer`, which has the same key, in lines such as
    /// `+ resource db {...}`. The lines never have the text of a secret.
    pub fn diff(&self, newer: &Self) -> Vec<String> {
        let mut lines = self.to_config().diff(&newer.to_config());
        let key = self.key();

        match (self, newer) {
            (Self::Resource(_, Some(old)), Self::Resource(_, Some(new))) => {
                diff_field(&mut lines, &key, "listen", &old.listen, &new.listen);
            }
            (Self::Agent(_, old), Self::Agent(_, new)) => {
                diff_field(
                    &mut lines,
                    &key,
                    "admin_state",
                    &old.admin_state.into_str(),
                    &new.admin_state.into_str(),
                );
                diff_field(
                    &mut lines,
                    &key,
                    "drain",
                    &describe_drain(old),
                    &describe_drain(new),
                );
                diff_field(&mut lines, &key, "weight", &old.weight, &new.weight);
                diff_field(&mut lines, &key, "tier", &old.tier, &new.tier);
            }
            (Self::Secret(_, old), Self::Secret(_, new)) if old != new => {
                if old.is_some() {
                    lines.push(format!("- {key}"));
                }
                if new.is_some() {
                    lines.push(format!("+ {key}"));
                }
            }
            _ => {}
        }

        lines
    }

    /// Returns the value to hold until an operator chooses between this one and `other`.
    ///
    /// A resource is closed meanwhile, so it keeps settings to choose from. The stricter access
    /// rule goes first, because any later edit of the resource opens it.
    pub(super) fn safest_with(&self, other: &Self) -> Self {
        let keeps_other = match (self, other) {
            _ if self == other => false,
            (Self::Secret(name, _), _) => return Self::Secret(name.clone(), None),
            (Self::Destinations(rules), _) => {
                let mut closed = rules.clone();
                closed.deny.extend("*".parse::<DestinationPattern>());
                return Self::Destinations(closed);
            }
            (Self::Resource(_, Some(ours)), Self::Resource(_, Some(theirs))) => {
                theirs.resource.callers.strictness() > ours.resource.callers.strictness()
            }
            (Self::Agent(..), Self::Agent(_, theirs)) => {
                theirs.admin_state != MemberAdminState::Enabled
            }
            _ => *self == self.key().unset(),
        };

        if keeps_other {
            other.clone()
        } else {
            self.clone()
        }
    }

    fn to_config(&self) -> GroupConfig {
        let mut document = GroupDocument::default();
        self.apply_to(&mut document);
        document.config
    }
}

/// Adds the lines for a field's old and new value, unless both read the same.
fn diff_field(
    lines: &mut Vec<String>,
    key: &SettingKey,
    field: &str,
    old: &dyn fmt::Display,
    new: &dyn fmt::Display,
) {
    if old.to_string() != new.to_string() {
        lines.push(format!("- {key} {field} {old}"));
        lines.push(format!("+ {key} {field} {new}"));
    }
}

fn describe_drain(settings: &MemberSettings) -> String {
    let Some(drain) = settings.drain else {
        return "none".to_owned();
    };

    let closing = Duration::from_millis(drain.end_ms.saturating_sub(drain.close_quiet_ms));
    let end = if drain.resets_busy {
        "resets the rest"
    } else {
        "resets nothing"
    };
    format!(
        "closes quiet sessions in its last {}, and {end}",
        display_duration(closing)
    )
}

impl ResourceSetting {
    /// Returns whether an agent handles a session in the same way under both settings.
    pub(super) fn has_same_target(&self, other: &Self) -> bool {
        let Resource {
            description,
            policy,
            probe,
            when_down,
            callers,
            bandwidth,
            ..
        } = self.resource.clone();
        self.resource
            == Resource {
                description,
                policy,
                probe,
                when_down,
                callers,
                bandwidth,
                ..other.resource.clone()
            }
    }

    /// Returns whether a gateway admits the same callers under both settings.
    pub(super) fn has_same_access(&self, other: &Self) -> bool {
        self.listen == other.listen
            && self.resource.callers == other.resource.callers
            && self.resource.protocol() == other.resource.protocol()
            && self.resource.requires_token() == other.resource.requires_token()
    }
}
