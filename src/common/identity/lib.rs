//! Credentials and cryptography: the gateway's CA, registration tokens, secrets at rest, and TLS
//! configuration.
//!
//! This crate opens no sockets and reads the clock only to seal a secret. It accesses only
//! private key files ([`owner_only_file`]) and the system's root certificates. The TLS provider is
//! always aws-lc, never the process default.
//!
//! The gateway runs a private CA. A new agent generates a key pair, and exchanges a registration
//! token (a signed JWT) for a short-lived certificate, which it renews when half of the validity
//! period has passed.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`registration_token`] | Authorizes a new agent to enroll |
//! | [`service_account_token`] | Authorizes a Kubernetes pod to enroll |
//! | [`key_ring`] | Holds the gateways' keys, one for each purpose |
//! | [`ca`] | Issues agent and gateway certificates |
//! | [`peer_identity`] | Identifies the peer of a connection |
//! | [`tls`] | Builds client and server TLS configurations |
//! | [`gateway_request_signing`] | Proves that a change request came from a gateway |
//! | [`revocation_proof`] | Proves that a gateway revoked an agent |
//! | [`oidc_token_validation`], [`cookie`] | Single sign-on and browser sessions |
//! | [`s3_access_key`] | Derives S3 credentials from a token |
//! | [`site_secret_encryption`] | Encrypts secrets for a site's agents |
//! | [`gateway_store_encryption`], [`bearer_secret`] | Protect the secrets in the gateway's store |
//! | [`owner_only_file`], [`permissions`] | Owner-only files on each operating system |
//!
//! Private keys are generated here, and are written only to an owner-only file or encrypted with
//! the operator key. Revocation, use counts and token generations are checked by the gateway's
//! store.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

pub mod bearer_secret;
pub mod ca;
pub mod cookie;
pub mod gateway_request_signing;
pub mod gateway_store_encryption;
pub mod key_ring;
pub mod oidc_token_validation;
pub mod owner_only_file;
pub mod peer_identity;
pub mod permissions;
pub mod private_key;
mod random;
pub mod registration_token;
pub mod revocation_proof;
pub mod s3_access_key;
pub mod service_account_token;
pub mod site_secret_encryption;
pub mod tls;

pub use ca::{AgentCsr, CaError, CaFingerprint, CertificateAuthority, IssuedCertificate, SealedCa};
pub use cookie::{BrowserSession, CookieKey};
pub use gateway_store_encryption::{OperatorKey, SealError};
pub use key_ring::KeyRing;
pub use oidc_token_validation::{IdTokenError, Jwks};
pub use peer_identity::{
    GatewayIdentity, IdentityError, PeerIdentity, UnverifiedCertificate, Validity,
};
pub use private_key::{KeyError, PrivateKey};
pub use registration_token::{TokenClaims, TokenError, TokenKey};
pub use s3_access_key::AccessKeys;
pub use site_secret_encryption::{
    OpenedSecret, SiteKey, SiteKeyError, SitePublicKey, verify_site_key_proof,
};
pub use tls::{SwappableKey, TlsError, TrustStore};
