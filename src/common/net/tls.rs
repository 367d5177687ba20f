//! TLS: the stream type that all connections use, and a client with configurable certificate
//! verification.

mod client;
mod client_cert;
mod error;
mod legacy_cert;
mod secret_policy_verifier;
mod stream;
mod system_roots;
mod verify;

pub(crate) use client::client_config_with_current_roots;
pub use client::{
    channel_binding, client_config, connect, connect_with_client_cert, middlebox_client_config,
    tls12_client_config,
};
pub use client_cert::{ClientCertificate, ClientCertificateError};
pub use error::{TargetTlsError, TlsFailure, describe_tls_error};
pub use secret_policy_verifier::TlsPeer;
pub use stream::{EmbeddedHandshake, TlsStream, is_peer_closed};
pub use verify::{CertVerification, with_self_signed_roots};

pub use crate::transport::SocketStream;
