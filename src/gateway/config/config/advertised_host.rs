//! Decides which host callers connect to. Every endpoint and sample command takes it from here.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use thiserror::Error;
use warren_core::net::destination::without_final_dot;

use super::{GatewayConfig, PublicUrl};

/// A combination of valid settings that is unlikely to work.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ConfigWarning {
    #[error(
        "resource ports and dedicated ports listen on {address}, so other hosts cannot reach them at \
         {host}; to allow that, set ingress.host"
    )]
    LoopbackPorts { address: IpAddr, host: String },
    #[error(
        "a public ACME CA connects to port 443, and TLS must end at the gateway; make sure that port \
         443 of {0} is passed through to it"
    )]
    AcmeUnreachable(String),
}

impl GatewayConfig {
    /// Returns `public_url`, or its default.
    pub fn url(&self) -> PublicUrl {
        let configured = self.public_url.clone();
        configured.unwrap_or_else(|| PublicUrl::from_listen_address(self.listen))
    }

    /// Returns the host at which callers reach a port that is bound to `address`. That is the
    /// advertised host, unless it cannot lead to the address.
    pub fn host_for_port(&self, address: IpAddr) -> String {
        let host = self.effective_advertised_host();
        let is_default_address = address == self.ingress.host;
        let leads_to_address = if address.is_unspecified() {
            true
        } else if self.advertised_host.is_some() {
            is_default_address
        } else if host == "localhost" {
            address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST
        } else {
            is_default_address && !address.is_loopback() && !is_loopback(&host)
        };

        if leads_to_address {
            host
        } else {
            address.to_string()
        }
    }

    /// Returns the names against which callers verify the gateway's certificate, sorted. One name
    /// stands for all of those under `domain`.
    pub fn caller_facing_names(&self) -> Vec<String> {
        let url = self.url();
        let advertised = self.effective_advertised_host();
        let mut names = vec![
            without_final_dot(url.host()).to_owned(),
            without_final_dot(&advertised).to_owned(),
        ];
        let domain = self.domain.as_ref();
        names.extend(domain.map(|domain| format!("resource--group.{domain}")));
        names.sort();
        names.dedup();
        names
    }

    /// Returns whether callers get a certificate that the gateway's own CA has not issued.
    pub fn has_public_certificate(&self) -> bool {
        self.caller_cert.is_some() || self.acme.enabled
    }

    /// Returns the combinations of settings that are unlikely to work.
    pub fn warnings(&self) -> Vec<ConfigWarning> {
        let mut warnings = Vec::new();
        let address = self.ingress.host;
        let host = self.effective_advertised_host();
        if address.is_loopback() && !is_loopback(&host) {
            warnings.push(ConfigWarning::LoopbackPorts { address, host });
        }
        let url = self.url();
        if self.acme.enabled && (url.port() != 443 || self.websocket_transport) {
            warnings.push(ConfigWarning::AcmeUnreachable(url.host().to_owned()));
        }
        warnings
    }

    fn effective_advertised_host(&self) -> String {
        match &self.advertised_host {
            Some(host) => host.as_str().to_owned(),
            None => self.url().host().to_owned(),
        }
    }
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(keys: &str) -> GatewayConfig {
        GatewayConfig::parse("test", &format!("{{{keys}}}"), &Default::default()).unwrap()
    }

    #[test]
    fn port_has_the_advertised_host_unless_that_cannot_lead_to_it() {
        let named = "public_url: 'https://gw.example'";
        let private = "public_url: 'https://gw.example', ingress: {host: 10.0.0.7}";
        let advertised = "advertised_host: ports.example, ingress: {host: 10.0.0.7}";
        for (keys, address, expected) in [
            (named, "0.0.0.0", "gw.example"),
            (named, "127.0.0.1", "127.0.0.1"),
            (private, "10.0.0.7", "gw.example"),
            (private, "10.0.0.8", "10.0.0.8"),
            (advertised, "::", "ports.example"),
            (advertised, "10.0.0.7", "ports.example"),
            (advertised, "127.0.0.1", "127.0.0.1"),
            ("", "127.0.0.1", "localhost"),
            ("", "127.0.0.2", "127.0.0.2"),
            ("ingress: {host: 10.0.0.7}", "10.0.0.7", "10.0.0.7"),
        ] {
            let host = parse(keys).host_for_port(address.parse().unwrap());
            assert_eq!(host, expected, "{address} with {keys}");
        }
    }

    #[test]
    fn settings_that_are_unlikely_to_work_cause_a_warning() {
        for (keys, count) in [
            ("", 0),
            ("public_url: 'https://gw.example'", 1),
            ("advertised_host: a.example, ingress: {host: 0.0.0.0}", 0),
            ("public_url: 'https://a:8443', acme: {enabled: true}", 2),
        ] {
            assert_eq!(parse(keys).warnings().len(), count, "{keys}");
        }
    }
}
