//! Applies the site's egress policy to gateway URLs that the site has not configured.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, timeout};
use warren_agent_config::{AgentConfig, GatewayUrl, ProxySettings};
use warren_agent_targets::{CanonicalResolver, DenialReason, EgressPolicy};
use warren_core::net::destination::Target;
use warren_net::{
    dial::{ConnectFuture, Connector, DialError, connect_first},
    transport::Transport,
};

/// Timeout for resolving a learned host name and connecting to it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONCURRENT_LOOKUPS: usize = 8;
/// Maximum number of addresses tried for one host name.
const MAX_ADDRESSES: usize = 16;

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
        let failed = |source| DialError::Connect {
            address: format!("{host}:{port}"),
            source,
        };
        let target = Target::new(host, port).map_err(|error| failed(io::Error::other(error)))?;
        if self.proxy.proxy_for(&target).is_some() {
            // The proxy resolves host names.
            if !self.is_allowed(&target, host.parse().ok()).await {
                return Err(failed(denied_error()));
            }
            return self.inner.connect(host, port).await;
        }
        let connected = timeout(CONNECT_TIMEOUT, self.connect_directly(&target)).await;
        let connected = connected.map_err(|_| DialError::Timeout {
            step: "connecting",
            after: CONNECT_TIMEOUT,
        })?;
        connected.map_err(failed)
    }

    /// Connects to the very addresses that were checked, because a second lookup could return
    /// others.
    async fn connect_directly(&self, target: &Target) -> io::Result<Transport> {
        let is_allowed = self.egress.config().egress.allows_by_name(target);
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let addresses = match self.resolver.resolve(target.host(), deadline).await {
            // Gateways see the error, which would distinguish a missing name from a denied one.
            Err(error) if is_allowed != Some(true) => {
                self.egress
                    .denials
                    .record(target, DenialReason::Dns(error.to_string()));
                return Err(denied_error());
            }
            resolved => resolved?,
        };

        let mut allowed = Vec::new();
        for &address in addresses.iter().take(MAX_ADDRESSES) {
            if self.is_allowed(target, Some(address)).await {
                allowed.push(SocketAddr::new(address, target.port()));
            }
        }
        if allowed.is_empty() {
            if let Some(&address) = addresses.first() {
                self.record_denial(target, address).await;
            }
            return Err(denied_error());
        }

        self.egress.denials.forget(target);
        connect_first(allowed).await.map(Transport::Tcp)
    }

    async fn record_denial(&self, target: &Target, address: IpAddr) {
        let (config, names) = self.egress.config_with_resolved_denied_names().await;
        if let Err(denial) = config.egress.check_site_policy(target, address, &names) {
            self.egress
                .denials
                .record(target, DenialReason::Address(address, denial));
        }
    }

    async fn is_allowed(&self, target: &Target, address: Option<IpAddr>) -> bool {
        let (config, names) = self.egress.config_with_resolved_denied_names().await;
        let ports: Vec<_> = self.configured.iter().map(GatewayUrl::port).collect();
        config
            .egress
            .allows_learned_gateway(target, address, &ports, &names)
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
