//! Creates the initial admin user and resets its token.

use std::{
    fs,
    path::{Path, PathBuf},
};

use rand::Rng;
use tracing::info;
use warren_core::id::{Name, UserId};
use warren_identity::{keyfile, secret};
use warren_store::{
    Scope, Store, StoreError, StoreLocation, UserRecord, UserRole, UserToken, audit, clock::now_s,
};

use super::{SetupError, rotation::HOLDER};
use crate::config::GatewayConfig;

/// Name of the file in the data directory that holds the token of the user [`ADMIN_NAME`].
pub(super) const TOKEN_FILE: &str = "admin.token";
const NAME: &str = "admin";

/// Creates the initial admin user if there are no users yet.
pub(super) async fn first_admin(store: &Store, token_path: &Path) -> Result<(), SetupError> {
    if !store.users().list().await?.is_empty() {
        return Ok(());
    }
    // Write the file first: a crash in between must not leave a user with an unknown token.
    let hash = write_token(token_path)?;
    match store.users().create(&admin(hash)).await {
        Ok(()) => info!(path = %token_path.display(), "created the admin user and wrote its token file"),
        // Another gateway on the same store created the user first, so this token is not valid.
        Err(StoreError::Taken { .. }) => {
            fs::remove_file(token_path).map_err(|source| SetupError::Folder {
                act: "remove",
                path: token_path.to_owned(),
                source,
            })?;
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Resets the token of the user `admin`, writes it to `admin.token` in the data directory, and returns that
/// path. The old token stops working immediately. If needed, the user is recreated or its admin role is
/// restored. Safe to call while gateways are running.
///
/// No authentication is required, because write access to the store already grants full control.
///
/// # Errors
///
/// Fails if the store does not exist, or if the store or the token file cannot be written.
pub async fn new_admin_token(config: &GatewayConfig) -> Result<PathBuf, SetupError> {
    if let StoreLocation::Sqlite(path) = &config.store
        && !path.exists()
    {
        return Err(SetupError::NoGateway { path: path.clone() });
    }
    let store = Store::open_existing(&config.store).await?;
    let token_path = config.data_dir.join(TOKEN_FILE);
    let user = admin(write_token(&token_path)?);
    store.users().upsert(&user).await?;
    audit::write(&store, HOLDER, "users.reset-token", NAME, "ok").await;
    store.close().await;
    Ok(token_path)
}

/// Generates a token, writes it to `path` and returns its hash.
fn write_token(path: &Path) -> Result<[u8; 32], SetupError> {
    let token = secret::new_secret();
    keyfile::write_private(path, format!("{token}\n").as_bytes()).map_err(SetupError::AdminToken)?;
    Ok(secret::hash_secret(&token))
}

fn admin(hash: [u8; 32]) -> UserRecord {
    let name: Name = NAME.parse().expect("the default admin name is valid");
    let id = UserId::from_random(rand::rng().random());
    let created_s = now_s();
    UserRecord {
        id,
        name,
        person: None,
        role: UserRole::Admin,
        scope: Scope::All,
        created_s,
        token: UserToken { hash, created_s, expires_s: None },
        former: None,
        creator: None,
    }
}
