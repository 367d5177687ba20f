//! Resolves the name that a caller requests to one of the resources that it may use.
//!
//! A resource is named `GROUP/RESOURCE`, or `GROUP.RESOURCE` where a host name is expected. Its
//! target's address also works, so that clients configured with that address need no change. So
//! does an IP address to which the agents resolve the target, because servers such as JMX send
//! their clients there.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use serde::Serialize;
use warren_access::{CallerPermissions, EntryPoint, Principal, revocation::RevocationTracker};
use warren_core::{
    config::{
        Protocol, Resource,
        resource_hostname::{Domain, HostLabel},
    },
    id::{GroupId, Name},
    net::destination::without_final_dot,
};
use warren_fleet::{registry::Registry, resource_key::ResourceKey};

use super::error::CallerError;
use crate::dispatch::Dispatcher;

/// The port that is listed for folders and commands, which have no target and are served over HTTP.
const HTTP_PORT: u16 = 80;

/// Resolves names and host names to resources, and checks callers' permissions.
#[derive(Debug)]
pub(super) struct ResourceResolver {
    pub(super) registry: Registry,
    pub(super) dispatcher: Arc<Dispatcher>,
    /// The source of connected callers' current permissions.
    pub(super) revocations: Arc<RevocationTracker>,
    /// The parent domain of the resources' host names.
    pub(super) domain: Option<Domain>,
    /// Whether clients in a resource's allowed networks may connect to the resource's host name
    /// without a token.
    pub(super) trust_source_networks: bool,
}

/// A resource that a caller may use.
#[derive(Debug, Clone, Serialize, PartialEq, Eq)]
pub(super) struct CallerEndpoint {
    /// `GROUP/RESOURCE`.
    resource: String,
    /// The target's port, so that `warren connect` can listen on the port that clients expect.
    port: u16,
    /// Whether the target is a loopback address on the agent's host. If `warren connect` runs on
    /// that host, it must not listen on the target's port, or it would connect to itself.
    target_is_loopback: bool,
    /// The protocol in which `warren connect` reports errors to clients. `None` for a TCP resource.
    protocol: Option<&'static str>,
    description: String,
    #[serde(skip)]
    key: ResourceKey,
}

/// How specifically a string names a resource, from most to least specific.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NameMatch {
    /// A full name that can denote only one resource, such as `acme/site/db`.
    Unique,
    /// A full name that is ambiguous, because periods both separate its parts and occur within
    /// them, such as `acme.site.db.v2`.
    Full,
    /// A name that omits the customer, such as `site/db`. It can match resources of several
    /// customers.
    Short,
}

/// The resources that a string names most specifically.
#[derive(Debug)]
struct BestMatches {
    /// `None` if there are no `keys`.
    rank: Option<NameMatch>,
    keys: Vec<ResourceKey>,
}

impl ResourceResolver {
    /// Resolves a resource name or a target address. `port` comes from a proxy request and applies
    /// only to an address.
    pub(super) fn resolve(
        &self,
        principal: &Principal,
        text: &str,
        port: Option<u16>,
    ) -> Result<ResourceKey, CallerError> {
        let text = text.trim_start_matches('/');
        let permissions = self.current_permissions(principal);
        let BestMatches {
            rank,
            keys: mut found,
        } = self.best_matches(text, self.accessible_groups(principal), |key| {
            self.permits(&permissions, key)
        });

        // Any customer can choose names that spell a target's address, so a short name does not
        // take precedence over one.
        let is_full_name = rank.is_some_and(|rank| rank != NameMatch::Short);
        let address = match port {
            Some(port) => format!("{text}:{port}"),
            None => text.to_owned(),
        };
        if !is_full_name && let Some(port) = port_of(&address) {
            found.extend(self.match_target_address(principal, &address)?);
            if found.is_empty() {
                return self.resolve_by_reported_address(principal, address, port);
            }
        }

        if found.is_empty() {
            return Err(self.unresolved_error(principal, text.to_owned()));
        }
        found.sort();
        found.dedup();
        self.only_match(found, text)
    }

    /// Finds the allowed resources that have a target at `address`, which is `HOST:PORT`.
    fn match_target_address(
        &self,
        principal: &Principal,
        address: &str,
    ) -> Result<Vec<ResourceKey>, CallerError> {
        // Any customer can choose its targets, and so claim an address at another customer's site.
        if self.spans_customers(principal) {
            return Err(CallerError::CustomerNotNamed {
                requested: address.to_owned(),
            });
        }

        let address = normalize_address(address);
        let endpoints = self.filter_endpoints(principal, |resource| {
            resource
                .targets()
                .any(|target| normalize_address(&target.to_string()) == address)
        });
        Ok(endpoints.into_iter().map(|endpoint| endpoint.key).collect())
    }

    /// Finds the allowed resource whose target the agents resolve to `requested`, if that is
    /// `IP:PORT`. This is the last resort, so that an agent's report cannot redirect a request that
    /// the config matches.
    fn resolve_by_reported_address(
        &self,
        principal: &Principal,
        requested: String,
        port: u16,
    ) -> Result<ResourceKey, CallerError> {
        let same_port = self.filter_endpoints(principal, |resource| {
            resource.targets().any(|target| target.port() == port)
        });
        let address = requested
            .parse::<SocketAddr>()
            .ok()
            .map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()));

        let mut found = Vec::new();
        for CallerEndpoint { key, .. } in &same_port {
            let group = self.registry.get_or_create_group(key.group);
            if address.is_some_and(|address| group.resolves_to(&key.resource, address)) {
                found.push(key.clone());
            }
        }
        if !found.is_empty() {
            return self.only_match(found, &requested);
        }

        let caller = principal.name.to_string();
        Err(match same_port.into_iter().next() {
            Some(endpoint) => CallerError::NotAllowed {
                caller,
                requested,
                example: endpoint.resource,
            },
            None => self.unresolved_error(principal, requested),
        })
    }

    /// Returns the resource in `found`, which is not empty, unless there are several.
    fn only_match(
        &self,
        mut found: Vec<ResourceKey>,
        requested: &str,
    ) -> Result<ResourceKey, CallerError> {
        if found.len() == 1 {
            return Ok(found.remove(0));
        }
        let candidates: Vec<_> = found.iter().map(|key| self.full_name(key)).collect();
        Err(CallerError::Ambiguous {
            requested: requested.to_owned(),
            candidates: candidates.join(", "),
        })
    }

    /// Finds the allowed resources in `groups` that match `text` most specifically.
    fn best_matches(
        &self,
        text: &str,
        groups: Vec<GroupId>,
        is_allowed: impl Fn(&ResourceKey) -> bool,
    ) -> BestMatches {
        let mut matches: Vec<(NameMatch, ResourceKey)> = Vec::new();
        for group in groups {
            let Some((rank, resource)) =
                match_name(text, group, &self.registry.directory().group_label(group))
            else {
                continue;
            };
            let key = ResourceKey { group, resource };
            if is_allowed(&key) {
                matches.push((rank, key));
            }
        }

        let best = matches.iter().map(|(rank, _)| *rank).min();
        let keys = matches
            .into_iter()
            .filter(|(rank, _)| Some(*rank) == best)
            .map(|(_, key)| key)
            .collect();
        BestMatches { rank: best, keys }
    }

    /// Returns the caller's name and the resources that it may use, as JSON.
    pub(super) fn endpoints_json(&self, principal: &Principal) -> String {
        let endpoints = self.filter_endpoints(principal, |_| true);
        serde_json::json!({ "caller": &*principal.name, "endpoints": endpoints }).to_string()
    }

    /// Returns the resource that has this host name.
    pub(super) fn resolve_host(&self, host: &str) -> Option<ResourceKey> {
        let domain = self.domain.as_ref()?;
        let host = without_final_dot(host).to_ascii_lowercase();
        let directory = self.registry.directory();
        let mut groups = directory.stored_group_ids().into_iter();

        let (group, candidates) = match domain.parse_host(&host)? {
            HostLabel::Readable { group, resource } => {
                let group = groups.find(|id| *directory.group_label(*id) == *group)?;
                (group, vec![resource])
            }
            HostLabel::Generated(group) => {
                let group = groups.find(|id| *id == group)?;
                let view = self.registry.get_or_create_group(group).view()?;
                (group, view.resources.keys().cloned().collect())
            }
        };

        let label = directory.group_label(group);
        let mut keys = candidates
            .into_iter()
            .map(|resource| ResourceKey { group, resource });
        keys.find(|key| {
            let resource_type = self
                .dispatcher
                .registry
                .with_resource(key, Resource::resource_type);
            resource_type.is_some_and(|resource_type| {
                domain.resource_host(group, &label, &key.resource, resource_type) == host
            })
        })
    }

    /// Returns whether `host` is below the resources' parent domain.
    pub(super) fn is_in_domain(&self, host: &str) -> bool {
        self.domain
            .as_ref()
            .is_some_and(|domain| domain.strip_domain(host).is_some())
    }

    /// Returns what it means that a caller has arrived at a resource's host name.
    pub(super) const fn host_name_entry(&self) -> EntryPoint {
        if self.trust_source_networks {
            EntryPoint::TrustedHostName
        } else {
            EntryPoint::Authenticated
        }
    }

    /// Returns the resource that a rejected caller named, without checking permissions. Returns
    /// `None` if the name matches groups of several customers, because the rejection could then be
    /// recorded for the wrong one.
    pub(super) fn resolve_for_rejection_record(&self, text: &str) -> Option<ResourceKey> {
        let groups = self.registry.directory().stored_group_ids();
        let matches = self.best_matches(text, groups, |_| true);
        let [key] = <[ResourceKey; 1]>::try_from(matches.keys).ok()?;

        let exists = self
            .dispatcher
            .registry
            .with_resource(&key, |_| ())
            .is_some();
        exists.then_some(key)
    }

    /// Returns the caller's only resource with this protocol. `requested` is for the error message.
    pub(super) fn find_sole_allowed_resource(
        &self,
        principal: &Principal,
        protocol: Protocol,
        requested: &str,
    ) -> Result<ResourceKey, CallerError> {
        let mut candidates =
            self.filter_endpoints(principal, |resource| resource.protocol() == Some(protocol));
        match candidates.len() {
            0 => Err(CallerError::NoResources {
                caller: principal.name.to_string(),
                requested: requested.to_owned(),
            }),
            1 => Ok(candidates.remove(0).key),
            _ => {
                let names: Vec<_> = candidates
                    .iter()
                    .map(|candidate| candidate.resource.replace('/', "."))
                    .collect();
                Err(CallerError::AmbiguousDatabase {
                    candidates: names.join(", "),
                })
            }
        }
    }

    /// Returns `GROUP/RESOURCE`, preceded by the customer if the group has one.
    pub(super) fn full_name(&self, key: &ResourceKey) -> String {
        format!(
            "{}/{}",
            self.registry.directory().group_label(key.group),
            key.resource
        )
    }

    /// Returns the resources that the caller may use and `predicate` accepts, sorted by name.
    pub(super) fn filter_endpoints(
        &self,
        principal: &Principal,
        predicate: impl Fn(&Resource) -> bool,
    ) -> Vec<CallerEndpoint> {
        let mut endpoints = Vec::new();
        let permissions = self.current_permissions(principal);
        for group in self.accessible_groups(principal) {
            let Some(view) = self.registry.get_or_create_group(group).view() else {
                continue;
            };
            let label = self.registry.directory().group_label(group);

            for (name, entry) in view.resources.iter() {
                let key = ResourceKey {
                    group,
                    resource: name.clone(),
                };
                if !self.permits(&permissions, &key) || !predicate(&entry.resource) {
                    continue;
                }

                let target = entry.resource.target();
                endpoints.push(CallerEndpoint {
                    resource: format!("{label}/{name}"),
                    port: target.map_or(HTTP_PORT, |target| target.port()),
                    target_is_loopback: target
                        .is_some_and(|target| is_loopback(target.server_name())),
                    protocol: entry.resource.protocol().map(Protocol::as_str),
                    description: entry.resource.description.clone(),
                    key,
                });
            }
        }

        endpoints.sort_by(|left, right| left.resource.cmp(&right.resource));
        endpoints
    }

    /// Returns whether the caller may use the resource.
    pub(super) fn is_allowed(&self, principal: &Principal, key: &ResourceKey) -> bool {
        self.registry.directory().is_stored(key.group)
            && self.permits(&self.current_permissions(principal), key)
    }

    fn permits(&self, permissions: &CallerPermissions, key: &ResourceKey) -> bool {
        permissions.allows(key, self.registry.directory().customer(key.group))
    }

    /// Returns whether the caller may use the resources of more than one customer. Groups without a
    /// customer count as one.
    pub(super) fn spans_customers(&self, principal: &Principal) -> bool {
        let groups = self.accessible_groups(principal).into_iter();
        let mut customers = groups.map(|group| self.registry.directory().customer(group));
        customers
            .next()
            .is_some_and(|first| customers.any(|other| other != first))
    }

    /// Returns the error for a caller that may not use the resource.
    pub(super) fn not_allowed_error(
        &self,
        principal: &Principal,
        key: &ResourceKey,
    ) -> CallerError {
        self.unresolved_error(principal, self.full_name(key))
    }

    fn unresolved_error(&self, principal: &Principal, requested: String) -> CallerError {
        let caller = principal.name.to_string();
        match self
            .filter_endpoints(principal, |_| true)
            .into_iter()
            .next()
        {
            Some(endpoint) => CallerError::NotAllowed {
                caller,
                requested,
                example: endpoint.resource,
            },
            None => CallerError::NoResources { caller, requested },
        }
    }

    /// Returns the caller's current permissions, which can change while it is connected.
    fn current_permissions(&self, principal: &Principal) -> CallerPermissions {
        self.revocations
            .connected_principal(&principal.token_hash)
            .map_or_else(
                || principal.permissions.clone(),
                |principal| principal.permissions.clone(),
            )
    }

    fn accessible_groups(&self, principal: &Principal) -> Vec<GroupId> {
        let directory = self.registry.directory();
        match self.current_permissions(principal) {
            CallerPermissions::Explicit(grants) => {
                let groups: BTreeSet<_> = grants.iter().map(|grant| grant.group).collect();
                groups
                    .into_iter()
                    .filter(|group| directory.is_stored(*group))
                    .collect()
            }
            CallerPermissions::Scoped(scope) => {
                let groups = directory.stored_group_ids().into_iter();
                groups
                    .filter(|group| scope.covers_group(*group, directory.customer(*group)))
                    .collect()
            }
        }
    }
}

/// Returns the resource that `text` names in a group. `label` is `GROUP` or `CUSTOMER/GROUP`.
fn match_name(text: &str, group: GroupId, label: &str) -> Option<(NameMatch, Name)> {
    let id = group.to_string();
    let unique = resource_after(text, label, '/')
        .or_else(|| resource_after(text, &id, '/'))
        .or_else(|| resource_after(text, &id, '.'));
    if let Some(resource) = unique {
        return Some((NameMatch::Unique, resource));
    }

    let dotted = resource_after(text, &label.replace('/', "."), '.')
        .or_else(|| resource_after(text, label, '.'));
    if let Some(resource) = dotted {
        let has_periods = label.contains('.') || resource.as_str().contains('.');
        let rank = if has_periods {
            NameMatch::Full
        } else {
            NameMatch::Unique
        };
        return Some((rank, resource));
    }

    let short = label.rsplit('/').next().unwrap_or_default();
    let resource = resource_after(text, short, '/').or_else(|| resource_after(text, short, '.'))?;
    Some((NameMatch::Short, resource))
}

/// Parses the resource name that follows `prefix` and `separator` in `text`.
fn resource_after(text: &str, prefix: &str, separator: char) -> Option<Name> {
    text.strip_prefix(prefix)?
        .strip_prefix(separator)?
        .parse()
        .ok()
}

/// Returns the port of `HOST:PORT`.
fn port_of(address: &str) -> Option<u16> {
    let (_, port) = address.rsplit_once(':')?;
    port.parse().ok()
}

/// Returns `HOST:PORT` in lowercase and without a final dot, which only some clients send.
fn normalize_address(address: &str) -> String {
    address.replace(".:", ":").to_ascii_lowercase()
}

fn is_loopback(host: &str) -> bool {
    host == "localhost"
        || host
            .parse::<IpAddr>()
            .is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_name_outranks_every_name_that_another_customer_can_choose() {
        let rank =
            |text, label| match_name(text, GroupId::from_random(1), label).map(|(rank, _)| rank);
        for text in [
            "acme/plant/erp",
            "acme.plant.erp",
            "acme/plant.erp",
            "grp-0000000001.erp",
        ] {
            assert_eq!(rank(text, "acme/plant"), Some(NameMatch::Unique), "{text}");
        }
        for label in ["other/acme", "other/acme.plant"] {
            assert_eq!(
                rank("acme.plant.erp", label),
                Some(NameMatch::Short),
                "{label}"
            );
        }
        for label in ["acme", "acme.plant"] {
            assert_eq!(
                rank("acme.plant.erp", label),
                Some(NameMatch::Full),
                "{label}"
            );
        }
        assert_eq!(rank("plant.erp", "acme/plant"), Some(NameMatch::Short));
        assert_eq!(
            rank("grp-0000000002.erp", "other/grp-0000000002"),
            Some(NameMatch::Short)
        );
        assert_eq!(rank("plants.erp", "acme/plant"), None);
    }
}
