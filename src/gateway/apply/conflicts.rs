//! Errors that depend on the current state, and so hold back only their own customer.
//!
//! A customer's own users change that state. If such an error rejected the whole file, one of them
//! could keep the operator from changing anything for any other customer.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use warren_core::id::Name;

/// The conflicts beyond this number are dropped for each customer, which is skipped anyway.
const MAX_PER_CUSTOMER: usize = 1_000;

/// What is applied or skipped together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Section {
    /// The objects that have no customer.
    Global,
    Customer(Name),
}

/// An error at a path of the document.
#[derive(Debug, Clone)]
pub struct Conflict {
    pub path: String,
    pub message: String,
}

/// Collects the conflicts of a document.
#[derive(Debug)]
pub struct Conflicts {
    /// The section of a name without a customer.
    default: Section,
    /// The sections of the declarations whose names lack their customer, by path.
    placed: RefCell<BTreeMap<String, Section>>,
    found: RefCell<BTreeMap<Section, Vec<Conflict>>>,
    /// The paths of all conflicts, including those that `found` has dropped.
    paths: RefCell<BTreeSet<String>>,
}

impl Section {
    pub fn of(customer: Option<&Name>) -> Self {
        customer.cloned().map_or(Self::Global, Self::Customer)
    }
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Global => f.write_str("the objects without a customer"),
            Self::Customer(name) => write!(f, "customer `{name}`"),
        }
    }
}

impl Conflicts {
    pub fn new(default: Section) -> Self {
        Self {
            default,
            placed: RefCell::default(),
            found: RefCell::default(),
            paths: RefCell::default(),
        }
    }

    /// Records a conflict of the object that is declared at `path`, or of one of its settings.
    pub fn report(&self, path: impl Into<String>, message: impl fmt::Display) {
        let path = path.into();
        self.report_in(self.section_at(&path), path, message);
    }

    /// Records a conflict that holds back `section`, whichever object is declared at `path`.
    pub(crate) fn report_in(&self, section: Section, path: String, message: impl fmt::Display) {
        self.paths.borrow_mut().insert(path.clone());

        let mut found = self.found.borrow_mut();
        let own = found.entry(section).or_default();
        if own.len() < MAX_PER_CUSTOMER {
            let message = message.to_string();
            own.push(Conflict { path, message });
        }
    }

    /// Says that the object at `path` and its keys belong to `section`.
    pub(crate) fn place(&self, path: &str, section: Section) {
        self.placed.borrow_mut().insert(path.to_owned(), section);
    }

    pub fn section_at(&self, path: &str) -> Section {
        let placed = self.placed.borrow();
        if let Some(section) = placed.get(path) {
            return section.clone();
        }
        if let Some((parent, _)) = path.rsplit_once('.')
            && let Some(section) = placed.get(parent)
        {
            return section.clone();
        }

        customer_at(path).map_or_else(|| self.default.clone(), Section::Customer)
    }

    pub fn count_in(&self, section: &Section) -> usize {
        self.found.borrow().get(section).map_or(0, Vec::len)
    }

    /// Returns whether further conflicts of the object at `path` would be dropped.
    pub fn is_full_at(&self, path: &str) -> bool {
        self.count_in(&self.section_at(path)) >= MAX_PER_CUSTOMER
    }

    /// Returns whether the object at `path` has a conflict over its owner or its token. Not
    /// even removing its access is safe then.
    pub(crate) fn disputes(&self, path: &str) -> bool {
        let paths = self.paths.borrow();
        paths.contains(path) || paths.contains(&format!("{path}.token"))
    }

    pub fn into_found(self) -> BTreeMap<Section, Vec<Conflict>> {
        self.found.into_inner()
    }
}

/// Returns the customer that a path names, such as `customers.acme.labels` or
/// `groups.acme/site-1.resources.db`. A name may contain dots, but no slash.
fn customer_at(path: &str) -> Option<Name> {
    let name = match path.split_once('.')? {
        // Only the settings of a customer can conflict, and they are not nested.
        ("customers", rest) => rest.rsplit_once('.')?.0,
        (_, rest) => rest.split_once('/')?.0,
    };
    name.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_names_its_customer_even_with_dots() {
        for (path, customer) in [
            ("customers.acme.com.external_id", Some("acme.com")),
            (
                "groups.acme.com/site.1.resources.db.listen",
                Some("acme.com"),
            ),
            ("callers.acme/etl.allow[0]", Some("acme")),
            ("groups.site.resources.db", None),
            ("owner", None),
        ] {
            assert_eq!(
                customer_at(path).as_ref().map(Name::as_str),
                customer,
                "{path}"
            );
        }
    }
}
