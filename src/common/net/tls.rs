//! TLS: the stream type that all connections use, and a client with configurable certificate verification.

mod client;
mod client_cert;
mod error;
mod legacy_cert;
mod peer;
mod stream;
mod verify;

pub(crate) use client::client_config;
pub use client::{connect, connect_as, end_point, older};
pub use client_cert::{OwnCertificate, OwnCertificateError};
pub use error::{TargetTlsError, TlsFailure, describe_tls_error};
pub use peer::TlsPeer;
pub use stream::{Handshake, OverSocket, TlsStream, has_ended};
pub use verify::Judgement;
