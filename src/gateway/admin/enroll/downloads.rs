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
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use futures_util::StreamExt;
use tokio::{fs::File, sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::ReaderStream;
use warren_control::runtime::{Releases, checksum};
use warren_core::{
    group::signed::{SigningKey, VerifyingKey},
    id::{GroupId, Tenant},
    release::{BinaryName, Version},
};
use warren_gateway_config::config::GatewayConfig;
use warren_identity::TokenKey;
use warren_net::{
    keyed_limiter::{KeyedLimiter, Permit},
    sampled,
};
use warren_proxy::{client::info::ClientInfo, metrics::count_rejected_request};
use warren_store::{StoreError, clock::now_s};

use crate::AdminContext;

/// Maximum number of downloads at a time. One customer can have half of them.
const MAX_DOWNLOADS: usize = 256;
/// Timeout for a whole download. It is enough for a link of 300 kbit/s.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// A binary that install commands can download.
#[derive(Debug, Clone)]
pub(crate) struct Download {
    pub(crate) name: BinaryName,
    /// In hexadecimal.
    pub(crate) sha256: String,
}

/// Returns the binaries of the version that install commands use, one for each platform.
pub(crate) async fn list_downloads(config: &GatewayConfig) -> Vec<Download> {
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

/// Returns the path below which the agents of `group` can download binaries until `expires_s`.
pub(crate) fn download_path(key: &TokenKey, group: GroupId, expires_s: u64) -> String {
    let claims = format!("{group}.{expires_s}");
    let signature = BASE64_URL_SAFE_NO_PAD.encode(key.sign(&signing_input(&claims)));
    format!("/v1/downloads/{claims}.{signature}")
}

fn signing_input(claims: &str) -> Vec<u8> {
    format!("warren download\0{claims}").into_bytes()
}

/// Returns the group of a download key that is valid now.
fn verify_key(key: &TokenKey, text: &str) -> Option<GroupId> {
    let (claims, signature) = text.rsplit_once('.')?;
    let (group, expires_s) = claims.split_once('.')?;
    let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).ok()?;
    let is_valid = now_s() < expires_s.parse().ok()?
        && VerifyingKey::verify(key, &signing_input(claims), &signature);
    group.parse().ok().filter(|_| is_valid)
}

pub(crate) fn router(context: &AdminContext) -> Router {
    let limiter = KeyedLimiter::fair_share(MAX_DOWNLOADS, 1);
    Router::new()
        .route("/v1/downloads/{key}/{name}", get(download))
        .with_state((context.clone(), limiter))
}

async fn download(
    State((context, limiter)): State<(AdminContext, KeyedLimiter<Tenant>)>,
    Extension(client): Extension<ClientInfo>,
    Path((key, name)): Path<(String, String)>,
) -> Result<Response, (StatusCode, &'static str)> {
    let tenant = match verify_key(&context.token_key, &key) {
        Some(group) => find_tenant(&context, group).await,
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
        let message = "the install command has expired; create a new registration token\n";
        return Err((StatusCode::FORBIDDEN, message));
    };
    client.auth_state.mark_authenticated(Some(tenant));
    let busy = (StatusCode::TOO_MANY_REQUESTS, "too many downloads\n");
    let permit = limiter.try_acquire(tenant).map_err(|_| busy)?;
    let not_found = (
        StatusCode::NOT_FOUND,
        "this gateway does not have the binary; if it was upgraded, create a new registration token\n",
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

/// Returns `None` if the group has been deleted.
async fn find_tenant(context: &AdminContext, id: GroupId) -> Result<Option<Tenant>, StoreError> {
    let directory = context.registry.directory();
    if directory.is_stored(id) {
        return Ok(Some(directory.tenant(id)));
    }
    // A peer gateway may have just created it.
    let group = context.store.groups().get(id).await?;
    Ok(group.map(|group| Tenant::of_group(id, group.customer.map(|customer| customer.id))))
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
