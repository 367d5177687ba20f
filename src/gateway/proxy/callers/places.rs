//! Resolves the name that a caller requests to one of the resources that it may use.
//!
//! A resource is named `GROUP/RESOURCE`, or `GROUP.RESOURCE` where a host name is expected. Its target's
//! address also works, so that clients configured with that address need no change.

use std::{net::IpAddr, sync::Arc};

use serde::Serialize;
use warren_core::{
    config::{Resource, Speaks},
    domain::{Domain, HostLabel},
    id::{GroupId, Name},
};

use super::{
    passes::Passes,
    refused::Refused,
    who::{Rights, Who},
};
use crate::{dispatch::Dispatcher, registry::Registry, sessions::Wanted};

/// Resolves names and host names to resources, and checks callers' permissions.
#[derive(Debug)]
pub(super) struct ResourceResolver {
    pub(super) registry: Registry,
    pub(super) dispatcher: Dispatcher,
    /// Has the current permissions of connected callers.
    pub(super) passes: Arc<Passes>,
    /// The parent domain of the resources' host names.
    pub(super) domain: Option<Domain>,
    /// Whether clients from a resource's allowed networks need no token at its host name.
    pub(super) trust_source_networks: bool,
}

/// A resource that a caller may use.
#[derive(Debug, Clone, Serialize, PartialEq, Eq)]
pub(super) struct Way {
    /// `GROUP/RESOURCE`.
    resource: String,
    /// The target's port, so that `warren connect` can listen on the port that clients expect.
    port: u16,
    /// Whether the target is on the agent's own host. There, `warren connect` must not listen on the target's
    /// port, or it would connect to itself.
    target_is_loopback: bool,
    description: String,
    #[serde(skip)]
    wanted: Place,
}

type Place = (GroupId, Name);

/// How specifically a string names a resource, from most to least specific.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NameMatch {
    /// The full name, spelled so that it can be split in only one way. No other resource matches at this rank.
    Unique,
    /// The full name, with periods both as separators and inside of names.
    Full,
    /// The name without the customer, which groups of several customers can share.
    Short,
}

impl ResourceResolver {
    /// Resolves a resource name or a target address. `port` comes from a proxy request and applies only to an
    /// address.
    pub(super) fn find(&self, who: &Who, text: &str, port: Option<u16>) -> Result<Wanted, Refused> {
        let text = text.trim_start_matches('/');
        let may = self.rights_of(who);
        let (is_full_name, mut found) =
            self.best_matches(text, self.groups_of(who), |group, resource| may.covers(group, resource));
        // Any customer can choose names that spell a target's address, so a short name does not take precedence over one.
        let is_address = port.is_some() || text.contains(':');
        if is_address && !is_full_name {
            let target = port.map_or_else(|| text.to_owned(), |port| format!("{text}:{port}"));
            let is_it = |resource: &Resource| {
                resource.target().is_some_and(|own| own.to_string().eq_ignore_ascii_case(&target))
            };
            found.extend(self.resources_of(who, is_it).into_iter().map(|way| way.wanted));
        }
        found.sort();
        found.dedup();
        let name = |(group, resource): &Place| format!("{}/{resource}", self.registry.label(*group));
        match found.len() {
            1 => Ok(found.remove(0)).map(|(group, resource)| Wanted { group, resource }),
            0 => Err(self.refusal(who, text.to_owned())),
            _ => {
                let all: Vec<_> = found.iter().map(name).collect();
                Err(Refused::Ambiguous { requested: text.to_owned(), candidates: all.join(", ") })
            }
        }
    }

    /// Returns whether `text` is a full name, and the allowed resources of `groups` that it names most specifically.
    fn best_matches(
        &self,
        text: &str,
        groups: Vec<GroupId>,
        is_allowed: impl Fn(GroupId, &Name) -> bool,
    ) -> (bool, Vec<Place>) {
        let mut matches: Vec<(NameMatch, Place)> = Vec::new();
        for group in groups {
            let named = match_name(text, group, &self.registry.label(group));
            let allowed = named.filter(|(_, resource)| is_allowed(group, resource));
            matches.extend(allowed.map(|(rank, resource)| (rank, (group, resource))));
        }
        let best = matches.iter().map(|(rank, _)| *rank).min().unwrap_or(NameMatch::Short);
        let found = matches.into_iter().filter(|(rank, _)| *rank == best).map(|(_, place)| place).collect();
        (best != NameMatch::Short, found)
    }

    /// Returns the caller's name and the resources that it may use, as JSON.
    pub(super) fn endpoints_json(&self, who: &Who) -> String {
        serde_json::json!({ "caller": &*who.name, "endpoints": self.ways_of(who) }).to_string()
    }

    /// Returns the resources that the caller may use, sorted by name.
    pub(super) fn ways_of(&self, who: &Who) -> Vec<Way> {
        self.resources_of(who, |_| true)
    }

    /// Returns the resource that has this host name.
    pub(super) fn by_host(&self, host: &str) -> Option<Wanted> {
        let (domain, host) = (self.domain.as_ref()?, host.to_ascii_lowercase());
        let mut groups = self.registry.named().into_iter();
        let (group, candidates) = match domain.parse_host(&host)? {
            HostLabel::Readable { group, resource } => {
                (groups.find(|id| *self.registry.label(*id) == *group)?, vec![resource])
            }
            HostLabel::Generated(group) => {
                let group = groups.find(|id| *id == group)?;
                (group, self.registry.entry(group).view()?.resources.keys().cloned().collect())
            }
        };
        let label = self.registry.label(group);
        let resource =
            candidates.into_iter().find(|resource| domain.host(group, &label, resource) == host)?;
        let wanted = Wanted { group, resource };
        self.dispatcher.with_resource(&wanted, |_| ())?;
        Some(wanted)
    }

    /// Returns whether `host` is below the resources' parent domain.
    pub(super) fn is_in_domain(&self, host: &str) -> bool {
        self.domain.as_ref().is_some_and(|domain| domain.before(host).is_some())
    }

    /// Returns whether a client at `from` may use the resource's host name without a token.
    pub(super) fn trusts_source(&self, resource: &Resource, from: IpAddr) -> bool {
        self.trust_source_networks && resource.name_lets_in(from)
    }

    /// Returns the resource that a rejected caller named, without checking permissions. Returns `None` if the
    /// name matches groups of several customers, because the rejection could then be recorded for the wrong
    /// one.
    pub(super) fn resource_named(&self, text: &str) -> Option<Wanted> {
        let mut matches = self.best_matches(text, self.registry.named(), |_, _| true).1.into_iter();
        let wanted = matches.next().map(|(group, resource)| Wanted { group, resource })?;
        (matches.next().is_none() && self.dispatcher.with_resource(&wanted, |_| ()).is_some())
            .then_some(wanted)
    }

    /// Returns the caller's only resource with this protocol. `requested` is for the error message.
    pub(super) fn find_only_resource(
        &self,
        who: &Who,
        protocol: Speaks,
        requested: &str,
    ) -> Result<Wanted, Refused> {
        let mut candidates = self.resources_of(who, |resource| resource.speaks() == Some(protocol));
        match candidates.len() {
            0 => Err(Refused::NoRights { caller: who.name.to_string(), requested: requested.to_owned() }),
            1 => {
                let (group, resource) = candidates.remove(0).wanted;
                Ok(Wanted { group, resource })
            }
            _ => {
                let names: Vec<_> =
                    candidates.iter().map(|candidate| candidate.resource.replace('/', ".")).collect();
                Err(Refused::Database { candidates: names.join(", ") })
            }
        }
    }

    /// Returns `GROUP/RESOURCE`, preceded by the customer if the group has one.
    pub(super) fn full_name(&self, wanted: &Wanted) -> String {
        format!("{}/{}", self.registry.label(wanted.group), wanted.resource)
    }

    fn resources_of(&self, who: &Who, is_wanted: impl Fn(&Resource) -> bool) -> Vec<Way> {
        let (mut ways, may) = (Vec::new(), self.rights_of(who));
        for group in self.groups_of(who) {
            let Some(view) = self.registry.entry(group).view() else { continue };
            let label = self.registry.label(group);
            let may_use = view
                .resources
                .iter()
                .filter(|(name, known)| may.covers(group, name) && is_wanted(&known.resource));
            ways.extend(may_use.map(|(name, known)| Way {
                resource: format!("{label}/{name}"),
                // Folders and commands are served over HTTP.
                port: known.resource.target().map_or(80, |target| target.port()),
                target_is_loopback: known.resource.target().is_some_and(|target| is_loopback(target.host())),
                description: known.resource.description.clone(),
                wanted: (group, name.clone()),
            }));
        }
        ways.sort_by(|one, other| one.resource.cmp(&other.resource));
        ways
    }

    /// Returns whether the caller may use the resource.
    pub(super) fn covers(&self, who: &Who, wanted: &Wanted) -> bool {
        self.groups_of(who).contains(&wanted.group)
            && self.rights_of(who).covers(wanted.group, &wanted.resource)
    }

    /// Returns the error for a caller that may not use the resource.
    pub(super) fn no_right(&self, who: &Who, wanted: &Wanted) -> Refused {
        self.refusal(who, self.full_name(wanted))
    }

    fn refusal(&self, who: &Who, requested: String) -> Refused {
        let caller = who.name.to_string();
        match self.resources_of(who, |_| true).into_iter().next() {
            Some(way) => Refused::NoRight { caller, requested, example: way.resource },
            None => Refused::NoRights { caller, requested },
        }
    }

    /// Returns the caller's current permissions, which can change while it is connected.
    fn rights_of(&self, who: &Who) -> Rights {
        self.passes.who(&who.token_hash).map_or_else(|| who.may.clone(), |who| who.may)
    }

    fn groups_of(&self, who: &Who) -> Vec<GroupId> {
        let (mut groups, may) = (self.registry.named(), self.rights_of(who));
        groups.retain(|group| match &may {
            Rights::Named(rights) => rights.iter().any(|right| right.group == *group),
            Rights::Within(scope) => self.registry.is_within(*group, scope),
        });
        groups
    }
}

/// Returns the resource that `text` names in a group. `label` is `GROUP` or `CUSTOMER/GROUP`.
fn match_name(text: &str, group: GroupId, label: &str) -> Option<(NameMatch, Name)> {
    let resource_after = |prefix: &str, separator: char| {
        text.strip_prefix(prefix)?.strip_prefix(separator)?.parse::<Name>().ok()
    };
    let (id, short) = (group.to_string(), label.rsplit('/').next().unwrap_or_default());
    let unique =
        resource_after(label, '/').or_else(|| resource_after(&id, '/')).or_else(|| resource_after(&id, '.'));
    if let Some(resource) = unique {
        return Some((NameMatch::Unique, resource));
    }
    if let Some(resource) =
        resource_after(&label.replace('/', "."), '.').or_else(|| resource_after(label, '.'))
    {
        let has_periods = label.contains('.') || resource.as_str().contains('.');
        return Some((if has_periods { NameMatch::Full } else { NameMatch::Unique }, resource));
    }
    resource_after(short, '/')
        .or_else(|| resource_after(short, '.'))
        .map(|resource| (NameMatch::Short, resource))
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_name_outranks_every_name_that_another_customer_can_choose() {
        let rank = |text, label| match_name(text, GroupId::from_random(1), label).map(|(rank, _)| rank);
        for text in ["acme/plant/erp", "acme.plant.erp", "acme/plant.erp", "grp-0000000001.erp"] {
            assert_eq!(rank(text, "acme/plant"), Some(NameMatch::Unique), "{text}");
        }
        for label in ["other/acme", "other/acme.plant"] {
            assert_eq!(rank("acme.plant.erp", label), Some(NameMatch::Short), "{label}");
        }
        for label in ["acme", "acme.plant"] {
            assert_eq!(rank("acme.plant.erp", label), Some(NameMatch::Full), "{label}");
        }
        assert_eq!(rank("plant.erp", "acme/plant"), Some(NameMatch::Short));
        assert_eq!(rank("grp-0000000002.erp", "other/grp-0000000002"), Some(NameMatch::Short));
        assert_eq!(rank("plants.erp", "acme/plant"), None);
    }
}
