//! Hints for servers that redirect clients to other addresses, recognized by their default ports.

/// Each server's default port, name and redirection behavior.
const REDIRECTING_SERVERS: [(&str, &str, &str); 8] = [
    ("9092", "Kafka", "redirects clients to each broker's advertised address"),
    ("9093", "Kafka", "redirects clients to each broker's advertised address"),
    ("27017", "MongoDB", "redirects clients to the addresses of its replica set members"),
    ("4222", "NATS", "advertises the addresses of its cluster nodes to clients"),
    ("61616", "Artemis", "redirects clients to the broker's advertised address"),
    ("7000", "Redis Cluster", "redirects clients to each node's own address"),
    ("7001", "Redis Cluster", "redirects clients to each node's own address"),
    ("21", "FTP", "opens a separate port for each transfer"),
];

/// Returns a note if `target` (`HOST:PORT`) looks like a server that redirects its clients.
pub(super) fn hint_for_target(target: &str) -> Option<String> {
    let port = target.rsplit(':').next()?;
    let (_, server, behavior) =
        REDIRECTING_SERVERS.iter().find(|(default_port, ..)| *default_port == port)?;
    let remedy = if *server == "FTP" {
        "see docs/guides/clients.md for the required setup"
    } else {
        "use `warren connect --proxy` to reach private addresses, or see docs/guides/clients.md for alternatives"
    };
    Some(format!("note: if this is {server}, it {behavior}; {remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_redirecting_servers_get_a_hint() {
        assert!(hint_for_target("kafka.corp:9092").unwrap().contains("each broker's advertised address"));
        assert!(hint_for_target("files.corp:21").unwrap().contains("required setup"));
        assert_eq!(hint_for_target("db.corp:5432"), None);
    }
}
