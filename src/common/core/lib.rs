//! Warren's data model and decision logic, without I/O.
//!
//! Functions take the current time and random numbers as arguments, and return what should be done. Other
//! crates perform the I/O, so everything here can be tested deterministically.

pub mod backoff;
pub mod balance;
pub mod bandwidth;
pub mod config;
pub mod config_reader;
pub mod config_schema;
pub mod destination;
pub mod duplicate_keys;
pub mod epoch_grant;
pub mod group_view;
pub mod host_usage;
pub mod id;
pub mod instance;
pub mod keyed_rate_limit;
pub mod log_format;
pub mod membership;
pub mod message_formatting;
pub mod metadata;
pub mod metric_description;
pub mod pause;
pub mod preauth_admission;
pub mod quota;
pub mod resource_hostname;
pub mod retirement;
pub mod routing_inputs;
pub mod sealed_secret_format;
pub mod secret_policy;
pub mod signed;
pub mod signed_config;
pub mod state;
pub mod status;
pub mod target_health;
pub mod target_usage;
pub mod tcp_stats;
pub mod text_file;
pub mod threads;
pub mod timing;
mod tls_verifier_macro;
pub mod trace;
pub mod trusted_proxies;
pub mod uplink;
pub mod weak_map;
