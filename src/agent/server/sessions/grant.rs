//! Decides whether an open session may go on after the group's config or the site's has changed.
//!
//! A session ends only if what it uses would be refused now. It outlives a new target, a rotated password and a
//! changed selector, since those only steer new sessions.

use std::net::IpAddr;

use thiserror::Error;
use warren_core::{
    config::{GroupConfig, ResourceKind},
    destination::ResolvedNames,
    id::Name,
    secret_policy::SecretPolicy,
};
use warren_files::FolderConfig;

use crate::{
    config::ReloadableConfig,
    targets::{DialFailure, filter_allowed_addresses},
};

/// What an open session uses.
#[derive(Debug)]
pub(crate) struct SessionGrant {
    pub(crate) resource: Name,
    /// The resource's settings when the session opened, with the target that it reached.
    pub(crate) kind: ResourceKind,
    /// The address of that target.
    pub(crate) address: Option<IpAddr>,
    folder: Option<Box<FolderConfig>>,
    secrets: Vec<(Name, SecretPolicy)>,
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
}

impl SessionGrant {
    /// Records what a session is about to use. The caller adds the address once it has connected.
    pub(super) fn new(resource: Name, kind: ResourceKind, rules: CurrentRules<'_>) -> Self {
        let with_policy = |name: &Name| {
            // Certificates are large, and matter only during a handshake.
            let policy = SecretPolicy { server_ca: None, ..(rules.secret_policy)(name)? };
            Some((name.clone(), policy))
        };
        let secrets = kind.credential_secrets().into_iter().filter_map(with_policy).collect();
        let folder = match &kind {
            ResourceKind::Folder(name) => rules.site.folders.get(name).cloned().map(Box::new),
            _ => None,
        };
        Self { resource, kind, address: None, folder, secrets }
    }

    pub(super) fn check(&self, rules: CurrentRules<'_>) -> Result<(), GrantError> {
        if rules.is_paused {
            return Err(DialFailure::Paused.into());
        }
        let current = rules.group.resources.get(&self.resource);
        if current.is_none_or(|current| current.kind.resource_type() != self.kind.resource_type()) {
            return Err(GrantError::Resource);
        }
        let is_served = match &self.kind {
            ResourceKind::Folder(name) => {
                let both = rules.site.folders.get(name).zip(self.folder.as_deref());
                both.is_some_and(|(new, old)| new.path == old.path && (new.writable || !old.writable))
            }
            ResourceKind::Commands(name) => rules.site.commands.contains_key(name),
            ResourceKind::Tcp(_) | ResourceKind::Login(_) | ResourceKind::Http(..) => true,
        };
        if !is_served {
            return Err(GrantError::LocalService(self.kind.to_string()));
        }
        let Some(target) = self.kind.target() else { return Ok(()) };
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
