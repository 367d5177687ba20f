//! Network addresses and names, and the rules that apply to them.

pub mod caller_address;
pub mod destination;
pub mod early_data;
pub mod ip_network;
pub mod server_url;
pub mod tcp_stats;
mod tls_verifier_macro;
pub mod trusted_proxies;
