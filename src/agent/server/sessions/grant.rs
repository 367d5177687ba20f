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
            .credential_secrets()
            .into_iter()
            .filter_map(|name| {
                // Certificates are large, and matter only during a handshake.
                let policy = SecretPolicy {
                    server_ca: None,
                    ..(rules.secret_policy)(name)?
                };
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
