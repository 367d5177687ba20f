//! Why a caller could not get a dedicated port.

use std::time::Duration;

use thiserror::Error;
use warren_core::{limits::quota::QuotaExceeded, settings::config_reader::format_duration};
use warren_gateway_config::config::PortRange;
use warren_store::StoreError;

use crate::IngressError;

/// Why a caller could not get its dedicated ports. Nothing was changed.
#[derive(Debug, Error)]
pub enum LeaseError {
    #[error(
        "the dedicated port range {range} is exhausted: every port is in use or was released in the last {}; \
         delete unused callers, try again later, or expand `ingress.dedicated_ports` in the gateway's config file",
        format_duration(*quarantine)
    )]
    Exhausted {
        range: PortRange,
        quarantine: Duration,
    },
    #[error(
        "this customer's share of the dedicated port range is exhausted: it holds {held} ports, including \
         recently released ones; delete unused callers, try again later, or expand `ingress.dedicated_ports` \
         in the gateway's config file"
    )]
    ShareExceeded { held: usize },
    #[error(transparent)]
    QuotaExceeded(#[from] QuotaExceeded),
    #[error("other gateways took the chosen ports first; try again")]
    Contended,
    #[error("another request has changed or deleted the caller; try again")]
    CallerChanged,
    #[error(
        "the store was restored, so ports come only from a reserve, which has none for this request; try again \
         later, or ask a global admin to accept the restore"
    )]
    StoreRestored,
    #[error(transparent)]
    Bind(IngressError),
    #[error(transparent)]
    Store(#[from] StoreError),
}
