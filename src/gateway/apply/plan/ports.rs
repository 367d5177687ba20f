//! Plans the ports that resources are to get.

use std::{collections::BTreeMap, net::SocketAddr};

use warren_core::id::Name;
use warren_store::{GroupRecord, PortOwner, Scope};

use super::{Draft, GroupSetup, Planner, PortClaim};
use crate::{document::DeclaredGroup, patch::read_tree};

impl Planner<'_> {
    /// `declared` is in the order of `draft.groups`.
    pub(super) fn claim_ports(&self, draft: &mut Draft<'_>, declared: &[&DeclaredGroup]) {
        let before = owners_by_port(&self.current.groups);
        let after = owners_by_port(&draft.groups);

        for (declared, group) in declared.iter().zip(&draft.groups) {
            let resources = read_tree(declared.config.clone()).config.resources;
            for name in declared.listen.keys() {
                let Some(&address) = group.listen.get(name) else {
                    continue;
                };
                let claimant = (group.record.id, name);
                let holders = before.get(&address).map(Vec::as_slice).unwrap_or_default();
                if holders
                    .iter()
                    .any(|(owner, resource)| (owner.id, *resource) == claimant)
                {
                    continue;
                }

                let path = format!("{}.resources.{name}.listen", declared.path);
                let rival = after
                    .get(&address)
                    .into_iter()
                    .flatten()
                    .find(|(owner, resource)| (owner.id, *resource) != claimant);
                if let Some((owner, resource)) = rival {
                    self.conflicts.report(
                        path,
                        format!(
                            "{address} is also used by resource `{}/{resource}`",
                            owner.label()
                        ),
                    );
                    continue;
                }

                // The port of another resource is quarantined for everyone but global users.
                let previous = if self.user.scope == Scope::All {
                    holders.first()
                } else {
                    None
                };
                let previous_owner =
                    previous.map(|(owner, resource)| (owner.id, Name::clone(resource)));

                let Some(resource) = resources.get(name) else {
                    continue;
                };
                let owner = PortOwner {
                    tenant: group.record.tenant(),
                    group: group.record.id,
                    resource: name.clone(),
                    resource_type: resource.resource_type(),
                };
                draft.plan.ports.push(PortClaim {
                    path,
                    owner,
                    address,
                    previous_owner,
                });
            }
        }

        // A request for any free port must not get one that another resource names.
        draft
            .plan
            .ports
            .sort_by_key(|claim| claim.address.port() == 0);
    }
}

fn owners_by_port(groups: &[GroupSetup]) -> BTreeMap<SocketAddr, Vec<(&GroupRecord, &Name)>> {
    let mut owners = BTreeMap::<_, Vec<_>>::new();
    for group in groups {
        for (name, address) in group
            .listen
            .iter()
            .filter(|(_, address)| address.port() != 0)
        {
            owners
                .entry(*address)
                .or_default()
                .push((&group.record, name));
        }
    }
    owners
}
