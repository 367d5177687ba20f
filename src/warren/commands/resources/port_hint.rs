//! Hints for servers that use UDP or redirect clients to other addresses, recognized by their
//! default ports.

/// Each server's default port, name and redirection behavior.
const REDIRECTING_SERVERS: [(&str, &str, &str); 8] = [
    (
        "9092",
        "Kafka",
        "redirects clients to each broker's advertised address",
    ),
    (
        "9093",
        "Kafka",
        "redirects clients to each broker's advertised address",
    ),
    (
        "27017",
        "MongoDB",
        "redirects clients to the addresses of its replica set members",
    ),
    (
        "4222",
        "NATS",
        "advertises the addresses of its cluster nodes to clients",
    ),
    (
        "61616",
        "Artemis",
        "redirects clients to the broker's advertised address",
    ),
    (
        "7000",
        "Redis Cluster",
        "redirects clients to each node's own address",
    ),
    (
        "7001",
        "Redis Cluster",
        "redirects clients to each node's own address",
    ),
    ("21", "FTP", "opens a separate port for each transfer"),
];

/// The default ports of services that normally use UDP.
const UDP_SERVICES: [(&str, &str); 12] = [
    ("69", "TFTP"),
    ("123", "NTP"),
    ("161", "SNMP"),
    ("162", "SNMP traps"),
    ("514", "syslog"),
    ("623", "IPMI"),
    ("1434", "SQL Server Browser"),
    ("1812", "RADIUS"),
    ("1813", "RADIUS accounting"),
    ("5683", "CoAP"),
    ("8125", "StatsD"),
    ("47808", "BACnet/IP"),
];

/// Returns a note if `target` (`HOST:PORT`) looks like a server that uses UDP or redirects its
/// clients.
pub(super) fn hint_for_target(target: &str) -> Option<String> {
    let port = target.rsplit(':').next()?;
    if let Some((_, service)) = UDP_SERVICES
        .iter()
        .find(|(default_port, _)| *default_port == port)
    {
        return Some(format!(
            "note: port {port} is normally used for {service} over UDP, which is not supported; this resource \
             works only if the server accepts TCP on that port"
        ));
    }

    let (_, server, behavior) = REDIRECTING_SERVERS
        .iter()
        .find(|(default_port, ..)| *default_port == port)?;
    let remedy = if *server == "FTP" {
        "see docs/guides/clients.md for the required setup"
    } else {
        "use `warren connect --proxy` to reach private addresses, or see docs/guides/clients.md for alternatives"
    };
    Some(format!(
        "note: if this is {server}, it {behavior}; {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_udp_and_redirecting_servers_get_a_hint() {
        assert!(
            hint_for_target("switch.corp:161")
                .unwrap()
                .contains("SNMP over UDP")
        );
        assert!(
            hint_for_target("kafka.corp:9092")
                .unwrap()
                .contains("each broker's advertised address")
        );
        assert!(
            hint_for_target("files.corp:21")
                .unwrap()
                .contains("required setup")
        );
        assert_eq!(hint_for_target("db.corp:5432"), None);
    }
}
