//! Serves the agent's binary to install commands.
//!
//! The site cannot verify the gateway yet, so the command checks the binary's digest instead, and
//! must not send its registration token. It sends a *download key*, which grants nothing else. That
//! key keeps unauthenticated clients from using the gateway's bandwidth, and exempts a slow download
//! from their connection deadline.

use std::{error::Error, time::Duration};

use axum::{
    Extension, Router,
    body::Body,
    extract::{Path, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use warren_fleet::{client::info::ClientInfo, metrics::count_rejected_request};

use futures_util::StreamExt;
use tokio::{fs::File, sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::ReaderStream;
use warren_control::runtime::{Releases, checksum};
use warren_core::{
    id::{Tenant, TokenId},
    release::{BinaryName, Version},
};
use warren_gateway_config::config::GatewayConfig;
use warren_identity::{KeyRing, bearer_secret};
use warren_net::{
    keyed_limiter::{KeyedLimiter, Permit},
    sampled,
};
use warren_store::{StoreError, TokenState, clock::now_s};

use super::context::EnrollmentContext;

/// Maximum number of downloads at a time. One customer can have half of them.
const MAX_DOWNLOADS: usize = 256;
/// Timeout for a whole download. It is enough for a link of 300 kbit/s.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// A binary that install commands can download.
#[derive(Debug, Clone)]
pub struct Download {
    pub(crate) name: BinaryName,
    /// In hexadecimal.
    pub(crate) sha256: String,
}

/// Returns the binaries of the version that install commands use, one for each platform.
pub async fn list_downloads(config: &GatewayConfig) -> Vec<Download> {
    let Ok(version) = config.install.version().parse::<Version>() else {
        return Vec::new();
    };
    let mut downloads = Vec::new();
    for (name, path) in Releases(&config.release_dir())
        .find_installable(&version)
        .await
    {
        match checksum(path).await {
            Ok(sha256) => downloads.push(Download { name, sha256 }),
            Err(error) => sampled!(warn, release = %name, %error, "failed to read a release"),
        }
    }
    downloads
}

/// Returns the path below which binaries can be downloaded for as long as `token` is valid.
pub fn download_path(keys: &KeyRing, token: TokenId) -> String {
    format!("/v1/downloads/{token}.{}", keys.download_secret(token))
}

fn verify_key(keys: &KeyRing, text: &str) -> Option<TokenId> {
    let (token, secret) = text.split_once('.')?;
    let token = token.parse().ok()?;
    let expected = bearer_secret::hash_secret(&keys.download_secret(token));
    bearer_secret::matches_hash(secret, &expected).then_some(token)
}

pub fn router(context: &EnrollmentContext) -> Router {
    let limiter = KeyedLimiter::fair_share(MAX_DOWNLOADS, 1);
    Router::new()
        .route("/v1/downloads/{key}/{name}", get(download))
        .with_state((context.clone(), limiter))
}

async fn download(
    State((context, limiter)): State<(EnrollmentContext, KeyedLimiter<Tenant>)>,
    Extension(client): Extension<ClientInfo>,
    Path((key, name)): Path<(String, String)>,
) -> Result<Response, (StatusCode, &'static str)> {
    let tenant = match verify_key(&context.key_ring, &key) {
        Some(token) => find_tenant(&context, token).await,
        None => Ok(None),
    };
    let tenant = tenant.map_err(|error| {
        sampled!(warn, %error, "failed to look up the group of a download");
        (
            StatusCode::SERVICE_UNAVAILABLE,
            "the store is unavailable\n",
        )
    })?;
    let Some(tenant) = tenant else {
        count_rejected_request("invalid_token");
        let message =
            "the install command has expired or was revoked; ask its sender for a new one\n";
        return Err((StatusCode::FORBIDDEN, message));
    };
    client.auth_state.mark_authenticated(Some(tenant));

    let busy = (StatusCode::TOO_MANY_REQUESTS, "too many downloads\n");
    let permit = limiter.try_acquire(tenant).map_err(|_| busy)?;

    let not_found = (
        StatusCode::NOT_FOUND,
        "this gateway does not have the binary; if it was upgraded, ask for a new install command\n",
    );
    let name: BinaryName = name.parse().map_err(|()| not_found)?;
    let dir = context.config.release_dir();
    let mut binaries = Releases(&dir).find_installable(&name.version).await;
    let path = binaries.remove(&name).ok_or(not_found)?;

    let opening = async {
        let file = File::open(path).await?;
        std::io::Result::Ok((file.metadata().await?.len(), file))
    };
    let (length, file) = opening.await.map_err(|error| {
        let error = &error as &dyn Error;
        sampled!(warn, release = %name, error, "failed to read a release");
        not_found
    })?;

    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, length.to_string()),
    ];
    Ok((headers, stream_file(file, permit)).into_response())
}

/// Returns `None` if the token has expired or was revoked, or if its group has been deleted.
async fn find_tenant(
    context: &EnrollmentContext,
    id: TokenId,
) -> Result<Option<Tenant>, StoreError> {
    let Some(token) = context.store.tokens().get(id).await? else {
        return Ok(None);
    };
    let Some(group) = context.store.groups().get(token.group).await? else {
        return Ok(None);
    };
    // An install that failed after the enrollment can be run again.
    let state = token.state(group.generation, now_s());
    let is_valid = matches!(state, TokenState::Active | TokenState::Exhausted);
    Ok(is_valid.then(|| Tenant::of_group(group.id, token.customer)))
}

/// Returns a body that ends early at [`DOWNLOAD_TIMEOUT`]. A task holds the file and the permit,
/// because nothing polls the body while its client does not read.
fn stream_file(file: File, permit: Permit<Tenant>) -> Body {
    let (sender, receiver) = mpsc::channel(1);
    let sending = async move {
        let mut parts = ReaderStream::with_capacity(file, 64 << 10);
        while let Some(part) = parts.next().await
            && sender.send(part).await.is_ok()
        {}
        drop(permit);
    };
    tokio::spawn(async move {
        if timeout(DOWNLOAD_TIMEOUT, sending).await.is_err() {
            count_rejected_request("download_timeout");
            sampled!(warn, "download of the agent's binary timed out");
        }
    });
    Body::from_stream(ReceiverStream::new(receiver))
}

#[cfg(test)]
mod tests {
    use warren_core::id::GroupId;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_download_gives_up_its_permit() {
        const LENGTH: usize = 1 << 20;
        let file = tempfile::tempfile().unwrap();
        file.set_len(LENGTH as u64).unwrap();
        let limiter = KeyedLimiter::fair_share(1, 1);
        let tenant = Tenant::Group(GroupId::from_random(1));
        let body = stream_file(file.into(), limiter.try_acquire(tenant).unwrap());

        tokio::time::sleep(DOWNLOAD_TIMEOUT / 2).await;
        assert!(limiter.try_acquire(tenant).is_err());
        tokio::time::sleep(DOWNLOAD_TIMEOUT).await;
        assert!(limiter.try_acquire(tenant).is_ok());
        assert!(axum::body::to_bytes(body, LENGTH).await.unwrap().len() < LENGTH);
    }
}
