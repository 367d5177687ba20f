//! Authenticates callers by their tokens, or by proofs and signatures made with them.

use std::sync::Arc;

use axum::http::{HeaderMap, header};
use warren_core::{config::SourceAcl, id::Name};
use warren_identity::{AccessKeys, bearer_secret};
use warren_protocols::{frontend::TokenProof, http::parse_token};
use warren_store::{CallerRecord, Store, TokenOwner, UserRole, clock::now_s};

use super::{error::CallerError, revocation::RevocationTracker};
use crate::access::{CallerPermissions, Principal};

/// Maximum length of a token, in bytes. Longer ones are rejected without a lookup.
pub(super) const MAX_TOKEN_LEN: usize = 256;

/// Verifies credentials, and revokes the sessions of callers whose tokens become invalid.
#[derive(Debug)]
pub(super) struct Authenticator {
    store: Store,

    pub(super) revocations: Arc<RevocationTracker>,
    /// Derives S3 secret keys from token hashes.
    pub(super) access_keys: AccessKeys,
}

impl Authenticator {
    pub(super) fn new(store: Store, access_keys: AccessKeys) -> Self {
        Self {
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
        self.authenticate_token_hash(bearer_secret::hash_secret(token))
            .await
    }

    /// Authenticates the caller with this name whose token matches a challenge response.
    pub(super) async fn authenticate_proof(
        &self,
        name: &str,
        proof: &dyn TokenProof,
    ) -> Result<Principal, CallerError> {
        let name: Name = name.parse().map_err(|_| CallerError::InvalidProof)?;
        let is_proven = |caller: &Arc<CallerRecord>| {
            let verifier = caller.scram_verifier.as_deref();
            verifier.is_some_and(|verifier| proof.verify(&caller.token_hash, verifier))
        };
        let view = self.store.view();
        let found = view.find(|records| records.callers_named(&name).find(is_proven));
        let caller = found.await.map_err(CallerError::Store)?;
        let caller = caller.ok_or(CallerError::InvalidProof)?;
        to_principal(caller.token_hash, &TokenOwner::Caller(caller))
    }

    /// Authenticates a caller by a token hash from a verified S3 signature or session cookie.
    pub(super) async fn authenticate_token_hash(
        &self,
        hash: [u8; 32],
    ) -> Result<Principal, CallerError> {
        let found = self.store.view().find_token(&hash).await;
        let owner = found.map_err(CallerError::Store)?;
        to_principal(hash, &owner.ok_or(CallerError::UnknownToken)?)
    }
}

/// Returns what the token with this hash allows now, for new and open sessions alike.
pub(super) fn to_principal(hash: [u8; 32], owner: &TokenOwner) -> Result<Principal, CallerError> {
    let expires_s = owner.expires_s(&hash);
    let is_expired = expires_s <= now_s();
    match owner {
        TokenOwner::Caller(caller) if is_expired => Err(CallerError::TokenExpired {
            caller: caller.label(),
            grants: caller.allow.as_slice().into(),
        }),
        TokenOwner::Caller(caller) => Ok(caller.as_ref().into()),
        TokenOwner::User(user) if is_expired => Err(CallerError::TokenExpired {
            caller: user.label(),
            grants: Box::default(),
        }),
        TokenOwner::User(user) if user.role < UserRole::Operator => Err(CallerError::ViewerRole {
            caller: user.label(),
        }),
        TokenOwner::User(user) => Ok(Principal {
            name: user.label().into(),
            caller: None,
            tenant: user.scope.tenant(),
            token_hash: hash,
            networks: SourceAcl::Open,
            permissions: CallerPermissions::Scoped(user.scope.clone()),
            expires_s: Some(expires_s),
        }),
    }
}
