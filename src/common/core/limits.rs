//! Rate limits, quotas, admission control and backoff, and a map for limiters that exist per key.

pub mod backoff;
pub mod keyed_rate_limit;
pub mod preauth_admission;
pub mod quota;
pub mod retirement;
pub mod weak_map;

/// Maximum number of URLs in one advertisement. Further ones are ignored.
pub const MAX_ADVERTISED_URLS: usize = 16;
