//! The domain below which each resource has a host name, on the gateway's own port.
//!
//! Resource `shop` of group `site-1` is `shop--site-1.apps.example.com`, and `shop--site-1--acme.…` when the group belongs to customer
//! `acme`. A wildcard certificate covers one label, so all of it stands in one. `shop.site-1.apps.example.com` means the same, for those
//! whose certificate has it.

use std::{fmt, str::FromStr};

use thiserror::Error;

use crate::id::Name;

/// Between the words of a label.
const JOINT: &str = "--";
/// The longest label of a host name, in bytes.
const LABEL_MAX: usize = 63;
const DOMAIN_MAX: usize = 180;

/// A domain in lower case, such as `apps.example.com`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Domain(String);

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid domain `{0}`: expected a name such as apps.example.com, without a leading `*.`")]
pub struct DomainError(String);

/// How well a host name fits a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fit {
    /// Without the group's customer: several groups may fit.
    Short,
    Whole,
}

impl Domain {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The host name of a resource. `group` is GROUP, or CUSTOMER/GROUP. `None` when the names are too long, or have characters that
    /// a label may not have.
    pub fn host(&self, group: &str, resource: &Name) -> Option<String> {
        let words: Vec<_> = std::iter::once(resource.as_str()).chain(group.rsplit('/')).collect();
        let label = words.join(JOINT);
        let fits = label.len() <= LABEL_MAX && !label.contains(['.', '_']) && !label.ends_with('-');
        fits.then(|| format!("{label}.{}", self.0))
    }

    /// What stands in front of the domain in a host name.
    pub fn before<'a>(&self, host: &'a str) -> Option<&'a str> {
        let at = host.len().checked_sub(self.0.len() + 1)?;
        let (before, domain) = host.split_at_checked(at)?;
        let is_below = domain.strip_prefix('.').is_some_and(|domain| domain.eq_ignore_ascii_case(&self.0));
        (is_below && !before.is_empty()).then_some(before)
    }
}

/// The resource that `before` names, if its group is `group` (GROUP, or CUSTOMER/GROUP). `before` is in lower case, as
/// [`Domain::before`] gives it.
pub fn resource_in(before: &str, group: &str) -> Option<(Name, Fit)> {
    // Each connection asks this for all groups.
    if !group.split('/').any(|word| before.ends_with(word)) {
        return None;
    }
    let short = group.rsplit('/').next().unwrap_or_default();
    let named = |words: &[&str], fit| {
        let found = [JOINT, "."].into_iter().find_map(|joint| {
            let rest = before.strip_suffix(&words.join(joint))?.strip_suffix(joint)?;
            rest.parse().ok()
        });
        found.map(|name| (name, fit))
    };
    let whole: Vec<_> = group.rsplit('/').collect();
    named(&whole, Fit::Whole).or_else(|| named(&[short], Fit::Short))
}

impl FromStr for Domain {
    type Err = DomainError;

    fn from_str(text: &str) -> Result<Self, DomainError> {
        let is_label = |label: &str| {
            let inner = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            (1..=LABEL_MAX).contains(&label.len())
                && inner
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        let is_address =
            text.split('.').next_back().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
        if text.len() <= DOMAIN_MAX && text.split('.').all(is_label) && !is_address {
            Ok(Self(text.to_ascii_lowercase()))
        } else {
            Err(DomainError(text.to_owned()))
        }
    }
}

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn domain() -> Domain {
        "Apps.Example.com".parse().unwrap()
    }

    #[test]
    fn a_resource_is_found_by_the_name_that_it_was_given() {
        let shop: Name = "shop".parse().unwrap();
        for (group, host) in [
            ("site-1", "shop--site-1.apps.example.com"),
            ("acme/site-1", "shop--site-1--acme.apps.example.com"),
        ] {
            assert_eq!(domain().host(group, &shop).as_deref(), Some(host));
            let before = domain().before(host).unwrap();
            assert_eq!(resource_in(before, group), Some((shop.clone(), Fit::Whole)));
        }
        let found = |before, group| resource_in(before, group).map(|(name, fit)| (name.to_string(), fit));
        assert_eq!(found("shop.site-1", "site-1"), Some(("shop".into(), Fit::Whole)));
        assert_eq!(found("shop.site-1.acme", "acme/site-1"), Some(("shop".into(), Fit::Whole)));
        assert_eq!(found("shop--site-1", "acme/site-1"), Some(("shop".into(), Fit::Short)));
        assert_eq!(found("a--b--site-1", "site-1"), Some(("a--b".into(), Fit::Whole)));
        for (before, group) in
            [("shop", "site-1"), ("site-1", "site-1"), ("--site-1", "site-1"), ("shop-site-1", "site-1")]
        {
            assert_eq!(found(before, group), None, "{before}");
        }
    }

    #[test]
    fn names_that_no_label_can_hold_give_no_host() {
        let host = |group: &str, resource: &str| domain().host(group, &resource.parse().unwrap());
        assert_eq!(host("site-1", "web.v2"), None);
        assert_eq!(host("site_1", "web"), None);
        assert_eq!(host(&"g".repeat(40), &"r".repeat(22)), None);
        assert!(host(&"g".repeat(40), &"r".repeat(21)).is_some());
    }

    #[test]
    fn only_hosts_below_the_domain_count() {
        assert_eq!(domain().before("Shop--site-1.APPS.example.com"), Some("Shop--site-1"));
        for host in
            ["apps.example.com", ".apps.example.com", "evilapps.example.com", "example.com", "", "ä.de"]
        {
            assert_eq!(domain().before(host), None, "{host}");
        }
        for wrong in ["", "*.example.com", "10.0.0.1", "a..b", "-a.b", "https://a.b", "a.b."] {
            assert!(wrong.parse::<Domain>().is_err(), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn each_host_leads_back_to_its_resource(group in "[a-z][a-z0-9-]{0,15}", customer in "[a-z][a-z0-9-]{0,9}", name in "[a-z][a-z0-9-]{0,15}") {
            let (name, group): (Name, _) = (name.parse().unwrap(), format!("{customer}/{group}"));
            if let Some(host) = domain().host(&group, &name) {
                let found = resource_in(domain().before(&host).unwrap(), &group);
                prop_assert_eq!(found, Some((name, Fit::Whole)));
            }
        }
    }
}
