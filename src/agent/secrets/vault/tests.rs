//! Tests against a fake Vault server. The cluster tests use a real one.

use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use axum::{
    Json, Router,
    extract::State,
    http::{HeaderMap, StatusCode, header::LOCATION},
    routing::get,
};
use tokio::{net::TcpListener, sync::Semaphore};

use super::*;
use crate::config::{LocalSecret, VaultAuthMethod};

/// Counts the credentials that it issues, and delays each response until it gets a permit.
struct FakeVault {
    issued: AtomicUsize,
    permits: Semaphore,
}

async fn start_server(routes: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, routes).await });
    format!("http://{at}")
}

/// Creates a client with token auth and one secret at `reference`.
fn client_with_secret(
    address: &str,
    folder: &tempfile::TempDir,
    reference: &str,
) -> (VaultClient, VaultSecretRef) {
    let token = folder.path().join("token");
    std::fs::write(&token, "the-token\n").unwrap();
    let vault_config = VaultConfig {
        address: address.parse().unwrap(),
        ca: None,
        namespace: Some("team-a".to_owned()),
        auth_method: VaultAuthMethod::Token,
        auth_mount: None,
        role: None,
        credential: Some(SecretSource::File(token)),
        proxy: None,
    };
    let reference: VaultSecretRef = reference.parse().unwrap();
    let local = BTreeMap::from([(
        "db".parse().unwrap(),
        LocalSecret::for_test(SecretSource::Vault(reference.clone())),
    )]);
    let config = Arc::new(SecretsConfig {
        local,
        site_key: None,
        vault: Some(Arc::new(vault_config)),
    });
    let mut client = VaultClient::new(move || config.clone());
    Arc::get_mut(&mut client.0).unwrap().timeouts.lookup = Duration::from_millis(100);
    (client, reference)
}

async fn issue_credentials(State(vault): State<Arc<FakeVault>>) -> Json<Value> {
    let number = vault.issued.fetch_add(1, SeqCst);
    vault.permits.acquire().await.unwrap().forget();
    let data = json!({ "username": format!("v-{number}"), "password": "made" });
    Json(
        json!({ "lease_id": "database/creds/app/x", "lease_duration": 60, "renewable": true, "data": data }),
    )
}

#[tokio::test]
async fn concurrent_lookups_share_one_dynamic_credential() {
    let vault = Arc::new(FakeVault {
        issued: AtomicUsize::new(0),
        permits: Semaphore::new(0),
    });
    let lookup_self = || async { Json(json!({ "data": { "ttl": 0 } })) };
    let routes = Router::new()
        .route("/v1/database/creds/app", get(issue_credentials))
        .with_state(vault.clone());
    let routes = routes.route("/v1/auth/token/lookup-self", get(lookup_self));
    let folder = tempfile::tempdir().unwrap();
    let (client, reference) =
        client_with_secret(&start_server(routes).await, &folder, "database/creds/app");
    let all = (0..50).map(|_| client.get(&reference, Freshness::Cached));
    for secret in futures_util::future::join_all(all).await {
        assert_eq!(secret.unwrap_err().to_string(), "timed out");
    }
    vault.permits.add_permits(9);
    let secret = timeout(Duration::from_secs(10), async {
        loop {
            if let Ok(secret) = client.get(&reference, Freshness::Cached).await {
                break secret;
            }
        }
    });
    let secret = secret.await.unwrap();
    assert_eq!(
        (secret.user(), secret.as_slice()),
        (Some("v-0"), &b"made"[..])
    );
    // A rejected login does not immediately create another user.
    assert_eq!(
        client
            .get(&reference, Freshness::Refreshed)
            .await
            .unwrap()
            .user(),
        Some("v-0")
    );
    assert_eq!(vault.issued.load(SeqCst), 1);
}

/// Looks up a secret until the request to Vault has finished, which can outlast one lookup.
async fn finished_lookup(
    client: &VaultClient,
    reference: &VaultSecretRef,
) -> Result<SecretValue, SourceError> {
    let finished = async {
        loop {
            match client.get(reference, Freshness::Cached).await {
                Err(error) if error.to_string() == "timed out" => tokio::task::yield_now().await,
                result => break result,
            }
        }
    };
    timeout(Duration::from_secs(30), finished).await.unwrap()
}

#[tokio::test]
async fn standby_redirect_repeats_original_request() {
    let echo_headers = |headers: HeaderMap| async move {
        let message = |name: &str| headers.get(name).unwrap().to_str().unwrap().to_owned();
        let seen = format!(
            "{} {}",
            message("x-vault-token"),
            message("x-vault-namespace")
        );
        Json(json!({ "data": { "password": seen } }))
    };
    let routes = Router::new()
        .route("/v1/kv/orders", get(echo_headers))
        .route("/v1/auth/token/lookup-self", get(echo_headers));
    let active = start_server(routes).await;
    let folder = tempfile::tempdir().unwrap();
    let standby = |to: String| {
        let redirect = move || async move { (StatusCode::TEMPORARY_REDIRECT, [(LOCATION, to)]) };
        start_server(Router::new().fallback(redirect))
    };
    let address = standby(format!("{active}/v1/sys/seal")).await;
    let (client, reference) = client_with_secret(&address, &folder, "kv/orders#password");
    assert_eq!(
        finished_lookup(&client, &reference)
            .await
            .unwrap()
            .as_slice(),
        b"the-token team-a"
    );

    let elsewhere = standby("https://127.0.0.1:1/v1/kv/orders".to_owned()).await;
    let (client, reference) = client_with_secret(&elsewhere, &folder, "kv/orders#password");
    let message = finished_lookup(&client, &reference)
        .await
        .unwrap_err()
        .to_string();
    assert!(message.contains("redirected to"), "{message}");
}

#[tokio::test]
async fn path_read_with_earlier_settings_is_not_refreshed() {
    let folder = tempfile::tempdir().unwrap();
    let (mut client, reference) = client_with_secret("http://127.0.0.1:1", &folder, "kv/db");
    let (reloaded, _) = client_with_secret("http://127.0.0.1:2", &folder, "kv/db");
    client.entry_for(&reference).unwrap();
    client.evict_unconfigured_paths();
    assert_eq!(client.entries().len(), 1);

    Arc::get_mut(&mut client.0).unwrap().config = reloaded.0.config.clone();
    client.evict_unconfigured_paths();
    assert!(client.entries().is_empty());
}
