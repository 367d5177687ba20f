//! The TLS server certificate that the gateway issues to itself, and the names that it covers.

use std::{net::SocketAddr, sync::Arc, time::SystemTime};

use warren_core::{id::GatewayId, net::destination::without_final_dot};
use warren_identity::{CaError, SwappableKey, ca::GATEWAY_LIFETIME, peer_identity::issuer_name};

use super::{Ca, GatewayState, SetupError};
use crate::config::{Alias, GatewayConfig, PublicUrl};

/// The gateway's TLS server certificate, which can be renewed without a restart.
#[derive(Debug, Clone)]
pub struct ServerCertificate {
    pub key: Arc<SwappableKey>,
    ca: Ca,
    gateway: GatewayId,
    names: Vec<String>,
}

impl ServerCertificate {
    /// Renews the certificate if half of its lifetime has passed or the CA has changed, and returns
    /// whether it did. Existing connections are not affected. Call this at least every few hours.
    ///
    /// # Errors
    ///
    /// Fails if a new certificate cannot be issued. The current one then stays in use.
    pub fn renew_if_due(&self, now: SystemTime) -> Result<bool, SetupError> {
        let validity = self.key.validity().map_err(CaError::from)?;
        let authority = self.ca.current();
        let issuer = issuer_name(&self.key.leaf()).map_err(CaError::from)?;
        let is_fresh = validity.contains(now) && now < validity.renew_at();
        if is_fresh && issuer == authority.gateway_root().subject_name()? {
            return Ok(false);
        }

        let (issued, key) =
            authority.issue_gateway(self.gateway, &self.names, now, GATEWAY_LIFETIME)?;
        self.key.swap(&issued.pem, key.to_rustls())?;
        Ok(true)
    }
}

impl GatewayState {
    /// Issues a TLS server certificate for all of the gateway's names. Called on every start.
    pub fn issue_server_certificate(
        &self,
        public_url: &PublicUrl,
        aliases: &[Alias],
        listen: SocketAddr,
        now: SystemTime,
    ) -> Result<ServerCertificate, SetupError> {
        let names = server_names(public_url, aliases, listen);
        let authority = self.ca.current();
        let (issued, key) =
            authority.issue_gateway(self.gateway_id, &names, now, GATEWAY_LIFETIME)?;
        Ok(ServerCertificate {
            key: SwappableKey::new(&issued.pem, key.to_rustls())?,
            ca: self.ca.clone(),
            gateway: self.gateway_id,
            names,
        })
    }
}

/// Returns the additional names for the gateway's certificate. Ingress addresses and resource
/// hostnames are included because database clients verify the certificate against them.
pub fn certificate_aliases(config: &GatewayConfig) -> Vec<Alias> {
    let addresses = config
        .ingress
        .allowed_addresses
        .iter()
        .chain([&config.ingress.host]);
    let addresses = addresses.filter_map(|address| address.to_string().parse().ok());
    let wildcard = config
        .domain
        .iter()
        .filter_map(|domain| format!("*.{domain}").parse().ok());
    config
        .aliases
        .iter()
        .chain(&config.advertised_host)
        .cloned()
        .chain(addresses)
        .chain(wildcard)
        .collect()
}

pub(super) fn server_names(
    public_url: &PublicUrl,
    aliases: &[Alias],
    listen: SocketAddr,
) -> Vec<String> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let host = Some(public_url.host().to_owned());
    let bound = (!listen.ip().is_unspecified()).then(|| listen.ip().to_string());
    let aliases = aliases.iter().map(|alias| alias.as_str().to_owned());
    for name in host.into_iter().chain(aliases).chain(bound) {
        // Names in certificates have no final dot (RFC 5280, section 4.2.1.6).
        let name = without_final_dot(&name).to_owned();
        // Nothing can connect to an unspecified address.
        if !names.contains(&name) && name != "0.0.0.0" && name != "::" {
            names.push(name);
        }
    }
    names
}
