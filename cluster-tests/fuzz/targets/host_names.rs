//! Host names and destinations, as they arrive in SNI, `Host` headers and requests.

use warren_core::{
    config::{
        ResourceType,
        resource_hostname::{Domain, HostLabel},
    },
    id::{GroupId, Name},
    net::destination::{DestinationPattern, Target as Destination},
};

use crate::Target;

/// Input: text.
pub(super) const TARGET: Target = Target {
    name: "host_names",
    check,
    seeds,
};

fn check(input: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(input) else {
        return false;
    };
    let destination = text
        .parse::<Destination>()
        .map_err(|error| error.to_string());
    if let Ok(destination) = &destination {
        assert_eq!(destination.to_string().parse().as_ref(), Ok(destination));
        assert!(
            destination
                .host()
                .bytes()
                .all(|byte| byte.is_ascii_graphic())
        );
    }
    let pattern = text
        .parse::<DestinationPattern>()
        .map_err(|error| error.to_string());
    if let Ok(pattern) = &pattern {
        assert_eq!(pattern.to_string().parse().as_ref(), Ok(pattern));
    }
    if let Ok(name) = Name::slugify(text) {
        assert_eq!(name.as_str().parse().ok(), Some(name));
    }
    let domain: Domain = "apps.example.com".parse().expect("a valid domain");
    let label = domain.strip_domain(text);
    if let Some(label) = label {
        let _ = (domain.parse_host(text), domain.is_reserved(text));
        assert!(format!("{label}.{domain}").eq_ignore_ascii_case(text));
    }
    // For `GROUP/RESOURCE` or `CUSTOMER/GROUP/RESOURCE`, the resource's host name must lead back to
    // it and to no other.
    let names: Option<Vec<Name>> = text.split('/').map(|name| name.parse().ok()).collect();
    if let (Some([.., resource]), Some((group, _))) = (
        names.as_deref().filter(|names| names.len() <= 3),
        text.rsplit_once('/'),
    ) {
        let id = GroupId::from_random(1);
        let parsed = domain
            .parse_host(&domain.resource_host(id, group, resource, ResourceType::Http))
            .expect("a resource's host name");
        let readable = HostLabel::Readable {
            group: group.to_owned(),
            resource: resource.clone(),
        };
        assert!(
            parsed == readable || parsed == HostLabel::Generated(id),
            "{parsed:?}"
        );
        return true;
    }
    destination.is_ok() || pattern.is_ok() || label.is_some()
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "shop--site-1--acme.apps.example.com",
        "db.corp:5432",
        "[::1]:80",
        "10.0.0.0/8",
        "*.corp:443",
        "acme/site-1/shop",
        "a--b/c_d",
    ];
    seeds.map(Vec::from).into()
}
