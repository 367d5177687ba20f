//! Creates the initial admin user and resets its token.

#![allow(clippy::disallowed_methods, reason = "runs before serving")]

use std::{
    fs,
    path::{Path, PathBuf},
};

use rand::RngExt;
use tracing::{info, warn};
use warren_core::id::{Name, UserId};
use warren_fs::text_file;
use warren_identity::{bearer_secret, owner_only_file};
use warren_store::{
    Scope, Store, StoreError, StoreLocation, UserRecord, UserRole, UserToken, clock::now_s,
};

use super::{SetupError, io_error, local_admin_entry};
use crate::config::GatewayConfig;

/// Name of the file in the data directory that holds the token of the user [`ADMIN_NAME`].
pub(super) const TOKEN_FILE: &str = "admin.token";
const ADMIN_NAME: &str = "admin";

/// Creates the initial admin user if there are no users yet.
pub(super) async fn create_initial_admin(
    store: &Store,
    token_path: &Path,
) -> Result<(), SetupError> {
    if !list_users(store).await?.is_empty() {
        return Ok(());
    }

    // Write the file first: a crash in between must not leave a user with an unknown token.
    let hash = write_new_token(token_path)?;
    match store.users().create(&new_admin_record(hash)).await {
        Ok(()) => {
            info!(path = %token_path.display(), "created the admin user and wrote its token file")
        }
        // Another gateway on the same store created the user first, so this token is not valid.
        Err(StoreError::AlreadyExists { .. }) => {
            fs::remove_file(token_path).map_err(io_error("remove", token_path))?;
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Gives the user `admin` the token in `path`, unless a user has it already or it was revoked. The
/// previous token stops working.
pub(super) async fn set_admin_token(store: &Store, path: &Path) -> Result<(), SetupError> {
    let text = text_file::read(path).map_err(io_error("read admin token file", path))?;
    let token = text.trim();
    if !bearer_secret::is_well_formed(token) {
        return Err(SetupError::InvalidAdminToken {
            path: path.to_owned(),
        });
    }

    let hash = bearer_secret::hash_secret(token);
    let is_in_use = list_users(store)
        .await?
        .iter()
        .any(|user| user.matching_token_expiry(|own| *own == hash).is_some());
    if is_in_use {
        return Ok(());
    }

    match replace_admin_token(store, hash).await {
        Ok(()) => {
            info!(path = %path.display(), "set the admin user's token from a file");
        }
        // Another gateway on the same store has just done this.
        Err(StoreError::AlreadyExists { .. }) => {}
        Err(StoreError::TokenRevoked) => {
            warn!(path = %path.display(), "ignoring the admin token file because its token has been revoked; put a new token in it");
        }
        // Sessions do not depend on the token.
        Err(error @ StoreError::Unavailable { .. }) => {
            warn!(%error, "failed to set the admin user's token; restart the gateway when the store is writable");
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Resets the token of the user `admin`, writes it to `admin.token` in the data directory, and
/// returns that path. The old token stops working immediately. If needed, the user is recreated or
/// its admin role is restored. Safe to call while gateways are running.
///
/// No authentication is required, because write access to the store already grants full control.
///
/// # Errors
///
/// Fails if the store does not exist, or if the store or the token file cannot be written.
pub async fn reset_admin_token(config: &GatewayConfig) -> Result<PathBuf, SetupError> {
    if let StoreLocation::Sqlite(path) = &config.store
        && !path.exists()
    {
        return Err(SetupError::NotInitialized { path: path.clone() });
    }
    let store = Store::open_existing(&config.store).await?;
    let token_path = config.data_dir.join(TOKEN_FILE);

    // The store must not get a token that cannot be saved. And until the store has the new token,
    // the file may be the only copy of the one that works.
    let new_path = token_path.with_added_extension("new");
    let hash = write_new_token(&new_path)?;
    if let Err(error) = replace_admin_token(&store, hash).await {
        drop(fs::remove_file(&new_path));
        return Err(error.into());
    }
    fs::rename(&new_path, &token_path).map_err(io_error("replace", &token_path))?;

    store.close().await;
    Ok(token_path)
}

async fn list_users(store: &Store) -> Result<Vec<UserRecord>, StoreError> {
    let read = store.users().list().await;
    store
        .view()
        .or_cached(read, |records| Some(records.users()))
}

async fn replace_admin_token(store: &Store, hash: [u8; 32]) -> Result<(), StoreError> {
    let entry = local_admin_entry("users.reset-token", ADMIN_NAME);
    store
        .audited(entry)
        .users()
        .upsert(&new_admin_record(hash))
        .await
}

/// Generates a token, writes it to `path` and returns its hash.
fn write_new_token(path: &Path) -> Result<[u8; 32], SetupError> {
    let token = bearer_secret::generate_secret();
    owner_only_file::write_private(path, format!("{token}\n").as_bytes())
        .map_err(SetupError::AdminToken)?;
    Ok(bearer_secret::hash_secret(&token))
}

fn new_admin_record(hash: [u8; 32]) -> UserRecord {
    let name: Name = ADMIN_NAME.parse().expect("the default admin name is valid");
    let id = UserId::from_random(rand::rng().random());
    let created_s = now_s();
    UserRecord {
        id,
        name,
        sso_name: None,
        role: UserRole::Admin,
        scope: Scope::All,
        created_s,
        token: UserToken {
            hash,
            created_s,
            expires_s: None,
        },
        previous_token: None,
        creator: None,
    }
}
