//! `warren resources hosts`: generates hosts file entries.

use std::{collections::BTreeMap, net::SocketAddr};

use warren_api::v1;

/// Renders hosts file entries that map each target's hostname to the gateway's listen address.
/// Targets that cannot be mapped, for example because the ports differ, are listed in comments.
pub(super) fn render(resources: &[v1::Resource]) -> String {
    let mut hosts = BTreeMap::new();
    let mut skipped = Vec::new();
    for resource in resources {
        let Some((host, port)) = resource.target().rsplit_once(':') else {
            continue;
        };
        // An IP address needs no entry.
        if host
            .trim_matches(['[', ']'])
            .parse::<std::net::IpAddr>()
            .is_ok()
        {
            continue;
        }
        let Ok(address) = resource.listen().parse::<SocketAddr>() else {
            continue;
        };

        if address.port().to_string() != port {
            skipped.push(format!(
                "# skipped {host}:{port}: the gateway listens on a different port ({address})"
            ));
        } else if address.ip().is_unspecified() {
            skipped.push(format!(
                "# skipped {host}:{port}: the gateway listens on all addresses; map {host} to one of those addresses"
            ));
        } else if *hosts.entry(host).or_insert(address.ip()) != address.ip() {
            skipped.push(format!(
                "# skipped {host}:{port}: the gateway listens on {address}, but {host} is already mapped to another address"
            ));
        }
    }

    let hosts = hosts
        .into_iter()
        .map(|(host, address)| format!("{address} {host}"));
    hosts.chain(skipped).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_resources_on_target_port_get_an_entry() {
        let resource = |target: &str, listen: &str| v1::Resource {
            target: Some(target.into()),
            listen: Some(listen.into()),
            ..Default::default()
        };
        let all = [
            resource("shop.corp:8080", "10.0.3.7:8080"),
            resource("shop.corp:9090", "10.0.3.7:9090"),
            resource("db.corp:5432", "10.0.3.7:15432"),
            resource("10.2.0.1:22", "10.0.3.7:22"),
        ];
        assert_eq!(
            render(&all),
            "10.0.3.7 shop.corp\n# skipped db.corp:5432: the gateway listens on a different port (10.0.3.7:15432)"
        );
    }
}
