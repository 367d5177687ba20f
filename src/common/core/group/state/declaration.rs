//! The rules for the quick-start resources that agents declare.
//!
//! A quick-start resource belongs to the agents that declare it with one target. An agent that
//! declares another target gets the resource only when none of them is left in the group. Being
//! down is not enough, because an outage would then send callers to a different server.

use super::Revision;
use crate::{
    config::{
        AgentAttributes, AgentSelector, ListenAddress, MAX_RESOURCES, QuickStartDeclaration,
        Resource,
    },
    group::signed_config::{Setting, SettingKey, SignedConfig},
};

/// Agents cannot create quick-start resources while the group has this many that no member
/// declares. Each one holds a port on the gateway, and an agent leaves one behind whenever it
/// declares another name.
const MAX_ABANDONED_RESOURCES: usize = 16;

/// How a quick-start declaration relates to the group's config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuickStartStatus {
    /// The group has no resource with this name.
    Missing,
    /// The resource is missing, and the group has too many resources, or too many abandoned ones,
    /// to get it.
    NoRoom,
    /// The resource selects the agents that make this declaration.
    Current,
    /// The resource was declared with another target, which no member declares anymore.
    Abandoned,
    /// Another member declares the resource with another target.
    Conflict,
    /// An operator has created the resource or chosen its agents, so declarations have no effect on
    /// it.
    OperatorManaged,
}

/// A group's config, and the attributes of its members.
#[derive(Debug)]
pub struct Declarations<'a> {
    pub config: &'a SignedConfig,
    pub members: Vec<&'a AgentAttributes>,
}

impl Declarations<'_> {
    /// Compares a declaration with the group's config.
    pub fn status(&self, declaration: &QuickStartDeclaration) -> QuickStartStatus {
        let name = &declaration.resource;
        let Some(existing) = self.config.resource(name) else {
            return if self.has_room() {
                QuickStartStatus::Missing
            } else {
                QuickStartStatus::NoRoom
            };
        };

        match &existing.resource.agents.quick_start {
            None => QuickStartStatus::OperatorManaged,
            Some(target) if *target == declaration.target => QuickStartStatus::Current,
            Some(target)
                if self
                    .members
                    .iter()
                    .any(|member| member.declares(name, target)) =>
            {
                QuickStartStatus::Conflict
            }
            Some(_) => QuickStartStatus::Abandoned,
        }
    }

    /// Returns whether an operator has deleted the declared resource since revision `declared_at`.
    pub fn was_deleted_since(
        &self,
        declaration: &QuickStartDeclaration,
        declared_at: Revision,
    ) -> bool {
        match self
            .config
            .entry(&SettingKey::Resource(declaration.resource.clone()))
        {
            Some(entry) => entry.setting.as_resource().is_none() && entry.revision > declared_at,
            None => self.config.pruned_revision() > declared_at,
        }
    }

    /// Returns the change that a declaration made at revision `declared_at` calls for, if any.
    pub fn setting_for(
        &self,
        declaration: &QuickStartDeclaration,
        declared_at: Revision,
    ) -> Option<Setting> {
        let QuickStartDeclaration {
            resource: name,
            target,
        } = declaration;

        match self.status(declaration) {
            QuickStartStatus::Missing if !self.was_deleted_since(declaration, declared_at) => {
                let agents = AgentSelector {
                    quick_start: Some(target.clone()),
                    ..AgentSelector::default()
                };
                let resource = Resource {
                    agents,
                    ..Resource::new(target.clone())
                };
                Some(Setting::resource(
                    name.clone(),
                    resource,
                    ListenAddress::default(),
                ))
            }
            QuickStartStatus::Abandoned => {
                let existing = self.config.resource(name)?;
                let mut resource = existing.resource.clone();
                let previous = resource.agents.quick_start.replace(target.clone());

                // An agent never changes targets that an operator chose, or where the site's
                // credentials go.
                if resource.targets().eq(&previous) && !resource.uses_site_privileges() {
                    resource.kind = resource.kind.with_target(target.clone())?;
                }

                Some(Setting::resource(name.clone(), resource, existing.listen))
            }
            _ => None,
        }
    }

    fn has_room(&self) -> bool {
        let abandoned = self.config.resources().filter(|(name, known)| {
            let target = known.resource.agents.quick_start.as_ref();
            target.is_some_and(|target| {
                !self
                    .members
                    .iter()
                    .any(|member| member.declares(name, target))
            })
        });
        self.config.resources().count() < MAX_RESOURCES
            && abandoned.count() < MAX_ABANDONED_RESOURCES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::signed_config::testing;

    fn attributes(resource: &str, target: &str) -> AgentAttributes {
        let declared = QuickStartDeclaration {
            resource: resource.parse().unwrap(),
            target: target.parse().unwrap(),
        };
        AgentAttributes {
            quick_start: Some(declared),
            ..AgentAttributes::default()
        }
    }

    /// Returns the config after the first of `members` has declared its resource at revision
    /// `declared_at`.
    fn declare(
        config: &SignedConfig,
        members: &[&AgentAttributes],
        declared_at: Revision,
    ) -> SignedConfig {
        let declarations = Declarations {
            config,
            members: members.to_vec(),
        };
        let setting =
            declarations.setting_for(members[0].quick_start.as_ref().unwrap(), declared_at);
        testing::edited(config, setting.into_iter().collect())
    }

    fn target(config: &SignedConfig) -> Option<String> {
        config
            .resources()
            .next()
            .map(|(_, known)| known.resource.target().unwrap().to_string())
    }

    #[test]
    fn target_changes_only_when_no_member_declares_the_old_one() {
        let old = attributes("app", "old:1");
        let new = attributes("app", "new:1");
        let config = declare(&SignedConfig::default(), &[&old], 0);
        assert_eq!(
            target(&declare(&config, &[&new, &old], 1)).unwrap(),
            "old:1"
        );
        assert_eq!(target(&declare(&config, &[&new], 1)).unwrap(), "new:1");
    }

    #[test]
    fn target_that_an_operator_chose_stays() {
        let chosen = Resource::new("chosen:1".parse().unwrap());
        let agents = AgentSelector {
            quick_start: Some("old:1".parse().unwrap()),
            ..AgentSelector::default()
        };
        for resource in [chosen.clone(), Resource { agents, ..chosen }] {
            let config = testing::edited(
                &SignedConfig::default(),
                vec![testing::resource("app".parse().unwrap(), resource)],
            );
            assert_eq!(
                target(&declare(&config, &[&attributes("app", "new:1")], 1)).unwrap(),
                "chosen:1"
            );
        }
    }

    #[test]
    fn deleted_resource_returns_only_with_a_later_declaration() {
        let own = attributes("app", "app:1");
        let config = declare(&SignedConfig::default(), &[&own], 0);
        let config = testing::edited(
            &config,
            vec![Setting::Resource("app".parse().unwrap(), None)],
        );
        assert_eq!(target(&declare(&config, &[&own], 1)), None);
        assert_eq!(target(&declare(&config, &[&own], 2)).unwrap(), "app:1");
    }

    #[test]
    fn abandoned_resources_are_limited() {
        let config = (0..20).fold(SignedConfig::default(), |config, number| {
            declare(
                &config,
                &[&attributes(&format!("app-{number}"), "app:1")],
                0,
            )
        });
        assert_eq!(config.resources().count(), MAX_ABANDONED_RESOURCES);
    }
}
