//! Tunnels and peer connections on difficult networks.

mod address_change;
mod address_families;
mod bandwidth_limits;
mod black_hole;
mod bulk_connections;
mod compression;
mod gateway_urls;
mod link_diagnostics;
mod load_balancers;
pub(crate) mod middleboxes;
mod outbound_proxies;
mod outbound_proxies_http_client;
mod peer_relay;
mod session_resumption;
mod slow_reader;
mod trusted_proxies;
