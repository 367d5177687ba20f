//! The first admin, and how to get a new token when its token is lost.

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

/// In the data folder; holds the token of [`NAME`].
pub(super) const TOKEN_FILE: &str = "admin.token";
const NAME: &str = "admin";

/// Creates the first admin if there is no user yet.
pub(super) async fn first_admin(store: &Store, token_path: &Path) -> Result<(), SetupError> {
    if !store.users().list().await?.is_empty() {
        return Ok(());
    }
    // Write the file first: a crash in between must not leave a user with an unknown token.
    let hash = write_token(token_path)?;
    match store.users().create(&admin(hash)).await {
        Ok(()) => info!(path = %token_path.display(), "created the admin user and wrote its token file"),
        // Another gateway on the same store was faster, so this file's token is useless.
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

/// Gives the user `admin` a new token, writes it to `admin.token` in the data folder, and returns that path.
/// The old token is invalid at once. Creates the user, or makes it an admin again, if needed. Works while a
/// gateway runs.
///
/// This needs no token: a program that can write the store can change anything in it.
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

/// Writes a new token; returns its hash.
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
