//! Authenticates callers by their tokens, or by proofs and signatures made with them.

use std::sync::Arc;

use axum::http::{HeaderMap, header};
use warren_core::id::Name;
use warren_identity::{AccessKeys, bearer_secret};
use warren_protocols::{frontend::TokenProof, http::parse_token};
use warren_store::{Store, TokenOwner, clock::now_s};

use super::revocation::RevocationTracker;
use crate::{
    Principal,
    token_owner::{AuthError, to_principal},
};

/// Maximum length of a token, in bytes. Longer ones are rejected without a lookup.
pub const MAX_TOKEN_LEN: usize = 256;

/// Verifies credentials, and revokes the sessions of callers whose tokens become invalid.
#[derive(Debug)]
pub struct Authenticator {
    store: Store,
    pub revocations: Arc<RevocationTracker>,
    /// Derives S3 secret keys from token hashes.
    pub access_keys: AccessKeys,
}

impl Authenticator {
    pub fn new(store: Store, access_keys: AccessKeys) -> Self {
        Self {
            store,
            revocations: Arc::default(),
            access_keys,
        }
    }

    /// Returns the Unix time in seconds by which tokens expire, on which all gateways agree.
    pub fn now_s(&self) -> u64 {
        now_s()
    }

    /// Revalidates the tokens of connected callers. Never returns.
    pub async fn revalidate_tokens_forever(&self) {
        self.revocations.run(&self.store).await;
    }

    /// Authenticates a request by its `Proxy-Authorization` or `Authorization` header.
    pub async fn authenticate_headers(&self, headers: &HeaderMap) -> Result<Principal, AuthError> {
        let value = headers
            .get(header::PROXY_AUTHORIZATION)
            .or_else(|| headers.get(header::AUTHORIZATION));
        let token = value.and_then(parse_token).ok_or(AuthError::MissingToken)?;
        self.authenticate_token(&token).await
    }

    pub async fn authenticate_token(&self, token: &str) -> Result<Principal, AuthError> {
        // Registration tokens are JWTs.
        if token.starts_with("eyJ") {
            return Err(AuthError::RegistrationToken);
        }
        if token.len() > MAX_TOKEN_LEN || !token.starts_with(bearer_secret::PREFIX) {
            return Err(AuthError::UnknownToken);
        }
        self.authenticate_token_hash(bearer_secret::hash_secret(token))
            .await
    }

    /// Authenticates the caller with this name whose token matches a challenge response.
    pub async fn authenticate_proof(
        &self,
        name: &str,
        proof: &dyn TokenProof,
    ) -> Result<Principal, AuthError> {
        let name: Name = name.parse().map_err(|_| AuthError::InvalidProof)?;

        let view = self.store.view();
        let lookup = view.find(|records| {
            records.callers_named(&name).find(|caller| {
                let verifier = caller.scram_verifier.as_deref();
                verifier.is_some_and(|verifier| proof.verify(&caller.token_hash, verifier))
            })
        });
        let Some(caller) = lookup.await.map_err(AuthError::Store)? else {
            return Err(AuthError::InvalidProof);
        };

        to_principal(caller.token_hash, &TokenOwner::Caller(caller))
    }

    /// Authenticates a caller by a token hash from a verified S3 signature or session cookie.
    pub async fn authenticate_token_hash(&self, hash: [u8; 32]) -> Result<Principal, AuthError> {
        let found = self.store.view().find_token(&hash).await;
        let owner = found.map_err(AuthError::Store)?;
        to_principal(hash, &owner.ok_or(AuthError::UnknownToken)?)
    }
}
