//! Scopes, which limit users and callers to a customer or a group.

use serde::{Deserialize, Serialize};
use warren_core::id::{CustomerId, GroupId, Name, Tenant};

use super::{CustomerRef, GroupRecord};

/// The part of the system that a user can see. Everything outside it appears not to exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    All,
    /// One customer, including its groups and all of their users.
    Customer(CustomerRef),
    /// One group and its users.
    Group(GroupRef),
}

/// A group's ID, name and customer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRef {
    pub id: GroupId,
    pub name: Name,
    pub customer: Option<CustomerRef>,
}

/// The kind of a scope, ordered from narrowest to widest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScopeLevel {
    Group,
    Customer,
    All,
}

impl Scope {
    pub fn contains_group(&self, group: &GroupRecord) -> bool {
        self.contains(&Self::from(group))
    }

    /// Like [`Self::contains_group`], for a group of which only the IDs are known.
    pub fn covers_group(&self, group: GroupId, customer: Option<CustomerId>) -> bool {
        match self {
            Self::All => true,
            Self::Customer(own) => customer == Some(own.id),
            Self::Group(own) => own.id == group,
        }
    }

    /// Whether `other` lies entirely within this scope.
    pub fn contains(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::All, _) => true,
            (Self::Customer(own), Self::Customer(other)) => own.id == other.id,
            (Self::Customer(own), Self::Group(group)) => group
                .customer
                .as_ref()
                .is_some_and(|owner| owner.id == own.id),
            (Self::Group(own), Self::Group(other)) => own.id == other.id,
            (Self::Customer(_) | Self::Group(_), _) => false,
        }
    }

    /// Returns the tenant that this scope is part of, or `None` for the global scope.
    pub fn tenant(&self) -> Option<Tenant> {
        match self {
            Self::All => None,
            Self::Customer(customer) => Some(Tenant::Customer(customer.id)),
            Self::Group(group) => Some(Tenant::of_group(
                group.id,
                group.customer.as_ref().map(|customer| customer.id),
            )),
        }
    }

    pub const fn level(&self) -> ScopeLevel {
        match self {
            Self::All => ScopeLevel::All,
            Self::Customer(_) => ScopeLevel::Customer,
            Self::Group(_) => ScopeLevel::Group,
        }
    }

    /// Returns `CUSTOMER`, `CUSTOMER/GROUP`, or `GROUP` for a group without a customer. The global
    /// scope has no label.
    pub fn label(&self) -> Option<String> {
        match self {
            Self::All => None,
            Self::Customer(customer) => Some(customer.name.to_string()),
            Self::Group(GroupRef {
                name,
                customer: Some(customer),
                ..
            }) => Some(format!("{}/{name}", customer.name)),
            Self::Group(group) => Some(group.name.to_string()),
        }
    }

    /// Returns `CUSTOMER,GROUP,NAME` for an object in this scope. A comma sorts before every
    /// character of a name, so such keys sort by customer, group and name.
    pub(crate) fn sort_key(&self, name: &str) -> String {
        match self {
            Self::All => format!(",,{name}"),
            Self::Customer(customer) => format!("{},,{name}", customer.name),
            Self::Group(group) => match &group.customer {
                Some(customer) => format!("{},{},{name}", customer.name, group.name),
                None => format!(",{},{name}", group.name),
            },
        }
    }

    /// Returns the fields that start each [`Self::sort_key`] within a customer or group, without
    /// the comma that follows them.
    pub(crate) fn sort_prefix(&self) -> String {
        self.sort_key("").trim_end_matches(',').to_owned()
    }
}

impl GroupRecord {
    /// Returns the key by which the store sorts the group with this qualified name.
    pub fn sort_key_for_label(label: &str) -> String {
        let (customer, name) = label.split_once('/').unwrap_or(("", label));
        format!("{customer},{name},")
    }

    pub fn tenant(&self) -> Tenant {
        Tenant::of_group(self.id, self.customer.as_ref().map(|customer| customer.id))
    }
}

impl From<&GroupRecord> for Scope {
    fn from(group: &GroupRecord) -> Self {
        let GroupRecord {
            id, name, customer, ..
        } = group;
        Self::Group(GroupRef {
            id: *id,
            name: name.clone(),
            customer: customer.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use warren_core::id::CustomerId;

    use super::*;

    fn customer(number: u64, name: &str) -> CustomerRef {
        CustomerRef {
            id: CustomerId::from_random(number),
            name: name.parse().unwrap(),
        }
    }

    fn group(number: u64, customer: Option<CustomerRef>) -> Scope {
        Scope::Group(GroupRef {
            id: GroupId::from_random(number),
            name: "site".parse().unwrap(),
            customer,
        })
    }

    #[test]
    fn scope_contains_itself_and_narrower_scopes() {
        let acme = customer(1, "acme");
        let other = customer(2, "other");
        let scopes = [
            Scope::All,
            Scope::Customer(acme.clone()),
            Scope::Customer(other.clone()),
            group(1, Some(acme)),
            group(2, Some(other)),
            group(3, None),
        ];
        let inside = [&[0, 1, 2, 3, 4, 5][..], &[1, 3], &[2, 4], &[3], &[4], &[5]];
        for (own, inside) in scopes.iter().zip(inside) {
            let found: Vec<_> = (0..scopes.len())
                .filter(|other| own.contains(&scopes[*other]))
                .collect();
            assert_eq!(found, inside, "{own:?}");
        }
        let labels: Vec<_> = scopes
            .iter()
            .map(|scope| scope.label().unwrap_or_default())
            .collect();
        assert_eq!(
            labels,
            ["", "acme", "other", "acme/site", "other/site", "site"]
        );
        assert!(ScopeLevel::Group < ScopeLevel::Customer && ScopeLevel::Customer < ScopeLevel::All);
    }
}
