//! Authenticates callers by their tokens, or by proofs and signatures made with them.

use std::sync::Arc;

use axum::http::{HeaderMap, header};
use warren_core::{config::SourceAcl, id::Name};
use warren_identity::{AccessKeys, bearer_secret};
use warren_protocols::{frontend::TokenProof, http::parse_token};
use warren_store::{CallerRecord, Store, UserRole, clock::now_s};

use super::{error::CallerError, revocation::RevocationTracker};
use crate::{
    access::{CallerPermissions, Principal},
    callers::token_lookup::{TokenLookup, TokenOwner},
};

/// Maximum length of a token, in bytes. Longer ones are rejected without a lookup.
pub(super) const MAX_TOKEN_LEN: usize = 256;

/// Verifies credentials, and revokes the sessions of callers whose tokens become invalid.
#[derive(Debug)]
pub(super) struct Authenticator {
    store: Store,
    tokens: TokenLookup,
    pub(super) revocations: Arc<RevocationTracker>,
    /// Derives S3 secret keys from token hashes.
    pub(super) access_keys: AccessKeys,
}

impl Authenticator {
    pub(super) fn new(store: Store, access_keys: AccessKeys) -> Self {
        Self {
            tokens: TokenLookup::new(store.clone()),
            store,
            revocations: Arc::default(),
            access_keys,
        }
    }

    /// Revalidates the tokens of connected callers. Never returns.
    pub(super) async fn revalidate_tokens_forever(&self) {
        self.revocations.run(&self.store).await;
    }

    /// Authenticates a request by its `Proxy-Authorization` or `Authorization` header.
    pub(super) async fn authenticate_headers(
        &self,
        headers: &HeaderMap,
    ) -> Result<Principal, CallerError> {
        let value = headers
            .get(header::PROXY_AUTHORIZATION)
            .or_else(|| headers.get(header::AUTHORIZATION));
        let token = value
            .and_then(parse_token)
            .ok_or(CallerError::MissingToken)?;
        self.authenticate_token(&token).await
    }

    pub(super) async fn authenticate_token(&self, token: &str) -> Result<Principal, CallerError> {
        // Registration tokens are JWTs.
        if token.starts_with("eyJ") {
            return Err(CallerError::RegistrationToken);
        }
        if token.len() > MAX_TOKEN_LEN || !token.starts_with(bearer_secret::PREFIX) {
            return Err(CallerError::UnknownToken);
        }
        let is_match = |stored: &[u8; 32]| bearer_secret::matches_hash(token, stored);
        self.find_principal(bearer_secret::hash_secret(token), is_match, now_s())
            .await
    }

    /// Authenticates the caller with this name whose token matches a challenge response.
    pub(super) async fn authenticate_proof(
        &self,
        name: &str,
        proof: &dyn TokenProof,
    ) -> Result<Principal, CallerError> {
        let name: Name = name.parse().map_err(|_| CallerError::InvalidProof)?;
        let is_proven = |caller: &CallerRecord| {
            let verifier = caller.scram_verifier.as_deref();
            verifier.is_some_and(|verifier| proof.verify(&caller.token_hash, verifier))
        };
        let caller = self
            .tokens
            .find_caller(&name, is_proven)
            .await
            .map_err(CallerError::Store)?;
        principal_from_caller_record(
            &caller.filter(is_proven).ok_or(CallerError::InvalidProof)?,
            now_s(),
        )
    }

    /// Authenticates a caller by a token hash from a verified S3 signature or session cookie.
    pub(super) async fn authenticate_token_hash(
        &self,
        hash: [u8; 32],
    ) -> Result<Principal, CallerError> {
        self.find_principal(hash, |stored| *stored == hash, now_s())
            .await
    }

    async fn find_principal(
        &self,
        hash: [u8; 32],
        is_match: impl Fn(&[u8; 32]) -> bool,
        now_s: u64,
    ) -> Result<Principal, CallerError> {
        // The timing of a lookup by hash reveals nothing about the token, and `is_match` takes
        // constant time.
        let user = match self.tokens.find(&hash).await {
            Ok(Some(TokenOwner::Caller(caller))) if is_match(&caller.token_hash) => {
                return principal_from_caller_record(&caller, now_s);
            }
            Ok(Some(TokenOwner::User(user))) => user,
            Ok(_) => return Err(CallerError::UnknownToken),
            // A caller that is already connected may open more connections during a store outage.
            Err(error) => {
                return self
                    .revocations
                    .connected_principal(&hash)
                    .map(Arc::unwrap_or_clone)
                    .ok_or(CallerError::Store(error));
            }
        };
        let expires_s = user
            .matching_token_expiry(&is_match)
            .ok_or(CallerError::UnknownToken)?;
        if now_s >= expires_s {
            return Err(CallerError::TokenExpired {
                caller: user.label(),
                grants: Box::default(),
            });
        }
        if user.role < UserRole::Operator {
            return Err(CallerError::ViewerRole {
                caller: user.label(),
            });
        }
        Ok(Principal {
            name: user.label().into(),
            caller: None,
            tenant: user.scope.tenant(),
            token_hash: hash,
            networks: SourceAcl::Open,
            permissions: CallerPermissions::Scoped(user.scope),
            expires_s: Some(expires_s),
        })
    }
}

fn principal_from_caller_record(
    caller: &CallerRecord,
    now_s: u64,
) -> Result<Principal, CallerError> {
    if caller.is_expired(now_s) {
        return Err(CallerError::TokenExpired {
            caller: caller.label(),
            grants: caller.allow.as_slice().into(),
        });
    }
    Ok(caller.into())
}
