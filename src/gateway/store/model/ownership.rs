//! Which setup file owns what.

use warren_core::id::{CustomerId, GroupId, Name};

const RESOURCE_PREFIX: &str = "resources/";

/// The identity of a setup file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetupOwner {
    /// Set if a customer's own user applies the file. Each customer has its own names.
    pub customer: Option<CustomerId>,
    pub name: String,
}

/// Something that a setup file can own: an object, one of a group's resources, or a setting of
/// either.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnedKey {
    /// The ID of a customer, group, caller, user or webhook. IDs are never reused, so a later
    /// object of the same name has no owner.
    pub object: String,
    /// Empty for the object itself. Otherwise `SETTING`, `resources/NAME` or
    /// `resources/NAME/SETTING`.
    pub part: String,
}

impl OwnedKey {
    pub fn object(id: impl ToString) -> Self {
        Self {
            object: id.to_string(),
            part: String::new(),
        }
    }

    pub fn resource(group: GroupId, name: &Name) -> Self {
        Self {
            object: group.to_string(),
            part: format!("{RESOURCE_PREFIX}{name}"),
        }
    }

    /// Returns the key of one of this object's or resource's settings, such as `labels`.
    #[must_use]
    pub fn setting(&self, name: &str) -> Self {
        let separator = if self.part.is_empty() { "" } else { "/" };
        Self {
            object: self.object.clone(),
            part: format!("{}{separator}{name}", self.part),
        }
    }

    /// Returns the name of the resource that this key belongs to, if any.
    pub fn resource_name(&self) -> Option<&str> {
        self.part.strip_prefix(RESOURCE_PREFIX)?.split('/').next()
    }

    /// Returns the name of the setting, or `None` if this is the key of an object or a resource.
    pub fn setting_name(&self) -> Option<&str> {
        match self.part.strip_prefix(RESOURCE_PREFIX) {
            Some(rest) => rest.split_once('/').map(|(_resource, setting)| setting),
            None if self.part.is_empty() => None,
            None => Some(&self.part),
        }
    }
}
