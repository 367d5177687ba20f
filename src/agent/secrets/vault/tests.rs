//! Tests against a fake Vault server. The cluster tests use a real one.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use axum::{
    Json, Router,
    extract::State,
    http::{HeaderMap, StatusCode, header::LOCATION},
    routing::get,
};
use tokio::{net::TcpListener, sync::Semaphore};

use super::*;
use crate::config::{LocalSecret, Method};

/// Counts the credentials that it issues, and delays each response until it gets a permit.
struct Stand {
    made: AtomicUsize,
    may: Semaphore,
}

async fn serve(routes: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, routes).await });
    format!("http://{at}")
}

/// Creates a client with token auth and one secret at `reference`.
fn agent(address: &str, folder: &tempfile::TempDir, place: &str) -> (VaultServer, VaultPlace) {
    let token = folder.path().join("token");
    std::fs::write(&token, "the-token\n").unwrap();
    let access = VaultAccess {
        address: address.parse().unwrap(),
        ca: None,
        namespace: Some("team-a".to_owned()),
        method: Method::Token,
        mount: None,
        role: None,
        credential: Some(Place::File(token)),
        proxy: None,
    };
    let place: VaultPlace = place.parse().unwrap();
    let local = BTreeMap::from([("db".parse().unwrap(), LocalSecret::for_test(Place::Vault(place.clone())))]);
    let config = Arc::new(SecretsConfig { local, site_key: None, vault: Some(Arc::new(access)) });
    (VaultServer::new(move || config.clone()), place)
}

async fn make(State(stand): State<Arc<Stand>>) -> Json<Value> {
    let number = stand.made.fetch_add(1, SeqCst);
    stand.may.acquire().await.unwrap().forget();
    let data = json!({ "username": format!("v-{number}"), "password": "made" });
    Json(json!({ "lease_id": "database/creds/app/x", "lease_duration": 60, "renewable": true, "data": data }))
}

#[tokio::test]
async fn one_user_is_made_though_many_ask_and_nobody_waits_for_it() {
    let stand = Arc::new(Stand { made: AtomicUsize::new(0), may: Semaphore::new(0) });
    let life = || async { Json(json!({ "data": { "ttl": 0 } })) };
    let routes = Router::new().route("/v1/database/creds/app", get(make)).with_state(stand.clone());
    let routes = routes.route("/v1/auth/token/lookup-self", get(life));
    let folder = tempfile::tempdir().unwrap();
    let (server, place) = agent(&serve(routes).await, &folder, "database/creds/app");
    let all = (0..50).map(|_| server.get(&place, false));
    for secret in futures_util::future::join_all(all).await {
        assert_eq!(secret.unwrap_err().to_string(), "timed out");
    }
    stand.may.add_permits(9);
    let secret = timeout(Duration::from_secs(10), async {
        loop {
            if let Ok(secret) = server.get(&place, false).await {
                break secret;
            }
        }
    });
    let secret = secret.await.unwrap();
    assert_eq!((secret.user(), secret.as_slice()), (Some("v-0"), &b"made"[..]));
    // A rejected login does not immediately create another user.
    assert_eq!(server.get(&place, true).await.unwrap().user(), Some("v-0"));
    assert_eq!(stand.made.load(SeqCst), 1);
}

#[tokio::test]
async fn a_standby_leads_to_the_active_server_with_the_same_question() {
    let answer = |headers: HeaderMap| async move {
        let told = |name: &str| headers.get(name).unwrap().to_str().unwrap().to_owned();
        let seen = format!("{} {}", told("x-vault-token"), told("x-vault-namespace"));
        Json(json!({ "data": { "password": seen } }))
    };
    let routes =
        Router::new().route("/v1/kv/orders", get(answer)).route("/v1/auth/token/lookup-self", get(answer));
    let active = serve(routes).await;
    let folder = tempfile::tempdir().unwrap();
    let standby = |to: String| {
        let moved = move || async move { (StatusCode::TEMPORARY_REDIRECT, [(LOCATION, to)]) };
        serve(Router::new().fallback(moved))
    };
    let address = standby(format!("{active}/v1/sys/seal")).await;
    let (server, place) = agent(&address, &folder, "kv/orders#password");
    assert_eq!(server.get(&place, false).await.unwrap().as_slice(), b"the-token team-a");

    let elsewhere = standby("https://127.0.0.1:1/v1/kv/orders".to_owned()).await;
    let (server, place) = agent(&elsewhere, &folder, "kv/orders#password");
    let told = server.get(&place, false).await.unwrap_err().to_string();
    assert!(told.contains("redirected to"), "{told}");
}
