//! What a token allows, according to its owner's record.

use thiserror::Error;
use warren_core::config::SourceAcl;
use warren_store::{ResourceGrant, StoreError, TokenOwner, UserRole, clock::now_s};

use crate::{CallerPermissions, Principal};

/// Why a caller could not be authenticated.
#[derive(Debug, Error)]
pub enum AuthError {
    #[error("token required; send a caller token as the password or as `Bearer TOKEN`")]
    MissingToken,
    #[error("invalid token")]
    UnknownToken,
    #[error("invalid caller name or token")]
    InvalidProof,
    #[error("this is an agent registration token; use a caller token instead")]
    RegistrationToken,
    #[error("the token for `{caller}` has expired")]
    TokenExpired {
        caller: String,
        /// What the token used to allow. Empty for a user's token.
        grants: Box<[ResourceGrant]>,
    },
    #[error("`{caller}` has the viewer role; connecting to resources requires the operator role")]
    ViewerRole { caller: String },
    #[error("the gateway's store is unavailable")]
    Store(#[source] StoreError),
}

/// Returns what the token with this hash allows now, for new and open sessions alike.
pub(crate) fn to_principal(hash: [u8; 32], owner: &TokenOwner) -> Result<Principal, AuthError> {
    let expires_s = owner.expires_s(&hash);
    let is_expired = expires_s <= now_s();

    match owner {
        TokenOwner::Caller(caller) if is_expired => Err(AuthError::TokenExpired {
            caller: caller.label(),
            grants: caller.allow.as_slice().into(),
        }),
        TokenOwner::Caller(caller) => Ok(caller.as_ref().into()),
        TokenOwner::User(user) if is_expired => Err(AuthError::TokenExpired {
            caller: user.label(),
            grants: Box::default(),
        }),
        TokenOwner::User(user) if user.role < UserRole::Operator => Err(AuthError::ViewerRole {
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
