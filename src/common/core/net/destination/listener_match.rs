//! Decides whether a connection would arrive at a given listening socket.

use std::net::{IpAddr, SocketAddr};

use super::embedded_ipv4::unwrap_ipv4;

/// Whether a connection to `destination` can arrive at a socket that is bound to `listener`.
///
/// A wildcard listener counts for every local address of both IP versions. `is_local` says whether
/// an address belongs to this host. It is called only if the ports match and the address is not a
/// loopback address.
pub fn reaches_listener(
    destination: SocketAddr,
    listener: SocketAddr,
    is_local: impl Fn(IpAddr) -> bool,
) -> bool {
    if destination.port() != listener.port() {
        return false;
    }
    let ip = unwrap_ipv4(destination.ip());
    let bound = unwrap_ipv4(listener.ip());
    // A connection to the unspecified address goes to this host.
    ip == bound
        || ip.is_unspecified()
        || bound.is_unspecified() && (ip.is_loopback() || is_local(ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reaches(destination: &str, listener: &str) -> bool {
        let is_local = |ip: IpAddr| ["10.0.0.7", "fd00::7"].contains(&ip.to_string().as_str());
        reaches_listener(
            destination.parse().unwrap(),
            listener.parse().unwrap(),
            is_local,
        )
    }

    #[test]
    fn wildcard_listener_is_reached_at_every_local_address() {
        let ipv4 = ["127.0.0.1", "127.9.8.7", "0.0.0.0", "10.0.0.7"];
        let ipv6 = [
            "[::]",
            "[::1]",
            "[fd00::7]",
            "[::ffff:127.0.0.2]",
            "[64:ff9b::10.0.0.7]",
        ];
        for listener in ["0.0.0.0:7400", "[::]:7400"] {
            for host in ipv4.iter().chain(&ipv6) {
                assert!(
                    reaches(&format!("{host}:7400"), listener),
                    "{host} {listener}"
                );
                assert!(
                    !reaches(&format!("{host}:7401"), listener),
                    "{host} {listener}"
                );
            }
            assert!(!reaches("10.0.0.8:7400", listener));
        }
    }

    #[test]
    fn specific_listener_is_reached_only_at_its_address() {
        for destination in ["127.0.0.1:9100", "[::ffff:127.0.0.1]:9100", "0.0.0.0:9100"] {
            assert!(reaches(destination, "127.0.0.1:9100"), "{destination}");
            assert!(
                reaches(destination, "[::ffff:127.0.0.1]:9100"),
                "{destination}"
            );
        }
        assert!(!reaches("127.0.0.2:9100", "127.0.0.1:9100"));
        assert!(!reaches("10.0.0.7:9100", "127.0.0.1:9100"));
    }
}
