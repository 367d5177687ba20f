//! Quotas, which limit what one tenant can take from a gateway that it shares with others.

use std::{collections::BTreeMap, fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::config::KeywordError;

/// The highest limit that can be set. It fits in a JSON number and in the store.
pub const MAX_LIMIT: u64 = 1 << 50;

/// By default, a customer gets this fraction of each of a gateway's pools. Ten customers that are at
/// their quotas then leave half of it.
const SHARES_PER_POOL: usize = 20;
/// A smaller quota would stop an ordinary customer, so a tiny pool is not divided any further.
const MIN_SHARE: usize = 10;

/// Returns a customer's default quota for a pool of this size.
pub fn default_share(pool: usize) -> u64 {
    pool.div_ceil(SHARES_PER_POOL).max(MIN_SHARE) as u64
}

macro_rules! quotas {
    ($($name:ident $word:literal = $default:expr, $unit:literal;)+) => {
        /// Something that is limited for each tenant.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Quota {
            $(#[doc = $unit] #[serde(rename = $word)] $name,)+
        }

        impl Quota {
            pub const ALL: &'static [Self] = &[$(Self::$name,)+];

            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $word,)+
                }
            }

            /// What the limit counts.
            pub const fn unit(self) -> &'static str {
                match self {
                    $(Self::$name => $unit,)+
                }
            }

            const fn default_limit(self) -> u64 {
                match self {
                    $(Self::$name => $default,)+
                }
            }
        }
    };
}

quotas! {
    Sessions "sessions" = 5_000, "open sessions per gateway";
    Tunnels "tunnels" = 500, "tunnels of agents per gateway";
    Ports "ports" = 500, "ports of resources, including those in quarantine";
    DedicatedPorts "dedicated_ports" = 139, "dedicated ports, including those in quarantine";
    Groups "groups" = 100, "groups";
    Resources "resources" = 5_000, "resources";
    Agents "agents" = 1_000, "agents that are not revoked";
    EnrollmentsPerDay "enrollments_per_day" = 5_000, "new agents per day";
    Users "users" = 200, "users";
    Callers "callers" = 400, "unexpired callers";
    Tokens "tokens" = 200, "active registration tokens";
    Locks "locks" = 1_000, "locks";
    Revocations "revocations" = 100_000, "unexpired records of revoked credentials and of locks";
    ConfigBytes "config_bytes" = 24 << 20, "bytes of configs and their history";
    ReportBytes "report_bytes" = 128 << 20, "bytes of agents' status reports per gateway";
    AuditBytesPerDay "audit_bytes_per_day" = 64 << 20, "bytes of audit entries per day and gateway";
    ApiRequestsPerSecond "api_requests_per_second" = 100, "API requests per second and gateway";
    ApiCpuMsPerSecond "api_cpu_ms_per_second" = 50, "ms of CPU time for API requests per second and gateway";
    ApiConcurrentRequests "api_concurrent_requests" = 8, "concurrent API requests per gateway";
}

/// Limits for some of the quotas. The others are inherited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quotas(pub BTreeMap<Quota, u64>);

/// A request would take a tenant beyond a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("quota `{quota}` exceeded: the limit is {limit} {}; a global admin can raise it", quota.unit())]
pub struct QuotaExceeded {
    pub quota: Quota,
    pub limit: u64,
}

impl Quotas {
    /// Returns this limit for `quota`, or else the one in `inherited`, or else the built-in one.
    pub fn limit(&self, quota: Quota, inherited: &Self) -> u64 {
        self.0
            .get(&quota)
            .or(inherited.0.get(&quota))
            .copied()
            .unwrap_or(quota.default_limit())
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Quota {
    type Err = KeywordError;

    fn from_str(text: &str) -> Result<Self, KeywordError> {
        let found = Self::ALL
            .iter()
            .copied()
            .find(|quota| quota.as_str() == text);
        found.ok_or_else(|| KeywordError {
            found: text.to_owned(),
            expected: Self::ALL.iter().map(|quota| quota.as_str()).collect(),
        })
    }
}
