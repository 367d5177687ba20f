//! Applies the site's egress policy to gateway URLs that the site has not configured.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use tokio::time::{Instant, timeout};
use warren_agent_config::{AgentConfig, GatewayUrl, ProxySettings, ReloadableConfig};
use warren_agent_targets::{
    CanonicalResolver, DestinationRules, DialFailure, EgressPolicy, NameAccess, RuleSet,
    socket_addresses,
};
use warren_core::net::destination::{EgressDenial, ResolvedNames, Target};
use warren_net::{
    dial::{ConnectFuture, Connector, DialError, connect_first},
    transport::Transport,
};

/// Timeout for resolving a learned host name and connecting to it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONCURRENT_LOOKUPS: usize = 8;

/// Connects to gateways, directly or through the site's proxy.
#[derive(Debug)]
pub(crate) struct GatewayConnector {
    inner: Arc<dyn Connector>,
    configured: Vec<GatewayUrl>,
    proxy: ProxySettings,
    egress: EgressPolicy,
    resolver: CanonicalResolver,
}

impl GatewayConnector {
    /// Wraps `inner`, which is the connector for the proxy settings in `config`.
    pub(crate) fn wrap(
        inner: Arc<dyn Connector>,
        config: &AgentConfig,
        egress: EgressPolicy,
    ) -> Arc<dyn Connector> {
        Arc::new(Self {
            inner,
            configured: config.gateways.clone(),
            proxy: config.proxy.clone(),
            egress,
            resolver: CanonicalResolver::new(MAX_CONCURRENT_LOOKUPS),
        })
    }

    async fn connect_to_learned(&self, host: &str, port: u16) -> Result<Transport, DialError> {
        let target = Target::new(host, port)
            .map_err(|error| connect_error(host, port, io::Error::other(error)))?;

        // The proxy resolves host names, so only an IP address can be checked here.
        if self.proxy.proxy_for(&target).is_some() {
            let (config, names) = self.egress.config_with_resolved_denied_names().await;
            if !self.is_allowed(&config, &names, &target, host.parse().ok()) {
                return Err(connect_error(host, port, denied_error()));
            }
            return self.inner.connect(host, port).await;
        }

        match timeout(CONNECT_TIMEOUT, self.connect_directly(&target)).await {
            Ok(connected) => connected.map_err(|error| connect_error(host, port, error)),
            Err(_) => Err(DialError::Timeout {
                step: "connecting",
                after: CONNECT_TIMEOUT,
            }),
        }
    }

    async fn connect_directly(&self, target: &Target) -> io::Result<Transport> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let lookup = self
            .egress
            .resolve_allowed(&self.resolver, self, target, deadline);
        let allowed = match lookup.await {
            Ok(allowed) => allowed,
            Err(DialFailure::Dns { source, .. }) => return Err(source),
            Err(_) => return Err(denied_error()),
        };

        let socket = connect_first(socket_addresses(target, allowed)).await?;
        Ok(Transport::Tcp(socket))
    }

    fn is_allowed(
        &self,
        site: &ReloadableConfig,
        names: &ResolvedNames,
        target: &Target,
        address: Option<IpAddr>,
    ) -> bool {
        let ports: Vec<_> = self.configured.iter().map(GatewayUrl::port).collect();
        site.egress
            .allows_learned_gateway(target, address, &ports, names)
    }
}

impl DestinationRules for GatewayConnector {
    const MAX_ADDRESSES: usize = 16;

    fn check_name(&self, site: &ReloadableConfig, target: &Target) -> NameAccess {
        match NameAccess::under(&site.egress, target) {
            NameAccess::Visible => NameAccess::Visible,
            // A name that is not on the allow list may still have a public address.
            NameAccess::Hidden | NameAccess::Denied(_) => NameAccess::Hidden,
        }
    }

    fn check_address(
        &self,
        site: &ReloadableConfig,
        names: &ResolvedNames,
        target: &Target,
        address: IpAddr,
    ) -> Result<(), (RuleSet, EgressDenial)> {
        if self.is_allowed(site, names, target, Some(address)) {
            return Ok(());
        }

        // `is_allowed` gives no reason for a denial. The policy for targets is stricter, so it
        // denies the address too, and its error names the rule.
        site.egress
            .check_site_policy(target, address, names)
            .map_err(|denial| (RuleSet::Site, denial))
    }
}

impl Connector for GatewayConnector {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> ConnectFuture<'a> {
        if self
            .configured
            .iter()
            .any(|url| url.host() == host && url.port() == port)
        {
            return self.inner.connect(host, port);
        }
        Box::pin(self.connect_to_learned(host, port))
    }
}

fn connect_error(host: &str, port: u16, source: io::Error) -> DialError {
    DialError::Connect {
        address: format!("{host}:{port}"),
        source,
    }
}

fn denied_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::PermissionDenied,
        "denied by the agent's egress policy, or its name does not resolve",
    )
}

#[cfg(test)]
mod tests {
    use tokio::{net::TcpListener, sync::watch};
    use warren_agent_config::ConfigOverrides;
    use warren_core::message_formatting::error_chain;
    use warren_net::dial::Direct;

    use super::*;

    #[tokio::test]
    async fn only_learned_urls_are_subject_to_the_egress_policy() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for (allow, host, is_allowed) in [
            ("db:5432", "127.0.0.1", true),
            ("db:5432", "localhost", false),
            ("db:5432", "no-such-host.invalid", false),
            ("127.0.0.0/8", "localhost", true),
        ] {
            let overrides = ConfigOverrides::default().with(serde_json::json!({
                "gateways": [format!("https://127.0.0.1:{port}")],
                "egress.allow": [allow],
            }));
            let config = AgentConfig::load(None, overrides).unwrap();
            let live = watch::Sender::new(Arc::new(config.reloadable.clone()));
            let connector = GatewayConnector::wrap(
                Arc::new(Direct),
                &config,
                EgressPolicy::new(live.subscribe()),
            );
            match connector.connect(host, port).await {
                Ok(_) => assert!(is_allowed, "{host} with {allow}"),
                Err(error) => {
                    assert!(
                        !is_allowed && error_chain(&error).contains("egress policy"),
                        "{error}"
                    )
                }
            }
        }
    }
}
