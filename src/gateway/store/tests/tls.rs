//! Tests of TLS verification and password handling for PostgreSQL.

use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime},
};

use warren_core::message_formatting::error_chain;
use warren_identity::CertificateAuthority;

use super::*;

/// Gives the server a certificate for `localhost` from a new CA, whose certificate goes to `root`.
/// The server uses it after its next reload.
fn replace_certificate(server: &Postgres, root: &Path) {
    let authority = CertificateAuthority::generate(SystemTime::now()).unwrap();
    fs::write(root, authority.bundle_pem()).unwrap();

    let names = ["localhost".to_owned()];
    let lifetime = Duration::from_secs(3_600);
    let (issued, key) = authority
        .issue_gateway(
            GatewayId::from_random(1),
            &names,
            SystemTime::now(),
            lifetime,
        )
        .unwrap();
    let [cert_path, key_path] =
        ["server.crt", "server.key"].map(|file| server.data_dir().join(file));
    fs::write(&cert_path, &issued.pem).unwrap();
    key.save(&key_path).unwrap();
    server.chown_to_server_user(&cert_path);
    server.chown_to_server_user(&key_path);
}

/// Waits until `open` succeeds, because the server applies new settings asynchronously.
async fn open_after_reload(open: impl AsyncFn() -> Result<Store, StoreError>) -> Store {
    for _ in 0..500 {
        if let Ok(store) = open().await {
            return store;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    open().await.unwrap()
}

/// Ends the store's connections, and checks that it opens a new one.
async fn assert_reconnects(server: &Postgres, store: &Store) {
    server.sql("SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname = 't'");

    // A connection that was in use a moment ago is not checked, so it may fail once.
    if let Err(error) = store.settings().get_or_insert("k", "two").await {
        assert!(matches!(error, StoreError::Unavailable { .. }), "{error}");
        store.settings().get_or_insert("k", "two").await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn running_store_follows_a_ca_rotation() {
    let server = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root.pem");
    replace_certificate(&server, &root);
    server.sql("ALTER SYSTEM SET ssl = on");
    server.sql("SELECT pg_reload_conf()");
    server.create_database("t");

    let url = format!(
        "postgres://warren@localhost:{}/t?sslmode=verify-full&sslrootcert={}",
        server.port(),
        root.display()
    );
    let location: StoreLocation = url.parse().unwrap();
    let store = open_after_reload(|| Store::open(&location)).await;

    replace_certificate(&server, &root);
    server.sql("SELECT pg_reload_conf()");
    drop(open_after_reload(|| Store::open(&location)).await);

    assert_reconnects(&server, &store).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn connection_verifies_tls_and_hides_password() {
    let server = Postgres::start(&[
        "listen_addresses=127.0.0.1",
        "password_encryption=scram-sha-256",
    ]);
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root.pem");
    replace_certificate(&server, &root);
    let hba = "local all all trust\nhostssl all all 127.0.0.1/32 scram-sha-256\n";
    fs::write(server.data_dir().join("pg_hba.conf"), hba).unwrap();
    server.sql("ALTER ROLE warren PASSWORD 'open sesame'");
    server.sql("ALTER SYSTEM SET ssl = on");
    server.sql("SELECT pg_reload_conf()");
    server.create_database("t");

    let port = server.port();
    let url = |host: &str, more: &str| format!("postgres://warren@{host}:{port}/t?{more}");
    let open = async |url: String, password: Option<&str>| {
        let url: PostgresUrl = url.parse().unwrap();
        let url = match password {
            Some(password) => url.with_password(password.to_owned()),
            None => url,
        };
        Store::open(&StoreLocation::Postgres(url)).await
    };
    let checked = format!("sslmode=verify-full&sslrootcert={}", root.display());
    let good = Some("open sesame");
    let opened = open_after_reload(|| open(url("localhost", &checked), good)).await;
    opened.settings().get_or_insert("k", "one").await.unwrap();
    drop(opened);

    let rejected = open(url("localhost", &checked), Some("shut sesame"))
        .await
        .unwrap_err();
    assert!(matches!(rejected, StoreError::Open { .. }), "{rejected:?}");
    let output = format!("{rejected:?} {}", server.log());
    assert!(
        !output.contains("shut sesame") && !format!("{rejected}").contains("sesame"),
        "{output}"
    );
    let other_name = open(url("127.0.0.1", &checked), good).await;
    let other_name = error_chain(&other_name.unwrap_err());
    assert!(
        other_name.contains("does not match the hostname `127.0.0.1` (it is valid for "),
        "{other_name}"
    );
    let unknown_root = open(url("localhost", "sslmode=verify-full"), good).await;
    let unknown_root = error_chain(&unknown_root.unwrap_err());
    assert!(
        unknown_root.contains("untrusted CA; if it uses a private CA, set `sslrootcert`"),
        "{unknown_root}"
    );
    let plain = open(url("localhost", "sslmode=disable"), good).await;
    assert!(plain.is_err(), "the server requires TLS");

    // A running store picks up a rotated password.
    let file = dir.path().join("password");
    fs::write(&file, "open sesame\n").unwrap();
    let with_file = url("localhost", &checked)
        .parse::<PostgresUrl>()
        .unwrap()
        .with_password_file(file.clone());
    let store = Store::open(&StoreLocation::Postgres(with_file))
        .await
        .unwrap();
    fs::write(&file, "new sesame\n").unwrap();
    server.sql("ALTER ROLE warren PASSWORD 'new sesame'");
    assert_reconnects(&server, &store).await;
}
