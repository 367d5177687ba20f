//! Identifies a caller by a request's headers.

use std::sync::Arc;

use axum::http::{HeaderMap, header};
use bytes::Bytes;
use warren_core::id::Name;
use warren_identity::secret;
use warren_protocols::{
    http::parse_token,
    postgres::{Proof, Verifier},
};
use warren_store::{CallerRecord, Right, Scope, UserRole, clock::now_s};

use super::{Refused, Shared};
use crate::tokens::TokenOwner;

/// The longest token that is checked, in bytes.
const TOKEN_BYTES_MAX: usize = 256;

/// A caller with a valid token.
#[derive(Debug, Clone)]
pub(super) struct Who {
    /// The name in session records and in lists for people.
    pub(super) name: Arc<str>,
    pub(super) token_hash: [u8; 32],
    pub(super) may: Rights,
    pub(super) expires_s: Option<u64>,
}

/// What a caller may use.
#[derive(Debug, Clone)]
pub(super) enum Rights {
    Named(Arc<[Right]>),
    /// All resources of all groups in the scope, for people with a role.
    Within(Scope),
}

impl Who {
    fn of(caller: &CallerRecord, now_s: u64) -> Result<Self, Refused> {
        let name = caller.label();
        if caller.has_ended(now_s) {
            return Err(Refused::Ended { who: name });
        }
        let may = Rights::Named(caller.allow.as_slice().into());
        Ok(Self { name: name.into(), token_hash: caller.token_hash, may, expires_s: caller.expires_s })
    }
}

impl Shared {
    pub(super) async fn identify(&self, headers: &HeaderMap) -> Result<Who, Refused> {
        let token = token_of(headers).ok_or(Refused::NoToken)?;
        self.identify_token(&token).await
    }

    pub(super) async fn identify_token(&self, token: &str) -> Result<Who, Refused> {
        if token.starts_with("eyJ") {
            return Err(Refused::Registration);
        }
        if token.len() > TOKEN_BYTES_MAX || !token.starts_with(secret::PREFIX) {
            return Err(Refused::UnknownToken);
        }
        self.look_up(secret::hash_secret(token), |stored| secret::matches(token, stored), now_s()).await
    }

    /// The caller of this name that has made the proof. Gives the gateway's own proof, too.
    pub(super) async fn identify_proof(&self, name: &str, proof: &Proof) -> Result<(Who, Bytes), Refused> {
        let name: Name = name.parse().map_err(|_| Refused::WrongProof)?;
        let answer = |caller: &CallerRecord| {
            let verifier = Verifier::parse(caller.verifier.as_deref()?)?;
            proof.answer(&verifier).filter(|_| verifier.is_of(&caller.token_hash))
        };
        let found = self.tokens.find_caller(&name, |caller| answer(caller).is_some()).await;
        let caller = found.map_err(Refused::Store)?.ok_or(Refused::WrongProof)?;
        Ok((Who::of(&caller, now_s())?, answer(&caller).ok_or(Refused::WrongProof)?))
    }

    /// Identifies a caller that has signed a request with the secret key of its token.
    pub(super) async fn identify_signer(&self, hash: [u8; 32]) -> Result<Who, Refused> {
        self.look_up(hash, |stored| *stored == hash, now_s()).await
    }

    async fn look_up(
        &self,
        hash: [u8; 32],
        is_shown: impl Fn(&[u8; 32]) -> bool,
        now_s: u64,
    ) -> Result<Who, Refused> {
        // The look-up by hash tells a guesser nothing about the token, and `is_shown` takes constant time.
        let user = match self.tokens.find(&hash).await {
            Ok(Some(TokenOwner::Caller(caller))) if is_shown(&caller.token_hash) => {
                return Who::of(&caller, now_s);
            }
            Ok(Some(TokenOwner::User(user))) => user,
            Ok(_) => return Err(Refused::UnknownToken),
            // A connected caller may connect again while the store is away.
            Err(error) => return self.passes.who(&hash).ok_or(Refused::Store(error)),
        };
        let ends_s = user.end_of(&is_shown).ok_or(Refused::UnknownToken)?;
        if now_s >= ends_s {
            return Err(Refused::Ended { who: user.label() });
        }
        if user.role < UserRole::Operator {
            return Err(Refused::Viewer { who: user.label() });
        }
        Ok(Who {
            name: user.label().into(),
            token_hash: hash,
            may: Rights::Within(user.scope),
            expires_s: Some(ends_s),
        })
    }
}

/// The token of a bearer, or the password of a login. A login without a password may have the token as its
/// name.
fn token_of(headers: &HeaderMap) -> Option<String> {
    let found =
        [header::PROXY_AUTHORIZATION, header::AUTHORIZATION].into_iter().find_map(|name| headers.get(name));
    parse_token(found?)
}
