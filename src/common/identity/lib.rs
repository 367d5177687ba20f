//! Identities: the gateway's certificate authority, registration tokens, secrets at rest, and the TLS
//! settings of all connections.
//!
//! No function here opens a socket or reads the clock: `now` is an argument. The only files are private ones,
//! through [`keyfile`], and the system's root certificates. [`owner`] has the differences between operating
//! systems. There is one TLS provider, aws-lc, named explicitly and never taken from the process default.
//!
//! | question | answered by |
//! |---|---|
//! | may this unknown agent enrol? | [`token`] |
//! | which certificate does it get? | [`authority`] |
//! | who is the peer of this connection? | [`leaf`] |
//! | which connections are accepted at all? | [`tls`] |
//! | does this request come from a gateway? | [`ask`] |
//! | whom has the company's login let in? | [`id_token`] |
//! | with which key does a program sign that sends no token? | [`access_key`] |
//! | how are secrets stored on disk? | [`seal`], [`keyfile`], [`secret`] |
//!
//! Architecture invariant: private keys are made here. They leave only into a private file of the same
//! process, or sealed with the operator's key. The gateway's store, not this crate, checks revocation, uses
//! and generations.

pub mod access_key;
pub mod ask;
pub mod authority;
pub mod cookie;
pub mod envelope;
pub mod id_token;
pub mod key;
pub mod keyfile;
pub mod leaf;
pub mod owner;
mod random;
pub mod seal;
pub mod secret;
pub mod tls;
pub mod token;

pub use access_key::AccessKeys;
pub use authority::{AgentRequest, Authority, AuthorityError, IssuedCertificate, SealedAuthority};
pub use cookie::{BrowserSession, CookieKey};
pub use envelope::{EnvelopeError, OpenedSecret, SiteKey, SitePublicKey};
pub use id_token::{IdTokenError, LoginKeys};
pub use key::{KeyError, PrivateKey};
pub use leaf::{GatewayIdentity, IdentityError, PeerIdentity, Validity};
pub use seal::{OperatorKey, SealError};
pub use tls::{SwappableKey, TlsError, Trust};
pub use token::{TokenClaims, TokenError, TokenKey, TokenVerifier};
