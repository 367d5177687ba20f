//! The labels of customers, groups and resources that metrics carry, so that alerts can be routed
//! by them.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::RwLock;
use warren_core::{
    id::{CustomerId, GroupId, Name},
    metadata::Metadata,
};
use warren_store::{CustomerRecord, GroupRecord, Keys};

/// The label by which a resource opts out of alerts.
const OPT_OUT_LABEL: (&str, &str) = ("alerts", "none");

/// Values by key.
pub type ChosenLabels = BTreeMap<String, String>;

/// Returned by [`Registry::alert_labels`](super::Registry::alert_labels). An object that has none of
/// the chosen labels has no entry.
#[derive(Debug, Default)]
pub struct AlertLabels {
    keys: Vec<String>,
    customers: RwLock<BTreeMap<CustomerId, ChosenLabels>>,
    groups: RwLock<BTreeMap<GroupId, ChosenLabels>>,
    resources: RwLock<BTreeMap<GroupId, BTreeMap<Name, ChosenLabels>>>,
}

impl AlertLabels {
    pub(super) fn new(keys: Vec<String>) -> Self {
        Self {
            keys,
            ..Self::default()
        }
    }

    /// Returns the labels of a group and its customer. The customer's win, because its own users can
    /// change those of its groups, and must not be able to choose who is paged.
    pub fn of_group(&self, group: GroupId, customer: Option<CustomerId>) -> ChosenLabels {
        let mut labels = self.groups.read().get(&group).cloned().unwrap_or_default();
        if let Some(of_customer) = customer.and_then(|id| self.customers.read().get(&id).cloned()) {
            labels.extend(of_customer);
        }
        labels
    }

    /// Returns a resource's own labels.
    pub fn of_resource(&self, group: GroupId, resource: &Name) -> ChosenLabels {
        let resources = self.resources.read();
        let labels = resources.get(&group).and_then(|all| all.get(resource));
        labels.cloned().unwrap_or_default()
    }

    /// Returns the resources of a group that have opted out of alerts.
    pub(super) fn opted_out(&self, group: GroupId) -> BTreeSet<Name> {
        let resources = self.resources.read();
        let Some(of_group) = resources.get(&group) else {
            return BTreeSet::new();
        };
        of_group
            .iter()
            .filter(|(_, labels)| labels.contains_key(OPT_OUT_LABEL.0))
            .map(|(name, _)| name.clone())
            .collect()
    }

    pub(crate) fn replace_customers(&self, ids: &Keys<CustomerId>, stored: &[CustomerRecord]) {
        let mut customers = self.customers.write();
        ids.remove_from(&mut customers);
        for customer in stored {
            let labels = self.select(&customer.metadata);
            if !labels.is_empty() {
                customers.insert(customer.id, labels);
            }
        }
    }

    pub(crate) fn replace_groups(&self, ids: &Keys<GroupId>, stored: &[GroupRecord]) {
        let mut groups = self.groups.write();
        ids.remove_from(&mut groups);
        for group in stored {
            let labels = self.select(&group.metadata);
            if !labels.is_empty() {
                groups.insert(group.id, labels);
            }
        }
    }

    pub(crate) fn replace_resources(
        &self,
        groups: &Keys<GroupId>,
        stored: &BTreeMap<GroupId, BTreeMap<Name, Metadata>>,
    ) {
        let (opt_out_key, opt_out_value) = OPT_OUT_LABEL;
        let mut resources = self.resources.write();
        groups.remove_from(&mut resources);

        for (group, of_group) in stored {
            for (name, metadata) in of_group {
                let mut labels = self.select(metadata);
                if metadata.labels.get(opt_out_key).map(String::as_str) == Some(opt_out_value) {
                    labels.insert(opt_out_key.to_owned(), opt_out_value.to_owned());
                }
                if !labels.is_empty() {
                    let of_group = resources.entry(*group).or_default();
                    of_group.insert(name.clone(), labels);
                }
            }
        }
    }

    fn select(&self, metadata: &Metadata) -> ChosenLabels {
        self.keys
            .iter()
            .filter_map(|key| Some((key.clone(), metadata.labels.get(key)?.clone())))
            .collect()
    }
}
