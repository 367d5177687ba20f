//! Resource host names, which the gateway serves on its main port.
//!
//! Every resource has exactly one host name. It is a single label under the domain, so that one
//! wildcard certificate covers all of them.
//!
//! | Form | Label | Used when |
//! |---|---|---|
//! | Readable | `shop--site-1`, or `shop--site-1--acme` with a customer | Each name consists of letters, digits and single inner hyphens, and the label fits 63 bytes |
//! | Generated | `web-v2-1c9e04d7---0k3v9m2xqd` | Otherwise. It ends with a checksum of the resource name and the group's ID |
//! | TCP | `tcp--cache-5d41402a---0k3v9m2xqd` | The resource has the type `tcp` |
//!
//! The gateway passes everything that arrives at a TCP resource's host name to the site. That name
//! therefore differs from the one to which clients would send tokens if the resource had another
//! type.
//!
//! A readable label splits in only one way, a generated label contains its group's ID, and only
//! generated labels contain three hyphens in a row. No choice of names can therefore produce the
//! host name of a resource in another group.

use std::{fmt, str::FromStr};

use thiserror::Error;

use crate::{
    config::ResourceType,
    id::{GroupId, Name},
};

/// Separates the names in a host name label of the form `RESOURCE--GROUP--CUSTOMER`.
const NAME_SEPARATOR: &str = "--";
/// Precedes the group's ID in a host name label that identifies the group by ID instead of by name.
const ID_SEPARATOR: &str = "---";
/// Maximum number of bytes of a resource name that are included in a generated host name.
const MAX_SLUG_LEN: usize = 40;
const MAX_TCP_SLUG_LEN: usize = 35;
/// The longest label of a host name, in bytes.
const MAX_LABEL_LEN: usize = 63;
const MAX_DOMAIN_LEN: usize = 180;

/// A domain in lower case, such as `apps.example.com`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Domain(String);

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid domain `{0}`: expected a name such as apps.example.com, without a leading `*.`")]
pub struct DomainError(String);

/// The resource or group that a host name refers to. To confirm a match, compare the host name with
/// the result of [`Domain::resource_host`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostLabel {
    /// A label that names the resource and its group. `group` is `GROUP` or `CUSTOMER/GROUP`.
    Readable { group: String, resource: Name },
    /// A generated label, from which only the group's ID can be recovered.
    Generated(GroupId),
}

impl Domain {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the host name of a resource, in lowercase. `group` is `GROUP` or `CUSTOMER/GROUP`,
    /// and `id` is that group's ID.
    pub fn resource_host(
        &self,
        id: GroupId,
        group: &str,
        resource: &Name,
        resource_type: ResourceType,
    ) -> String {
        let label = match resource_type {
            ResourceType::Tcp => {
                format!(
                    "tcp{NAME_SEPARATOR}{}",
                    generated_label(id, resource, MAX_TCP_SLUG_LEN)
                )
            }
            _ => readable_label(group, resource)
                .unwrap_or_else(|| generated_label(id, resource, MAX_SLUG_LEN)),
        };
        format!("{label}.{}", self.0)
    }

    /// Parses a lowercase host name. Returns `None` if it does not have the form of a resource's
    /// host name.
    pub fn parse_host(&self, host: &str) -> Option<HostLabel> {
        let label = self.strip_domain(host)?;
        if let Some((_, id)) = label.rsplit_once(ID_SEPARATOR) {
            return format!("{}-{id}", GroupId::PREFIX)
                .parse()
                .ok()
                .map(HostLabel::Generated);
        }
        let (resource, owners) = label.split_once(NAME_SEPARATOR)?;
        let group = owners.rsplit(NAME_SEPARATOR).collect::<Vec<_>>().join("/");
        Some(HostLabel::Readable {
            group,
            resource: resource.parse().ok()?,
        })
    }

    /// Returns whether `host` is in the part of the domain that is reserved for resources, even if
    /// no resource uses it. A single label without `--`, such as the gateway's own name, is not
    /// reserved.
    pub fn is_reserved(&self, host: &str) -> bool {
        self.strip_domain(host.trim_end_matches('.'))
            .is_some_and(|label| label.contains('.') || label.contains(NAME_SEPARATOR))
    }

    /// Returns the part of `host` before the domain, or `None` if `host` is not a subdomain of it.
    pub fn strip_domain<'a>(&self, host: &'a str) -> Option<&'a str> {
        let at = host.len().checked_sub(self.0.len() + 1)?;
        let (prefix, domain) = host.split_at_checked(at)?;
        let is_below = domain
            .strip_prefix('.')
            .is_some_and(|domain| domain.eq_ignore_ascii_case(&self.0));
        (is_below && !prefix.is_empty()).then_some(prefix)
    }
}

fn readable_label(group: &str, resource: &Name) -> Option<String> {
    let names: Vec<_> = std::iter::once(resource.as_str())
        .chain(group.rsplit('/'))
        .collect();
    let label = names.join(NAME_SEPARATOR);

    let are_names_plain = names
        .iter()
        .all(|name| !name.contains(['.', '_']) && !name.split('-').any(str::is_empty));
    if !are_names_plain || label.len() > MAX_LABEL_LEN {
        return None;
    }

    // Browsers decode a label that starts with `xn--` as Punycode (RFC 5890, section 2.3.2.1).
    if label.starts_with("xn--") {
        return None;
    }

    Some(label)
}

fn generated_label(group: GroupId, resource: &Name, max_slug_len: usize) -> String {
    let words: Vec<_> = resource
        .as_str()
        .split(['.', '_', '-'])
        .filter(|word| !word.is_empty())
        .collect();
    let mut slug = words.join("-");
    slug.truncate(max_slug_len);

    // FNV-1a. It need not resist attacks, because a collision affects only the group whose operator
    // chose both names.
    let checksum = resource
        .as_str()
        .bytes()
        .fold(0x811c_9dc5_u32, |sum, byte| {
            (sum ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        });

    let id = group.to_string();
    format!(
        "{}-{checksum:08x}{ID_SEPARATOR}{}",
        slug.trim_end_matches('-'),
        &id[GroupId::PREFIX.len() + 1..]
    )
}

impl FromStr for Domain {
    type Err = DomainError;

    fn from_str(text: &str) -> Result<Self, DomainError> {
        let is_address = text
            .split('.')
            .next_back()
            .is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
        if text.len() <= MAX_DOMAIN_LEN && text.split('.').all(is_dns_label) && !is_address {
            Ok(Self(text.to_ascii_lowercase()))
        } else {
            Err(DomainError(text.to_owned()))
        }
    }
}

fn is_dns_label(label: &str) -> bool {
    (1..=MAX_LABEL_LEN).contains(&label.len())
        && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && !label.starts_with('-')
        && !label.ends_with('-')
}

crate::text_value!(Domain);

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

    fn host(id: u64, group: &str, resource: &str) -> String {
        domain().resource_host(
            GroupId::from_random(id),
            group,
            &resource.parse().unwrap(),
            ResourceType::Http,
        )
    }

    #[test]
    fn plain_names_give_readable_host_names() {
        assert_eq!(host(1, "site-1", "shop"), "shop--site-1.apps.example.com");
        assert_eq!(
            host(1, "acme/site-1", "shop"),
            "shop--site-1--acme.apps.example.com"
        );
        assert!(!host(1, &"g".repeat(40), &"r".repeat(21)).contains(ID_SEPARATOR));
        assert_eq!(domain().parse_host("shop.site-1.apps.example.com"), None);
    }

    #[test]
    fn other_names_give_generated_host_names() {
        let long = "r".repeat(63);
        for (group, resource) in [
            ("site-1", "web.v2"),
            ("site_1", "web"),
            ("acme", "new--plant"),
            ("plant--acme", "erp"),
            ("site-1", "web-"),
            ("site-1", "xn"),
            ("site-1", &*long),
        ] {
            let host = host(7, group, resource);
            assert!(
                host.ends_with("---0000000007.apps.example.com") && !host.starts_with("xn--"),
                "{host}"
            );
        }
        assert_ne!(host(7, "g", "web.v2"), host(7, "g", "web_v2"));
        assert_ne!(host(7, "g", &long), host(7, "g", &long[1..]));
    }

    #[test]
    fn resource_host_names_are_reserved_in_every_spelling() {
        for host in [
            "a--b.apps.example.com",
            "A--B.Apps.example.com.",
            "a.b.apps.example.com",
        ] {
            assert!(domain().is_reserved(host), "{host}");
        }
        assert!(
            !domain().is_reserved("gateway.apps.example.com")
                && !domain().is_reserved("a--b.example.com")
        );
    }

    #[test]
    fn only_subdomains_match_the_domain() {
        assert_eq!(
            domain().strip_domain("Shop--site-1.APPS.example.com"),
            Some("Shop--site-1")
        );
        for host in [
            "apps.example.com",
            ".apps.example.com",
            "evilapps.example.com",
            "example.com",
            "",
            "ä.de",
        ] {
            assert_eq!(domain().strip_domain(host), None, "{host}");
        }
        for invalid in [
            "",
            "*.example.com",
            "10.0.0.1",
            "a..b",
            "-a.b",
            "https://a.b",
            "a.b.",
        ] {
            assert!(invalid.parse::<Domain>().is_err(), "{invalid}");
        }
    }

    proptest! {
        /// Parsing recovers the owner from the host name alone, so two groups never share one.
        #[test]
        fn every_host_name_is_valid_and_identifies_its_group(
            names in proptest::collection::vec("[ab]([ab-]{0,5}|[ab._-]{0,62})", 2..=3),
            id in 1..1_u64 << 50,
        ) {
            let group = names[1..].join("/");
            let host = host(id, &group, &names[0]);
            prop_assert!(host.parse::<Domain>().is_ok() && domain().is_reserved(&host), "{}", host);
            let readable = HostLabel::Readable { group, resource: names[0].parse().unwrap() };
            let generated = HostLabel::Generated(GroupId::from_random(id));
            prop_assert!([Some(readable), Some(generated)].contains(&domain().parse_host(&host)), "{}", host);
        }
    }

    #[test]
    fn tcp_resource_never_has_the_host_name_of_another_type() {
        let domain: Domain = "apps.example.com".parse().unwrap();
        let id = GroupId::from_random(1);
        for name in ["db", "db.v2", "tcp--db", &"d".repeat(63)] {
            let host = |resource_type| {
                domain.resource_host(id, "site", &name.parse().unwrap(), resource_type)
            };
            let tcp = host(ResourceType::Tcp);
            assert_ne!(tcp, host(ResourceType::Http));
            assert_eq!(domain.parse_host(&tcp), Some(HostLabel::Generated(id)));
            assert!(
                domain.strip_domain(&tcp).unwrap().len() <= MAX_LABEL_LEN,
                "{tcp}"
            );
        }
    }
}
