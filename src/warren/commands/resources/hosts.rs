//! `warren resources hosts`: generates hosts file entries.

use std::{collections::BTreeMap, net::SocketAddr};

use warren_api::v1;

/// Returns an entry for each private host name that the gateway serves on the target's own port, and a
/// comment for each one that it skips.
pub(super) fn lines(resources: &[v1::ResourceView]) -> String {
    let (mut hosts, mut others) = (BTreeMap::new(), Vec::new());
    for resource in resources {
        let Some((host, port)) = resource.target.rsplit_once(':') else { continue };
        // An IP address needs no entry.
        if host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok() {
            continue;
        }
        let Ok(at) = resource.listen.parse::<SocketAddr>() else { continue };
        if at.port().to_string() != port {
            others.push(format!("# skipped {host}:{port}: the gateway listens on a different port ({at})"));
        } else if at.ip().is_unspecified() {
            others.push(format!(
                "# skipped {host}:{port}: the gateway listens on all addresses; map {host} to one of those addresses"
            ));
        } else if *hosts.entry(host).or_insert(at.ip()) != at.ip() {
            others.push(format!(
                "# skipped {host}:{port}: the gateway listens on {at}, but {host} is already mapped to another address"
            ));
        }
    }
    let hosts = hosts.into_iter().map(|(host, at)| format!("{at} {host}"));
    hosts.chain(others).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_on_their_own_port_get_a_line() {
        let resource = |target: &str, listen: &str| v1::ResourceView {
            target: target.into(),
            listen: listen.into(),
            ..Default::default()
        };
        let all = [
            resource("shop.corp:8080", "10.0.3.7:8080"),
            resource("shop.corp:9090", "10.0.3.7:9090"),
            resource("db.corp:5432", "10.0.3.7:15432"),
            resource("10.2.0.1:22", "10.0.3.7:22"),
        ];
        assert_eq!(
            lines(&all),
            "10.0.3.7 shop.corp\n# skipped db.corp:5432: the gateway listens on a different port (10.0.3.7:15432)"
        );
    }
}
