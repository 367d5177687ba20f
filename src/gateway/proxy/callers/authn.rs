//! Authenticates callers by their tokens, or by proofs and signatures made with them.

use std::{net::SocketAddr, sync::Arc};

use axum::http::{HeaderMap, header};
use warren_core::id::Name;
use warren_identity::{AccessKeys, secret};
use warren_protocols::{frontend::TokenProof, http::parse_token};
use warren_store::{CallerRecord, Store, UserRole, clock::now_s};

use super::{
    passes::{Passes, ResourceAccess},
    refused::Refused,
    who::{Rights, Who},
};
use crate::{
    sessions::Wanted,
    tokens::{TokenLookup, TokenOwner},
};

/// Maximum length of a token, in bytes. Longer ones are rejected without a lookup.
const MAX_TOKEN_LEN: usize = 256;

/// Verifies credentials, and revokes the sessions of callers whose tokens become invalid.
#[derive(Debug)]
pub(super) struct Authenticator {
    store: Store,
    tokens: TokenLookup,
    pub(super) passes: Arc<Passes>,
    /// Derives S3 secret keys from token hashes.
    pub(super) access_keys: AccessKeys,
}

impl Authenticator {
    pub(super) fn new(store: Store, access_keys: AccessKeys) -> Self {
        Self { tokens: TokenLookup::new(store.clone()), store, passes: Arc::default(), access_keys }
    }

    /// Revalidates the tokens of connected callers. Never returns.
    pub(super) async fn run_revocation(&self) {
        self.passes.watch(&self.store).await;
    }

    /// Starts watching the token of a caller that has been authorized to use `wanted`.
    pub(super) fn grant(&self, who: Who, from: SocketAddr, wanted: Wanted) -> ResourceAccess {
        ResourceAccess { pass: self.passes.enter(&who), who, from, wanted }
    }

    /// Authenticates a request by its `Proxy-Authorization` or `Authorization` header.
    pub(super) async fn identify(&self, headers: &HeaderMap) -> Result<Who, Refused> {
        let value = headers.get(header::PROXY_AUTHORIZATION).or_else(|| headers.get(header::AUTHORIZATION));
        let token = value.and_then(parse_token).ok_or(Refused::NoToken)?;
        self.identify_token(&token).await
    }

    pub(super) async fn identify_token(&self, token: &str) -> Result<Who, Refused> {
        // Registration tokens are JWTs.
        if token.starts_with("eyJ") {
            return Err(Refused::Registration);
        }
        if token.len() > MAX_TOKEN_LEN || !token.starts_with(secret::PREFIX) {
            return Err(Refused::UnknownToken);
        }
        self.look_up(secret::hash_secret(token), |stored| secret::matches(token, stored), now_s()).await
    }

    /// Authenticates the caller with this name whose token matches a challenge response.
    pub(super) async fn identify_proof(&self, name: &str, proof: &dyn TokenProof) -> Result<Who, Refused> {
        let name: Name = name.parse().map_err(|_| Refused::WrongProof)?;
        let is_proven = |caller: &CallerRecord| {
            caller.verifier.as_deref().is_some_and(|verifier| proof.verify(&caller.token_hash, verifier))
        };
        let caller = self.tokens.find_caller(&name, is_proven).await.map_err(Refused::Store)?;
        principal_of(&caller.filter(is_proven).ok_or(Refused::WrongProof)?, now_s())
    }

    /// Authenticates a caller by a token hash from a verified S3 signature or session cookie.
    pub(super) async fn identify_signer(&self, hash: [u8; 32]) -> Result<Who, Refused> {
        self.look_up(hash, |stored| *stored == hash, now_s()).await
    }

    async fn look_up(
        &self,
        hash: [u8; 32],
        is_match: impl Fn(&[u8; 32]) -> bool,
        now_s: u64,
    ) -> Result<Who, Refused> {
        // The timing of a lookup by hash reveals nothing about the token, and `is_match` takes constant time.
        let user = match self.tokens.find(&hash).await {
            Ok(Some(TokenOwner::Caller(caller))) if is_match(&caller.token_hash) => {
                return principal_of(&caller, now_s);
            }
            Ok(Some(TokenOwner::User(user))) => user,
            Ok(_) => return Err(Refused::UnknownToken),
            // A caller that is already connected may open more connections during a store outage.
            Err(error) => return self.passes.who(&hash).ok_or(Refused::Store(error)),
        };
        let expires_s = user.end_of(&is_match).ok_or(Refused::UnknownToken)?;
        if now_s >= expires_s {
            return Err(Refused::Ended { caller: user.label() });
        }
        if user.role < UserRole::Operator {
            return Err(Refused::Viewer { caller: user.label() });
        }
        Ok(Who {
            name: user.label().into(),
            token_hash: hash,
            may: Rights::Within(user.scope),
            expires_s: Some(expires_s),
        })
    }
}

fn principal_of(caller: &CallerRecord, now_s: u64) -> Result<Who, Refused> {
    let name = caller.label();
    if caller.has_ended(now_s) {
        return Err(Refused::Ended { caller: name });
    }
    let may = Rights::Named(caller.allow.as_slice().into());
    Ok(Who { name: name.into(), token_hash: caller.token_hash, may, expires_s: caller.expires_s })
}
