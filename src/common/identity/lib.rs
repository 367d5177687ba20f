//! Credentials and cryptography: the gateway's CA, registration tokens, secrets at rest, and TLS
//! configuration.
//!
//! This crate opens no sockets and never reads the clock; callers pass `now`. It accesses only private key
//! files ([`keyfile`]) and the system's root certificates. The TLS provider is always aws-lc, never the
//! process default.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`registration_token`] | Authorizes a new agent to enroll |
//! | [`ca`] | Issues agent and gateway certificates |
//! | [`peer_identity`] | Identifies the peer of a connection |
//! | [`tls`] | Builds client and server TLS configurations |
//! | [`request_signing`] | Proves that a change request came from a gateway |
//! | [`id_token`], [`cookie`] | Single sign-on and browser sessions |
//! | [`s3_access_key`] | Derives S3 credentials from a token |
//! | [`site_key`] | Encrypts secrets for a site's agents |
//! | [`operator_key`], [`bearer_secret`] | Protect the secrets in the gateway's store |
//! | [`keyfile`], [`permissions`] | Owner-only files on each operating system |
//!
//! Private keys are generated here, and are written only to an owner-only file or encrypted with the operator
//! key. Revocation, use counts and token generations are checked by the gateway's store.

pub mod bearer_secret;
pub mod ca;
pub mod cookie;
pub mod id_token;
pub mod keyfile;
pub mod operator_key;
pub mod peer_identity;
pub mod permissions;
pub mod private_key;
mod random;
pub mod registration_token;
pub mod request_signing;
pub mod s3_access_key;
pub mod site_key;
pub mod tls;

pub use ca::{AgentCsr, CaError, CertificateAuthority, IssuedCertificate, SealedCa};
pub use cookie::{BrowserSession, CookieKey};
pub use id_token::{IdTokenError, Jwks};
pub use operator_key::{OperatorKey, SealError};
pub use peer_identity::{GatewayIdentity, IdentityError, PeerIdentity, Validity};
pub use private_key::{KeyError, PrivateKey};
pub use registration_token::{TokenClaims, TokenError, TokenKey, TokenVerifier};
pub use s3_access_key::AccessKeys;
pub use site_key::{OpenedSecret, SiteKey, SiteKeyError, SitePublicKey};
pub use tls::{SwappableKey, TlsError, TrustStore};
