//! Target addresses and the egress policy that decides which of them an agent may connect to.
//!
//! A connection must be allowed by both the group's replicated rules and the site's own config
//! file. The site's policy also denies the addresses of denied host names, and cloud metadata
//! endpoints.

use std::{fmt, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::net::ip_network::{canonical_network, parse_network};

mod denied_name_cache;
mod embedded_ipv4;
mod listener_match;
mod metadata_endpoints;
mod port_range;
mod public_egress;

pub use denied_name_cache::{DeniedNameCache, MAX_DENIED_NAMES, ResolvedNames};
pub use listener_match::reaches_listener;
use port_range::PortRange;
pub use public_egress::PublicEgress;

/// Maximum number of addresses that an agent uses for one host name.
pub const MAX_ADDRESSES: usize = 8;

/// The address of a resource: a host name or IP address, and a port.
///
/// A host name keeps its final dot, which tells the resolver not to apply its search list.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target {
    host: String,
    port: u16,
}

/// Why a string is not a valid target or pattern.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DestinationError {
    #[error("invalid target `{0}`: expected HOST:PORT, such as db.corp:5432 or [fd00::1]:443")]
    InvalidTarget(String),
    #[error("invalid target `{0}`: UDP is not supported; a target is a TCP server's HOST:PORT")]
    Udp(String),
    #[error(
        "invalid target `{0}`: SQL Server instance names are not supported, because looking them up needs \
         UDP; use HOST:PORT with the instance's TCP port. To find it, run `SELECT local_tcp_port FROM \
         sys.dm_exec_connections WHERE session_id = @@SPID` over TCP. To keep it from changing, open TCP/IP \
         > IPAll in SQL Server Configuration Manager, clear TCP Dynamic Ports, set TCP Port and restart the \
         instance"
    )]
    NamedInstance(String),
    #[error(
        "invalid pattern `{0}`: expected a CIDR, IP address, hostname or *.suffix, optionally followed by \
         :PORT or :LOW-HIGH"
    )]
    InvalidPattern(String),
}

impl DestinationError {
    /// Explains why `text` is not a target.
    fn for_target(text: &str) -> Self {
        let shown = crate::message_formatting::redact_address(text);
        let text = text.to_ascii_lowercase();
        let has_udp_scheme = ["udp:", "udp4:", "udp6:"]
            .iter()
            .any(|scheme| text.starts_with(scheme));
        if has_udp_scheme || text.ends_with("/udp") || text.ends_with(":udp") {
            Self::Udp(shown)
        } else if text.contains('\\') && !text.starts_with('\\') && !text.contains(":\\") {
            // UNC and drive paths also contain backslashes.
            Self::NamedInstance(shown)
        } else {
            Self::InvalidTarget(shown)
        }
    }
}

impl Target {
    /// Creates a target from a host name or an IP address without brackets.
    ///
    /// # Errors
    ///
    /// Fails if the host is invalid or longer than 253 bytes, or the port is 0.
    pub fn new(host: &str, port: u16) -> Result<Self, DestinationError> {
        let host = host.to_ascii_lowercase();
        if port == 0 || !(is_host_name(&host) || host.parse::<IpAddr>().is_ok()) {
            return Err(DestinationError::for_target(&format!("{host}:{port}")));
        }
        Ok(Self { host, port })
    }

    /// The host to resolve, with its final dot if it has one.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The host without a final dot, as servers know their own name.
    pub fn server_name(&self) -> &str {
        without_final_dot(&self.host)
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns whether the host is a link-local or cloud metadata address, written as one.
    pub fn is_metadata_address(&self) -> bool {
        let address = self.host().parse();
        address.is_ok_and(|ip| metadata_endpoints::find_metadata_network(ip).is_some())
    }

    /// Whether the host refers to a different machine on each agent, as `localhost` does.
    pub fn is_host_relative(&self) -> bool {
        const NAMES: [&str; 7] = [
            "localhost",
            "localhost.localdomain",
            "ip6-localhost",
            "host.docker.internal",
            "gateway.docker.internal",
            "host.containers.internal",
            "host.minikube.internal",
        ];
        const DOCKER_BRIDGE: [u8; 4] = [172, 17, 0, 1];
        match self.host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(ip) => ip.is_loopback() || ip.is_unspecified() || ip == IpAddr::from(DOCKER_BRIDGE),
            Err(_) => {
                NAMES.contains(&self.server_name()) || self.server_name().ends_with(".localhost")
            }
        }
    }

    /// Whether the host is an IPv6 address that patterns match as the IPv4 address inside it.
    pub(crate) fn embeds_ipv4(&self) -> bool {
        self.host
            .parse::<IpAddr>()
            .is_ok_and(|ip| embedded_ipv4::unwrap_ipv4(ip) != ip)
    }
}

impl FromStr for Target {
    type Err = DestinationError;

    fn from_str(text: &str) -> Result<Self, DestinationError> {
        let (host, port) = text
            .rsplit_once(':')
            .ok_or_else(|| DestinationError::for_target(text))?;
        let bare = match host.strip_prefix('[') {
            Some(rest) => rest
                .strip_suffix(']')
                .ok_or_else(|| DestinationError::for_target(text))?,
            None if host.contains(':') => return Err(DestinationError::for_target(text)),
            None => host,
        };

        let port = port
            .parse()
            .map_err(|_| DestinationError::for_target(text))?;
        Self::new(bare, port).map_err(|_| DestinationError::for_target(text))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// One entry of an allow or deny list: a host pattern and a port range.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DestinationPattern {
    host: HostPattern,
    ports: PortRange,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum HostPattern {
    Any,
    Net(IpNet),
    Name(String),
    /// `*.corp`: every subdomain of `corp`, but not `corp` itself.
    Subdomains(String),
}

impl DestinationPattern {
    /// Whether the pattern matches a connection. `address` is what the host resolved to, once
    /// known. An IPv4 address written as an IPv6 one is matched as IPv4. A final dot is ignored on
    /// both sides.
    pub fn matches(&self, host: &str, address: Option<IpAddr>, port: u16) -> bool {
        if !self.covers_port(port) {
            return false;
        }

        let literal = host.parse::<IpAddr>().ok();
        let host = without_final_dot(host);
        match &self.host {
            HostPattern::Any => true,
            HostPattern::Net(net) => address
                .or(literal)
                .is_some_and(|ip| canonical_network(net).contains(&embedded_ipv4::unwrap_ipv4(ip))),
            HostPattern::Name(name) => host.eq_ignore_ascii_case(without_final_dot(name)),
            HostPattern::Subdomains(suffix) => {
                literal.is_none() && is_subdomain(host, without_final_dot(suffix))
            }
        }
    }

    /// Whether the pattern names a port or a port range, rather than matching every port.
    pub fn restricts_port(&self) -> bool {
        self.ports != PortRange::ALL
    }

    /// Returns whether this entry of an allow list would lift the block of a metadata address.
    pub fn unblocks_metadata(&self) -> bool {
        let HostPattern::Net(net) = &self.host else {
            return false;
        };
        metadata_endpoints::find_metadata_network(net.addr())
            .is_some_and(|blocked| self.is_within(&blocked))
    }

    /// Whether the pattern's host name has a final dot, or `None` if the pattern has no host name.
    pub(crate) fn has_final_dot(&self) -> Option<bool> {
        match &self.host {
            HostPattern::Name(name) | HostPattern::Subdomains(name) => Some(name.ends_with('.')),
            HostPattern::Any | HostPattern::Net(_) => None,
        }
    }

    /// An absolute name does not allow the relative one, which the search list may resolve to
    /// another host.
    fn allows(&self, target: &Target, ip: IpAddr) -> bool {
        self.matches(&target.host, Some(ip), target.port)
            && (self.has_final_dot() != Some(true) || target.host.ends_with('.'))
    }

    /// Whether this deny pattern matches a connection to `ip`. A host name also matches the
    /// addresses that it resolves to, and a network also matches IPv4 addresses embedded in IPv6.
    fn denies(&self, target: &Target, ip: IpAddr, names: &ResolvedNames) -> bool {
        if self.matches(&target.host, Some(ip), target.port) {
            return true;
        }
        if !self.covers_port(target.port) {
            return false;
        }

        match &self.host {
            HostPattern::Net(net) => embedded_ipv4::equivalent_addresses(ip)
                .any(|form| canonical_network(net).contains(&form)),
            HostPattern::Name(name) => names.resolves_to(name, ip),
            HostPattern::Any | HostPattern::Subdomains(_) => false,
        }
    }

    /// Whether the pattern covers only addresses within `net`.
    fn is_within(&self, net: &IpNet) -> bool {
        matches!(&self.host, HostPattern::Net(own) if net.contains(&canonical_network(own)))
    }

    fn covers_port(&self, port: u16) -> bool {
        self.ports.contains(port)
    }
}

impl FromStr for DestinationPattern {
    type Err = DestinationError;

    fn from_str(text: &str) -> Result<Self, DestinationError> {
        let Some((host, ports)) = split_ports(text) else {
            return Err(DestinationError::InvalidPattern(text.to_owned()));
        };

        let host = host.to_ascii_lowercase();
        let host = if host == "*" {
            HostPattern::Any
        } else if let Ok(ip) = host.parse::<IpAddr>() {
            HostPattern::Net(IpNet::from(embedded_ipv4::unwrap_ipv4(ip)))
        } else if let Some(net) = parse_network(&host) {
            HostPattern::Net(net.trunc())
        } else if let Some(suffix) = host.strip_prefix("*.")
            && is_host_name(suffix)
        {
            HostPattern::Subdomains(suffix.to_owned())
        } else if is_host_name(&host) {
            HostPattern::Name(host)
        } else {
            return Err(DestinationError::InvalidPattern(text.to_owned()));
        };

        Ok(Self { host, ports })
    }
}

impl fmt::Display for DestinationPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = match &self.host {
            HostPattern::Any => "*".to_owned(),
            HostPattern::Net(net) => net.to_string(),
            HostPattern::Name(name) => name.clone(),
            HostPattern::Subdomains(suffix) => format!("*.{suffix}"),
        };

        if self.restricts_port() {
            write!(f, "{}:{}", bracket_ipv6(&host), self.ports)
        } else {
            f.write_str(&host)
        }
    }
}

impl fmt::Debug for DestinationPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Allow and deny lists. Deny takes precedence. Without an allow list, everything that is not
/// denied is allowed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EgressRules {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<DestinationPattern>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<DestinationPattern>,
}

/// Why a set of rules refuses a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EgressDenial {
    /// A deny pattern matched.
    Denied(DestinationPattern),
    /// The address is a cloud metadata endpoint, and the allow list does not name it explicitly.
    MetadataEndpoint(DestinationPattern),
    /// No entry of the allow list matched.
    NotListed,
}

impl EgressRules {
    /// What to do if an installation has no egress policy.
    pub const CHOICE_ADVICE: &str = "choose what this agent may connect to: set --egress-allow or WARREN_EGRESS_ALLOW to \
        a list such as db.corp:5432,10.20.0.0/16, or write `egress: {allow: [db.corp:5432]}` in the config file; \
        '*' allows everything that this host can reach";

    /// What to write instead of an empty allow list.
    pub const EMPTY_ALLOW_ADVICE: &str =
        "to allow nothing, set `deny: ['*']`; to allow everything that is not denied, list '*'";

    /// Checks a connection against the group's rules. Call this for every resolved address, because
    /// an allowed name may resolve to a denied address.
    ///
    /// # Errors
    ///
    /// Returns the reason if the connection is denied.
    pub fn check_group_policy(&self, target: &Target, address: IpAddr) -> Result<(), EgressDenial> {
        self.check_deny_list(target, address, &ResolvedNames::default())?;
        self.check_allow_list(target, address)
    }

    /// Checks a connection against the site's egress policy. `names` holds the addresses of the
    /// denied host names.
    ///
    /// Cloud metadata endpoints are denied unless an allow entry covers only such addresses.
    ///
    /// # Errors
    ///
    /// Returns the reason if the connection is denied.
    pub fn check_site_policy(
        &self,
        target: &Target,
        address: IpAddr,
        names: &ResolvedNames,
    ) -> Result<(), EgressDenial> {
        self.check_deny_list(target, address, names)?;
        if let Some(net) = metadata_endpoints::find_metadata_network(address)
            && !self
                .allow
                .iter()
                .any(|pattern| pattern.is_within(&net) && pattern.allows(target, address))
        {
            let pattern = DestinationPattern {
                host: HostPattern::Net(net),
                ports: PortRange::ALL,
            };
            return Err(EgressDenial::MetadataEndpoint(pattern));
        }
        self.check_allow_list(target, address)
    }

    /// Returns whether the lists allow a target with a host name, or `None` if they need
    /// its address to decide. The address of an allowed target must still be checked.
    pub fn allows_by_name(&self, target: &Target) -> Option<bool> {
        if matches_any_by_name(&self.deny, target) {
            return Some(false);
        }

        if self.allow.is_empty() || matches_any_by_name(&self.allow, target) {
            // A denied network, or the addresses of a denied name, may still include the target.
            let may_be_denied = self.deny.iter().any(|pattern| {
                matches!(pattern.host, HostPattern::Net(_) | HostPattern::Name(_))
                    && pattern.covers_port(target.port)
            });
            return if may_be_denied { None } else { Some(true) };
        }

        let may_be_allowed = self.allow.iter().any(|pattern| {
            matches!(pattern.host, HostPattern::Net(_)) && pattern.covers_port(target.port)
        });
        if may_be_allowed { None } else { Some(false) }
    }

    /// Returns the reason for a target that [`Self::allows_by_name`] refuses.
    pub fn name_denial(&self, target: &Target) -> EgressDenial {
        let mut deny = self.deny.iter();
        match deny.find(|pattern| pattern.matches(&target.host, None, target.port)) {
            Some(pattern) => EgressDenial::Denied(pattern.clone()),
            None => EgressDenial::NotListed,
        }
    }

    /// Returns the egress rules for connections to peer agents.
    ///
    /// If `peers` is not empty, it is the allow list and there is no deny list. Otherwise these
    /// rules apply, with the agent's peer port `port` added to the allow list.
    #[must_use]
    pub fn for_peers(&self, peers: &[DestinationPattern], port: u16) -> Self {
        if !peers.is_empty() {
            return Self {
                allow: peers.to_vec(),
                deny: Vec::new(),
            };
        }

        let mut rules = self.clone();
        if !rules.allow.is_empty() {
            rules.allow.push(DestinationPattern {
                host: HostPattern::Any,
                ports: PortRange::single(port),
            });
        }
        rules
    }

    /// Whether the site's egress policy allows a connection to a gateway URL that the site has not
    /// configured.
    ///
    /// It does if `target` would be allowed as a target. A public address also needs no entry in
    /// the allow list if its port is 443 or one of `configured_ports`. `address` is `None` for a
    /// host name that a proxy resolves, which counts as public.
    pub fn allows_learned_gateway(
        &self,
        target: &Target,
        address: Option<IpAddr>,
        configured_ports: &[u16],
        names: &ResolvedNames,
    ) -> bool {
        const HTTPS: u16 = 443;
        let has_gateway_port = target.port() == HTTPS || configured_ports.contains(&target.port());

        let Some(address) = address else {
            let is_listed = self.allow.is_empty() || matches_any_by_name(&self.allow, target);
            return !matches_any_by_name(&self.deny, target) && (has_gateway_port || is_listed);
        };

        match self.check_site_policy(target, address, names) {
            Ok(()) => true,
            Err(EgressDenial::NotListed) => has_gateway_port && public_egress::is_public(address),
            Err(EgressDenial::Denied(_) | EgressDenial::MetadataEndpoint(_)) => false,
        }
    }

    /// The host names on the deny list.
    pub fn denied_names(&self) -> impl Iterator<Item = &str> {
        self.deny.iter().filter_map(|pattern| match &pattern.host {
            HostPattern::Name(name) => Some(name.as_str()),
            HostPattern::Any | HostPattern::Net(_) | HostPattern::Subdomains(_) => None,
        })
    }

    pub fn is_empty(&self) -> bool {
        self.allow.is_empty() && self.deny.is_empty()
    }

    fn check_deny_list(
        &self,
        target: &Target,
        ip: IpAddr,
        names: &ResolvedNames,
    ) -> Result<(), EgressDenial> {
        let hit = self
            .deny
            .iter()
            .find(|pattern| pattern.denies(target, ip, names));
        hit.map_or(Ok(()), |pattern| Err(EgressDenial::Denied(pattern.clone())))
    }

    fn check_allow_list(&self, target: &Target, ip: IpAddr) -> Result<(), EgressDenial> {
        let is_listed =
            self.allow.is_empty() || self.allow.iter().any(|pattern| pattern.allows(target, ip));
        if is_listed {
            Ok(())
        } else {
            Err(EgressDenial::NotListed)
        }
    }
}

/// Formats a host for a URL or for `HOST:PORT`, with brackets around an IPv6 address.
pub fn bracket_ipv6(host: &str) -> String {
    if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    }
}

/// Removes the final dot of an absolute host name.
pub fn without_final_dot(host: &str) -> &str {
    host.strip_suffix('.').unwrap_or(host)
}

fn is_subdomain(host: &str, suffix: &str) -> bool {
    let host = host.to_ascii_lowercase();
    host.strip_suffix(suffix)
        .is_some_and(|front| front.len() > 1 && front.ends_with('.'))
}

fn is_host_name(text: &str) -> bool {
    let text = without_final_dot(text);
    text.len() <= 253
        && text.split('.').all(is_host_label)
        && !text.bytes().all(|b| b.is_ascii_digit() || b == b'.')
}

fn is_host_label(label: &str) -> bool {
    !label.is_empty()
        && label.len() <= 63
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
}

/// Whether one of `patterns` matches `target` as it is written, without resolving it.
fn matches_any_by_name(patterns: &[DestinationPattern], target: &Target) -> bool {
    patterns
        .iter()
        .any(|pattern| pattern.matches(target.host(), None, target.port()))
}

/// Splits `host`, `host:port`, `host:low-high`, `[v6]:port`; a bare IPv6 address or net has no
/// ports.
fn split_ports(text: &str) -> Option<(&str, PortRange)> {
    if let Some(rest) = text.strip_prefix('[') {
        let (host, tail) = rest.split_once(']')?;
        return match tail {
            "" => Some((host, PortRange::ALL)),
            _ => Some((host, PortRange::parse(tail.strip_prefix(':')?)?)),
        };
    }

    match text.split_once(':') {
        Some((host, ports)) if !ports.contains(':') => Some((host, PortRange::parse(ports)?)),
        _ => Some((text, PortRange::ALL)),
    }
}

crate::text_value!(Target, DestinationPattern);

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(allow: &[&str], deny: &[&str]) -> EgressRules {
        let parse = |list: &[&str]| list.iter().map(|text| text.parse().unwrap()).collect();
        EgressRules {
            allow: parse(allow),
            deny: parse(deny),
        }
    }

    fn group_allows(rules: &EgressRules, target: &str, address: &str) -> bool {
        rules
            .check_group_policy(&target.parse().unwrap(), address.parse().unwrap())
            .is_ok()
    }

    fn site_allows(rules: &EgressRules, target: &str, address: &str) -> bool {
        rules
            .check_site_policy(
                &target.parse().unwrap(),
                address.parse().unwrap(),
                &ResolvedNames::default(),
            )
            .is_ok()
    }

    #[test]
    fn learned_gateway_reaches_no_private_address_that_a_target_could_not() {
        let rules = rules(
            &["db:5432", "10.9.0.0/16"],
            &["*.blocked.example", "8.8.4.0/24"],
        );
        for (target, address, is_allowed) in [
            ("gw.example:443", "8.8.8.8", true),
            ("gw.example:8443", "8.8.8.8", true),
            ("gw.example:22", "8.8.8.8", false),
            ("gw.example:443", "8.8.4.4", false),
            ("gw.example:443", "10.1.0.1", false),
            ("gw.example:443", "::ffff:10.1.0.1", false),
            ("gw.example:443", "127.0.0.1", false),
            ("gw.example:443", "169.254.169.254", false),
            ("gw.example:9443", "10.9.0.1", true),
            ("gw.example:443", "proxied", true),
            ("gw.example:22", "proxied", false),
            ("gw.blocked.example:443", "proxied", false),
        ] {
            let names = ResolvedNames::default();
            let found = rules.allows_learned_gateway(
                &target.parse().unwrap(),
                address.parse().ok(),
                &[8443],
                &names,
            );
            assert_eq!(found, is_allowed, "{target} at {address}");
        }
    }

    #[test]
    fn target_round_trips() {
        for text in [
            "db.corp:5432",
            "10.0.0.7:80",
            "[fd00::1]:443",
            "localhost:1",
            "db.corp.:1",
        ] {
            assert_eq!(text.parse::<Target>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "db",
            "db:0",
            "db:70000",
            "fd00::1:443",
            "-x:1",
            "a b:1",
            "1.2.3:80",
            "[db:80",
            "db..:1",
            ".:1",
            "10.0.0.7.:1",
        ] {
            assert!(text.parse::<Target>().is_err(), "{text}");
        }
    }

    #[test]
    fn unsupported_kinds_of_target_are_explained() {
        for (explanation, texts) in [
            (
                "UDP is not supported",
                &[
                    "udp://plc:161",
                    "UDP:plc:161",
                    "plc:161/udp",
                    "[::1]:53/UDP",
                ][..],
            ),
            (
                "instance names",
                &[
                    r"db\SQLEXPRESS",
                    r"db\erp:1433",
                    r"tcp:db\erp,1433",
                    r".\SQLEXPRESS",
                ],
            ),
            (
                "expected HOST:PORT",
                &[r"\\files\share", r"C:\data", "udp-relay", "db,1433"],
            ),
        ] {
            for text in texts {
                let error = text.parse::<Target>().unwrap_err().to_string();
                assert!(error.contains(explanation), "{text}: {error}");
            }
        }
        assert!(matches!(
            Target::new(r"db\erp", 1433),
            Err(DestinationError::NamedInstance(_))
        ));
        assert!(
            !r"Server=db\erp;Password=hunter2"
                .parse::<Target>()
                .unwrap_err()
                .to_string()
                .contains("hunter2")
        );
    }

    #[test]
    fn pattern_round_trips() {
        for text in [
            "*",
            "10.0.0.0/8",
            "10.0.0.0/8:5432",
            "*.corp:80-90",
            "db.corp",
            "db.corp.",
            "*.corp.:80",
            "fd00::/8",
            "[fd00::/8]:443",
        ] {
            assert_eq!(
                text.parse::<DestinationPattern>().unwrap().to_string(),
                text
            );
        }
        for text in [
            "",
            "a*b",
            "*.",
            "10.0.0.0/33",
            "010.0.0.0/8",
            "db:0",
            "db:9-3",
            "[::1",
        ] {
            assert!(text.parse::<DestinationPattern>().is_err(), "{text}");
        }
    }

    #[test]
    fn final_dot_never_evades_a_deny_rule_or_widens_an_allow_rule() {
        for name in ["db.corp", "*.corp"] {
            for (pattern_dot, target_dot, is_allowed) in
                [("", ".", true), (".", ".", true), (".", "", false)]
            {
                let pattern = format!("{name}{pattern_dot}");
                let target = format!("db.corp{target_dot}:80");
                assert!(
                    !site_allows(&rules(&[], &[&pattern]), &target, "10.0.0.1"),
                    "{pattern} {target}"
                );
                assert_eq!(
                    site_allows(&rules(&[&pattern], &[]), &target, "10.0.0.1"),
                    is_allowed,
                    "{pattern} {target}"
                );
            }
        }
    }

    #[test]
    fn deny_wins_over_allow() {
        let rules = rules(&["10.0.0.0/8"], &["10.1.0.0/16"]);
        assert!(group_allows(&rules, "10.2.0.1:80", "10.2.0.1"));
        assert!(!group_allows(&rules, "10.1.0.1:80", "10.1.0.1"));
        assert!(!group_allows(&rules, "11.0.0.1:80", "11.0.0.1"));
    }

    #[test]
    fn name_resolving_into_a_denied_network_is_denied() {
        let rules = rules(&[], &["169.254.0.0/16"]);
        assert!(group_allows(&rules, "db.corp:80", "10.0.0.1"));
        assert!(!group_allows(&rules, "db.corp:80", "169.254.169.254"));
        assert!(!group_allows(
            &rules,
            "db.corp:80",
            "::ffff:169.254.169.254"
        ));
    }

    #[test]
    fn wildcard_matches_only_subdomains() {
        let rules = rules(&["*.corp:5432"], &[]);
        assert!(group_allows(&rules, "db.corp:5432", "10.0.0.1"));
        assert!(!group_allows(&rules, "db.corp:22", "10.0.0.1"));
        assert!(!group_allows(&rules, "corp:5432", "10.0.0.1"));
        assert!(!group_allows(&rules, "evilcorp:5432", "10.0.0.1"));
    }

    #[test]
    fn ipv4_rules_match_addresses_embedded_in_ipv6() {
        let deny = rules(&[], &["10.1.0.0/16", "::ffff:10.2.0.1"]);
        let allow = rules(&["10.1.0.0/16"], &[]);
        for address in [
            "10.1.0.1",
            "::ffff:10.1.0.1",
            "::10.1.0.1",
            "64:ff9b::10.1.0.1",
        ] {
            assert!(!group_allows(&deny, "db.corp:80", address), "{address}");
            assert!(group_allows(&allow, "db.corp:80", address), "{address}");
        }
        assert!(!group_allows(&deny, "10.2.0.1:80", "10.2.0.1"));
        // A rule for an address also denies the IPv6 addresses that lead to it, but does not allow
        // them.
        assert!(!group_allows(&deny, "db.corp:80", "2002:a01:1::1"));
        assert!(!group_allows(&allow, "db.corp:80", "2002:a01:1::1"));
        let nat64 = rules(&[], &["64:ff9b::/96"]);
        assert!(
            !group_allows(&nat64, "db.corp:80", "64:ff9b::10.9.0.1")
                && group_allows(&nat64, "db.corp:80", "10.9.0.1")
        );
    }

    #[test]
    fn ipv4_mapped_network_matches_ipv4_addresses() {
        let network = ["::ffff:10.1.0.0/112"];
        for (address, is_inside) in [
            ("10.1.0.1", true),
            ("::ffff:10.1.0.1", true),
            ("10.2.0.1", false),
        ] {
            assert_eq!(
                site_allows(&rules(&network, &[]), "db.corp:80", address),
                is_inside,
                "{address}"
            );
            assert_eq!(
                site_allows(&rules(&[], &network), "db.corp:80", address),
                !is_inside,
                "{address}"
            );
        }
        assert!(!site_allows(
            &rules(&["::ffff:128.0.0.0/97"], &[]),
            "db.corp:80",
            "169.254.169.254"
        ));
        assert!(site_allows(
            &rules(&[], &["::ffff:0:0/96"]),
            "db.corp:80",
            "10.1.0.1"
        ));
    }

    #[test]
    fn denied_name_is_also_denied_by_address_and_alias() {
        let rules = rules(&[], &["db.corp:5432"]);
        let mut cache = DeniedNameCache::default();
        let now = std::time::Instant::now();
        cache.sync_with_rules(&rules, now);
        cache.record_addresses("db.corp", ["10.0.0.5".parse().unwrap()], now);
        let names = cache.snapshot();
        let check = |target: &str, address: &str| {
            rules.check_site_policy(&target.parse().unwrap(), address.parse().unwrap(), &names)
        };
        let denied = Err(EgressDenial::Denied("db.corp:5432".parse().unwrap()));
        assert_eq!(check("10.0.0.5:5432", "10.0.0.5"), denied);
        assert_eq!(check("alias.corp:5432", "10.0.0.5"), denied);
        assert_eq!(
            check("db.corp:5432", "10.0.0.9"),
            denied,
            "by its name, whatever that stands for by now"
        );
        assert_eq!(check("10.0.0.5:80", "10.0.0.5"), Ok(()));
        assert_eq!(check("10.0.0.6:5432", "10.0.0.6"), Ok(()));
    }

    #[test]
    fn metadata_endpoint_is_denied_unless_explicitly_allowed() {
        const METADATA_ADDRESS: &str = "169.254.169.254";
        let target = format!("{METADATA_ADDRESS}:80");
        for site in [
            rules(&[], &[]),
            rules(&[], &["10.0.0.0/8"]),
            rules(&["*"], &[]),
            rules(&["0.0.0.0/0"], &[]),
            rules(&["metadata.corp"], &[]),
            rules(&["169.254.169.254:443"], &[]),
            rules(&["169.254.1.0/24"], &[]),
        ] {
            assert!(!site_allows(&site, &target, METADATA_ADDRESS), "{site:?}");
            assert!(
                !site_allows(&site, "metadata.corp:80", METADATA_ADDRESS),
                "{site:?}"
            );
        }
        for site in [
            rules(&[METADATA_ADDRESS], &[]),
            rules(&["169.254.0.0/16:80"], &[]),
        ] {
            assert!(site_allows(&site, &target, METADATA_ADDRESS), "{site:?}");
        }
        assert!(
            !site_allows(
                &rules(&[METADATA_ADDRESS], &["169.254.0.0/16"]),
                &target,
                METADATA_ADDRESS
            ),
            "a deny still wins"
        );
        assert!(
            group_allows(&rules(&[], &[]), &target, METADATA_ADDRESS),
            "the group's own rules have no such list"
        );
    }

    #[test]
    fn peers_use_their_own_list_or_the_egress_policy() {
        const PORT: u16 = 7400;
        let check = |site: &EgressRules, peers: &[&str], member: &str| {
            let peers = peers
                .iter()
                .map(|text| text.parse().unwrap())
                .collect::<Vec<_>>();
            let target: Target = member.parse().unwrap();
            let address = target.host().parse().unwrap();
            site.for_peers(&peers, PORT)
                .check_site_policy(&target, address, &ResolvedNames::default())
                .is_ok()
        };
        let none = rules(&[], &[]);
        let closed = rules(&[], &["*"]);
        assert!(check(&none, &[], "10.0.0.1:9000"));
        assert!(!check(&none, &[], "169.254.169.254:80"));
        assert!(!check(&closed, &[], "10.0.0.1:7400"));
        assert!(check(&closed, &["10.0.0.0/24:7400"], "10.0.0.1:7400"));
        assert!(!check(&closed, &["10.0.0.0/24:7400"], "10.0.0.1:22"));
        assert!(!check(&none, &["10.0.0.0/24"], "10.0.1.1:7400"));
        // An allow list for targets does not cut members off, and opens no other port to them.
        let listed = rules(&["10.0.0.0/24:5432"], &[]);
        assert!(check(&listed, &[], "10.0.1.1:7400"));
        assert!(!check(&listed, &[], "10.0.1.1:22"));
    }
}
