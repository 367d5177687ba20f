//! The errors of assigning and binding a resource's listen address.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use thiserror::Error;
use warren_core::{id::Name, limits::quota::QuotaExceeded};
use warren_gateway_config::config::PortRange;
use warren_store::StoreError;

/// Why a resource could not get a listen address.
#[derive(Debug, Error)]
pub enum IngressError {
    #[error("invalid listen address `{text}`: expected IP:PORT, such as 127.0.0.1:5432")]
    InvalidAddress { text: String },
    #[error(
        "{address} is already in use; choose another address, or use port 0 to pick a free port"
    )]
    InUse { address: SocketAddr },
    #[error(
        "{address} is already used by resource `{resource}` in this group; choose another address, or use \
         port 0 to pick a free port"
    )]
    UsedByResource { address: SocketAddr, resource: Name },
    #[error(
        "port {port} is in the range {range}, which is reserved for dedicated ports; choose another port"
    )]
    InDedicatedRange { port: u16, range: PortRange },
    #[error("{ip} is not a local address on the gateway host")]
    NotLocal { ip: IpAddr },
    #[error(
        "{address} was recently used by another resource and is quarantined until {until}; choose another \
         address, or ask a global admin to assign this one"
    )]
    Quarantined { address: SocketAddr, until: String },
    #[error(
        "{address} belonged to a resource whose clients send tokens, so it cannot be used for a TCP resource; choose \
         another address, or ask a global admin to assign this one"
    )]
    CarriedTokens { address: SocketAddr },
    #[error(
        "changing the type of resource `{resource}` retires its address {address}, because its clients expect the old \
         protocol there; choose another port, or use port 0 to pick a free port"
    )]
    TypeChanged { address: SocketAddr, resource: Name },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(
        "no free port in the range {low}-{high}; expand `ingress.ports` in the gateway's config file"
    )]
    NoFreePort { low: u16, high: u16 },
    #[error(
        "port quota reached: this group or its customer already holds {held} ports, including quarantined \
         ports; either expand `ingress.ports` or ask a global admin to create the resource"
    )]
    ShareExceeded { held: usize },
    #[error(transparent)]
    QuotaExceeded(#[from] QuotaExceeded),
    #[error(
        "the store was restored, so ports come only from a reserve, which has none for this request; use port 0, \
         or ask a global admin to name a port or to accept the restore"
    )]
    StoreRestored,
    #[error(
        "port {port} is kept for use after a restore of the store; name a lower one, or use port 0"
    )]
    InReserve { port: u16 },
    #[error("failed to listen on {address}")]
    Bind {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
}

impl IngressError {
    /// Describes the error for a resource's status, without the advice for someone who is choosing
    /// an address.
    pub(crate) fn describe_for_status(&self) -> String {
        match self {
            Self::InUse { address } => format!("{address} is in use by another process"),
            Self::Bind { address, source } => format!("failed to listen on {address}: {source}"),
            _ => self.to_string(),
        }
    }

    /// Returns a stable code for API clients.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::InvalidAddress { .. } => "bad_address",
            Self::InUse { .. }
            | Self::UsedByResource { .. }
            | Self::InDedicatedRange { .. }
            | Self::InReserve { .. } => "address_in_use",
            Self::Quarantined { .. } | Self::CarriedTokens { .. } | Self::TypeChanged { .. } => {
                "address_quarantined"
            }
            Self::StoreRestored => "store_restored",
            Self::Store(_) => "store_unavailable",
            Self::NoFreePort { .. } | Self::ShareExceeded { .. } => "no_port_available",
            Self::QuotaExceeded(_) => "quota_exceeded",
            Self::Bind { .. } | Self::NotLocal { .. } => "listen_failed",
        }
    }
}
