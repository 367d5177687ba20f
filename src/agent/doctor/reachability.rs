//! A quick test of one route to a gateway, with which the installer finds out whether it needs a proxy.

use std::time::Duration;

use tokio::time::timeout;
use warren_agent::{gateway_tls::GatewayTls, uplink};
use warren_agent_config::GatewayUrl;
use warren_net::dial::Connector;
use warren_tunnel::dial::{probe_authorization, probe_tls};

const TIMEOUT: Duration = Duration::from_secs(8);

/// Returns whether `connector` leads to something that responds like a gateway. The server is not
/// verified, and receives no credential.
pub async fn is_gateway_reachable(gateway: &GatewayUrl, connector: &dyn Connector) -> bool {
    let attempt = Box::pin(timeout(TIMEOUT, try_route(gateway, connector)));
    attempt.await == Ok(Some(true))
}

async fn try_route(gateway: &GatewayUrl, connector: &dyn Connector) -> Option<bool> {
    let url = gateway.to_string();
    let socket = connector
        .connect(gateway.host(), gateway.port())
        .await
        .ok()?;

    let (tls, _) = GatewayTls::unverified(None, uplink::ALPN).client_config(gateway);
    let stream = probe_tls(&url, tls, socket).await.ok()?;
    // At such a URL, a load balancer responds.
    if gateway.is_websocket() {
        return Some(true);
    }

    // A firewall may accept the connection only to show a block page.
    let response = probe_authorization(&url, stream).await.ok()?;
    Some(response.reason.is_some())
}
