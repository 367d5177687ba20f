//! Decides whether an open session may go on after the group's config or the site's has changed.
//!
//! A session ends only if what it uses would be refused now. It outlives a new target, a rotated
//! password and a changed selector, since those only steer new sessions.

use std::{borrow::Cow, net::IpAddr, path::PathBuf};

use serde::{Deserialize, Serialize};
use thiserror::Error;
use warren_agent_config::ReloadableConfig;
use warren_agent_targets::{DialFailure, filter_allowed_addresses};
use warren_core::{
    config::{GroupConfig, ResourceKind, ResourceType},
    id::Name,
    net::destination::{ResolvedNames, Target},
    secret_policy::SecretPolicy,
    status::target_usage::is_device_port,
};

/// What an open session uses. After a hot restart, the next version reads its serialized form.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SessionGrant {
    pub(crate) resource: Name,
    resource_type: Cow<'static, str>,
    /// The target that the session reached, and its address.
    target: Option<Target>,
    pub(crate) address: Option<IpAddr>,
    service: Option<Box<ServiceGrant>>,
    secrets: Vec<(Name, SecretPolicy)>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_compressed: bool,
}

/// A service that the agent's config file defines.
#[derive(Debug, Serialize, Deserialize)]
enum ServiceGrant {
    Folder {
        name: Name,
        path: PathBuf,
        is_writable: bool,
    },
    Commands(Name),
}

/// The rules that apply now.
#[derive(Clone, Copy)]
pub(super) struct CurrentRules<'a> {
    pub(super) is_paused: bool,
    pub(super) group: &'a GroupConfig,
    pub(super) site: &'a ReloadableConfig,
    pub(super) denied_names: &'a ResolvedNames,
    pub(super) secret_policy: &'a dyn Fn(&Name) -> Option<SecretPolicy>,
}

/// Why an open session must end.
#[derive(Debug, Error)]
pub(super) enum GrantError {
    #[error("the resource was deleted, or its type has changed")]
    Resource,
    #[error(transparent)]
    Target(#[from] DialFailure),
    #[error("{0} was changed or removed in the agent's config file")]
    LocalService(String),
    #[error("secret `{0}` was deleted, or its policy is now stricter")]
    Secret(Name),
    #[error("compression was forbidden in the agent's config file")]
    Compression,
}

impl SessionGrant {
    /// Records what a session is about to use. The caller adds the address once it has connected.
    pub(super) fn new(resource: Name, kind: &ResourceKind, rules: CurrentRules<'_>) -> Self {
        let secrets = kind
            .credential_uses()
            .into_iter()
            .filter_map(|(name, usage)| {
                let mut policy = (rules.secret_policy)(name)?;

                // The session depends on this one use. If that is not allowed even now, the session
                // must stay open to tell its caller why.
                policy.uses = Vec::from_iter(policy.may_allow_use(&usage).then_some(usage));
                // Certificates are large, and matter only during a handshake.
                policy.server_ca = None;
                Some((name.clone(), policy))
            })
            .collect();

        let service = match kind {
            ResourceKind::Folder(name) => {
                let folder = rules.site.folders.get(name);
                Some(ServiceGrant::Folder {
                    name: name.clone(),
                    path: folder.map(|folder| folder.path.clone()).unwrap_or_default(),
                    is_writable: folder.is_some_and(|folder| folder.writable),
                })
            }
            ResourceKind::Commands(name) => Some(ServiceGrant::Commands(name.clone())),
            ResourceKind::Tcp(_) | ResourceKind::Login(_) | ResourceKind::Http(..) => None,
        };

        Self {
            resource,
            resource_type: kind.resource_type().as_str().into(),
            target: kind.target().cloned(),
            address: None,
            service: service.map(Box::new),
            secrets,
            is_compressed: false,
        }
    }

    /// Returns the target whose health checks this session replaces. Only a plain TCP session does
    /// that for a device port.
    pub(super) fn occupied_target(&self) -> Option<&Target> {
        let is_tcp = self.resource_type == ResourceType::Tcp.as_str();
        self.target
            .as_ref()
            .filter(|target| self.address.is_some() && (is_tcp || !is_device_port(target.port())))
    }

    pub(super) fn check(&self, rules: CurrentRules<'_>) -> Result<(), GrantError> {
        if rules.is_paused {
            return Err(DialFailure::Paused.into());
        }
        if self.is_compressed && !rules.site.allow_compression {
            return Err(GrantError::Compression);
        }

        let current = rules.group.resources.get(&self.resource);
        if current.is_none_or(|current| current.kind.resource_type().as_str() != self.resource_type)
        {
            return Err(GrantError::Resource);
        }
        if let Some(service) = &self.service {
            service.check(rules.site)?;
        }

        let Some(target) = &self.target else {
            return Ok(());
        };
        let addresses = self.address.as_slice();
        filter_allowed_addresses(
            target,
            addresses,
            &rules.group.destinations,
            &rules.site.egress,
            rules.denied_names,
        )?;

        for (name, old) in &self.secrets {
            if !(rules.secret_policy)(name).is_some_and(|policy| policy.still_allows(old, target)) {
                return Err(GrantError::Secret(name.clone()));
            }
        }

        Ok(())
    }
}

impl ServiceGrant {
    fn check(&self, site: &ReloadableConfig) -> Result<(), GrantError> {
        let withdrawn = match self {
            Self::Folder {
                name,
                path,
                is_writable,
            } => match site.folders.get(name) {
                Some(folder) if folder.path == *path && (folder.writable || !is_writable) => {
                    return Ok(());
                }
                _ => ResourceKind::Folder(name.clone()),
            },
            Self::Commands(name) if site.commands.contains_key(name) => return Ok(()),
            Self::Commands(name) => ResourceKind::Commands(name.clone()),
        };
        Err(GrantError::LocalService(withdrawn.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use warren_core::config::GroupDocument;

    use super::*;

    const POSTGRES: &str = "postgres: {user: app, password: {secret: s}}";
    const API_KEY: &str = "http: {auth: {header: {name: x-key, value: {secret: s}}}}";

    /// Returns whether a session with a resource that has `login` outlives a change of its secret's uses.
    fn outlives(login: &str, before: &[&str], after: &[&str]) -> bool {
        let text = format!("resources: {{app: {{target: 'app.corp:80', {login}}}}}");
        let group = GroupDocument::parse("test", &text).unwrap().config;
        let name: Name = "app".parse().unwrap();
        let [before, after] = [before, after].map(|uses| SecretPolicy {
            servers: vec!["app.corp:80".parse().unwrap()],
            uses: uses.iter().map(|usage| usage.parse().unwrap()).collect(),
            ..SecretPolicy::default()
        });

        let rules = CurrentRules {
            is_paused: false,
            group: &group,
            site: &ReloadableConfig::default(),
            denied_names: &ResolvedNames::default(),
            secret_policy: &|_| Some(before.clone()),
        };
        let mut grant = SessionGrant::new(name.clone(), &group.resources[&name].kind, rules);
        grant.address = Some([10, 0, 0, 1].into());

        let changed = CurrentRules {
            secret_policy: &|_| Some(after.clone()),
            ..rules
        };
        match grant.check(changed) {
            Ok(()) => true,
            Err(GrantError::Secret(_)) => false,
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn session_ends_when_its_secret_loses_the_use() {
        assert!(!outlives(POSTGRES, &[], &["authorization"]));
        assert!(!outlives(POSTGRES, &["database"], &["authorization"]));
        assert!(!outlives(API_KEY, &["header:x-key"], &[]));
    }

    #[test]
    fn session_outlives_a_change_of_other_uses() {
        assert!(outlives(POSTGRES, &[], &["database"]));
        assert!(outlives(POSTGRES, &["database"], &[]));
        assert!(outlives(
            POSTGRES,
            &["database", "authorization"],
            &["database"]
        ));
        assert!(outlives(API_KEY, &["header:x-key"], &["header:x-key"]));
        assert!(outlives(API_KEY, &[], &[]));
    }
}
