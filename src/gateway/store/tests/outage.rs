//! Tests of database outages and timeouts.

use std::time::Duration;

use futures_util::future::join_all;
use sqlx::{Connection, Executor, PgConnection};
use warren_core::message_formatting::error_chain;
use warren_testkit::PgBouncer;

use super::*;
use crate::captured_log::CapturedLog;

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn store_reports_outage_and_reconnects() {
    let server = Postgres::start(&[]);
    let location = create_database(&server);
    let store = Store::open(&location).await.unwrap();
    store.settings().get_or_insert("k", "one").await.unwrap();

    server.stop();
    let error = store.settings().get("k").await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable { .. }), "{error:?}");
    let error = store
        .settings()
        .get_or_insert("k", "two")
        .await
        .unwrap_err();
    assert!(matches!(error, StoreError::Unavailable { .. }), "{error:?}");
    let at_start = Store::open(&location).await.unwrap_err();
    assert!(
        matches!(at_start, StoreError::OpenUnavailable { .. }),
        "{at_start:?}"
    );

    server.launch();
    assert_eq!(
        store.settings().get_or_insert("k", "two").await.unwrap(),
        "one"
    );
    assert_eq!(
        store.settings().get("k").await.unwrap().as_deref(),
        Some("one")
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn canceled_transaction_does_not_block_others() {
    let fixture = TestStore::postgres().await;
    let canceled = async {
        // Drop the future halfway, as happens when a client disconnects.
        tokio::select! {
            biased;
            done = fixture.store.settings().get_or_insert("a", "1") => drop(done),
            () = tokio::task::yield_now() => {}
        }
    };
    canceled.await;
    assert_eq!(
        fixture
            .store
            .settings()
            .get_or_insert("b", "2")
            .await
            .unwrap(),
        "2"
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn statement_timeout_is_reported_as_unavailable() {
    let server = shared_server();
    let location = create_database(&server);
    let store = Store::open(&location).await.unwrap();
    let mut other = PgConnection::connect(&location.to_string()).await.unwrap();
    other.execute("BEGIN").await.unwrap();
    other.execute("LOCK TABLE settings").await.unwrap();
    other.execute("LOCK TABLE changes").await.unwrap();
    // A lock timeout is a response, and so not a stall.
    store.database.probe_write().await.unwrap_err();
    let late = store.settings().get("k").await.unwrap_err();
    assert!(matches!(late, StoreError::Unavailable { .. }), "{late:?}");
}

async fn open_url(url: &str) -> Result<Store> {
    let location: StoreLocation = url.parse().unwrap();
    Store::open(&location).await
}

#[tokio::test]
async fn url_error_has_the_reason_but_not_the_password() {
    let opened = open_url("postgres://ann:secret@one,two:port/warren").await;
    let error = error_chain(&opened.unwrap_err());
    assert!(
        error.contains("invalid port number") && !error.contains("secret"),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn pooler_in_transaction_mode_is_refused() {
    let server = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let settings = "pool_mode = transaction\nauth_type = trust";
    let pooler = PgBouncer::start_with(&server, "warren", "", settings);
    let url = format!("postgres://warren@{}/postgres", pooler.address());
    let error = error_chain(&open_url(&url).await.unwrap_err());
    assert!(error.contains("use session mode"), "{error}");
}

/// Makes more reads at once than the pool has connections.
async fn assert_reads_succeed_together(store: &Store) {
    let settings = store.settings();
    for read in join_all((0..40).map(|_| settings.get("k"))).await {
        read.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn requests_share_the_connections_that_a_full_pooler_grants() {
    // The first limit makes further clients wait, and the second rejects them.
    for limit in ["default_pool_size = 2", "max_client_conn = 4"] {
        let server = Postgres::start(&["listen_addresses=127.0.0.1"]);
        let settings = format!("{limit}\nauth_type = trust");
        let pooler = PgBouncer::start_with(&server, "warren", "", &settings);
        let url = format!("postgres://warren@{}/postgres", pooler.address());

        assert_reads_succeed_together(&open_url(&url).await.unwrap()).await;
    }
}

/// Opens a store as the role `limited`, with a URL that lists the server `times` times.
async fn open_as_limited_role(server: &Postgres, times: usize) -> Store {
    server.sql("CREATE ROLE limited LOGIN");
    server.sql("CREATE DATABASE limited OWNER limited");

    let hosts = vec![format!("127.0.0.1:{}", server.port()); times].join(",");
    let url = format!("postgres://limited@{hosts}/limited");
    open_url(&url).await.unwrap()
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn requests_share_the_connections_that_a_full_server_grants() {
    for hosts in [1, 2] {
        let server = Postgres::start(&["listen_addresses=127.0.0.1"]);
        let store = open_as_limited_role(&server, hosts).await;

        server.sql("ALTER ROLE limited CONNECTION LIMIT 0");
        assert_reads_succeed_together(&store).await;

        // Without any connection, the store really is unavailable.
        store.database.close_idle_connections().await;
        let error = store.settings().get("k").await.unwrap_err();
        assert!(matches!(error, StoreError::Unavailable { .. }), "{error:?}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn rejected_login_is_logged_once_while_open_connections_serve_requests() {
    let server = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let store = open_as_limited_role(&server, 1).await;
    let database = &store.database;
    database.close_idle_connections().await;
    let only = database.acquire("test").await.unwrap();
    server.sql("ALTER ROLE limited NOLOGIN");

    let log = CapturedLog::start("warn");
    let count_lines = || log.text().matches("not permitted to log in").count();
    let return_after_rejection = async {
        let logged = async {
            while count_lines() == 0 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let logged = tokio::time::timeout(Duration::from_secs(60), logged).await;
        logged.expect("the rejection is logged");
        drop(only);
    };
    tokio::join!(
        assert_reads_succeed_together(&store),
        return_after_rejection
    );
    assert_eq!(count_lines(), 1);

    // Without any connection, the request itself reports the reason.
    database.close_idle_connections().await;
    let error = error_chain(&store.settings().get("k").await.unwrap_err());
    assert!(error.contains("not permitted to log in"), "{error}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn pool_grows_even_if_the_request_gets_another_connection_first() {
    let server = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let store = open_as_limited_role(&server, 1).await;
    let observer_url = create_database(&server).to_string();
    let mut observer = PgConnection::connect(&observer_url).await.unwrap();
    let database = &store.database;
    database.close_idle_connections().await;
    let first = database.acquire("test").await.unwrap();

    // The second request starts to open a connection, and then gets the first one.
    let (second, ()) = tokio::join!(biased; database.acquire("test"), async { drop(first) });
    let _second = second.unwrap();

    // Each connection takes this lock last.
    let locks = "SELECT pid FROM pg_locks WHERE locktype = 'advisory'";
    let opened = async {
        while observer.fetch_all(locks).await.unwrap().len() != 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let opened = tokio::time::timeout(Duration::from_secs(60), opened).await;
    opened.expect("the connection opens");

    server.sql("ALTER ROLE limited CONNECTION LIMIT 0");
    database.acquire("test").await.unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn url_with_several_hosts_follows_the_writable_one() {
    let first = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let second = Postgres::start(&["listen_addresses=127.0.0.1"]);
    open_url(&first.create_database("w"))
        .await
        .unwrap()
        .close()
        .await;
    first.sql("ALTER DATABASE w SET default_transaction_read_only = on");
    second.create_database("w");
    let url = format!(
        "postgres://warren@127.0.0.1:{},127.0.0.1:{}/w?target_session_attrs=read-write",
        first.port(),
        second.port()
    );
    let store = open_url(&url).await.unwrap();
    store.settings().set("k", "one").await.unwrap();

    store.database.close_idle_connections().await;
    second.stop();
    let error = error_chain(&store.settings().get("k").await.unwrap_err());
    assert!(error.contains("no host accepts writes"), "{error}");
    first.sql("ALTER DATABASE w RESET default_transaction_read_only");
    store.settings().set("k", "two").await.unwrap();
}

pub(super) fn cache_in(dir: &tempfile::TempDir) -> StoreCacheConfig {
    StoreCacheConfig {
        path: dir.path().join("cache"),
        max_age: Duration::from_secs(1_000),
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn view_answers_for_an_unreachable_store_but_not_for_a_change() {
    let server = Postgres::start(&[]);
    let dir = tempfile::tempdir().unwrap();
    let location = create_database(&server);
    let cache = cache_in(&dir);
    let first = Store::open_with_cache(&location, &cache).await.unwrap();
    first.settings().get_or_insert("k", "one").await.unwrap();
    drop(
        StoreMonitor::start(first, location.clone(), cache.clone())
            .await
            .unwrap(),
    );

    server.stop();
    let stopped_at = std::time::Instant::now();
    let disabled = StoreCacheConfig {
        max_age: Duration::ZERO,
        ..cache.clone()
    };
    let error = Store::open_with_cache(&location, &disabled)
        .await
        .unwrap_err();
    assert!(
        matches!(error, StoreError::OpenUnavailable { .. }),
        "{error:?}"
    );
    let store = Store::open_with_cache(&location, &cache).await.unwrap();
    assert!(matches!(store.health(), StoreHealth::Unreachable { .. }));
    assert!(store.view().read_at().unwrap().into_std() < stopped_at);
    store.settings().get("k").await.unwrap_err();
    assert_eq!(
        store.read_setting("k").await.unwrap().as_deref(),
        Some("one")
    );
    let entry = audit_writer::new_entry("admin", "test", "k", "ok");
    store.audited(entry).read_setting("k").await.unwrap_err();
    let unknown = store.read_group(GroupId::from_random(1)).await;
    assert!(unknown.is_err(), "not read is not missing");

    server.launch();
    let monitor = tokio::spawn(
        StoreMonitor::start(store.clone(), location, cache)
            .await
            .unwrap()
            .run(),
    );
    wait_for_health(&store, StoreHealth::Available).await;
    store
        .settings()
        .get_or_insert("other", "two")
        .await
        .unwrap();
    monitor.abort();
}

async fn wait_for_health(store: &Store, wanted: StoreHealth) {
    let mut health = store.watch_health();
    let reached = health.wait_for(|health| *health == wanted);
    drop(
        tokio::time::timeout(Duration::from_secs(60), reached)
            .await
            .unwrap()
            .unwrap(),
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn lost_standby_fails_only_writes_and_leaks_no_backends() {
    let server = Postgres::start(&[
        "synchronous_commit=on",
        "max_wal_senders=1",
        "wal_level=replica",
    ]);
    let set_standby = |name: &str| {
        server.sql(&format!(
            "ALTER SYSTEM SET synchronous_standby_names = '{name}'"
        ));
        server.sql("SELECT pg_reload_conf()");
    };
    let dir = tempfile::tempdir().unwrap();
    let location = create_database(&server);
    let mut observer = PgConnection::connect(&location.to_string()).await.unwrap();
    let store = Store::open(&location).await.unwrap();
    let monitor = StoreMonitor::start(store.clone(), location, cache_in(&dir))
        .await
        .unwrap();
    let monitor = tokio::spawn(monitor.run());

    set_standby("lost");
    wait_for_health(&store, StoreHealth::Stalled).await;
    let refused = store.settings().set("k", "one").await.unwrap_err();
    assert!(format!("{refused:?}").contains("stalled"), "{refused:?}");

    // These stand for writes that began before the stall was noticed.
    let unaware = store.database.ignoring_health();
    let insert = "INSERT INTO changes (source) VALUES ('test')";
    let writes = (0..20).map(|_| db::sql("write", insert).execute(&unaware));
    let writes = join_all(writes);
    let (written, read) = futures_util::future::join(writes, store.changes().poll()).await;
    assert!(written.iter().all(|result| result.is_err()));
    read.unwrap();
    let waiting =
        "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE '%test%'";
    let terminated = async {
        while !observer.fetch_all(waiting).await.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), terminated)
        .await
        .unwrap();

    set_standby("");
    wait_for_health(&store, StoreHealth::Available).await;
    store.settings().set("k", "two").await.unwrap();
    monitor.abort();
}

/// Returns the settings with which a gateway would start from the file.
fn read_saved_settings(cache: &StoreCacheConfig) -> Option<String> {
    let location = "postgres://localhost/unused".parse().unwrap();
    let store = Store::new(Database::new(&location).unwrap());
    store.view().fill_from_outage_file(cache).ok()?;
    let values = store
        .view()
        .read(|records| ["a", "b"].map(|key| records.setting(key).unwrap_or("-").to_owned()));
    Some(values.join(" "))
}

#[tokio::test]
async fn outage_file_grows_by_its_changes_and_survives_a_torn_write() {
    let fixture = TestStore::sqlite().await;
    let store = &fixture.store;
    let dir = tempfile::tempdir().unwrap();
    let cache = cache_in(&dir);
    let mut saver = crate::view::ViewSaver::new(store.clone(), cache.path.clone());
    let mut change = async |text: &'static str| {
        db::sql("change", text)
            .execute(&store.database)
            .await
            .unwrap();
        store.view().refresh().await.unwrap();
        saver.save().await;
        std::fs::read(&cache.path).unwrap_or_default()
    };

    let first = change("INSERT INTO settings (key, value) VALUES ('a', '1'), ('b', '1')").await;
    let second = change("UPDATE settings SET value = '2' WHERE key = 'a'").await;
    assert!(second.starts_with(&first));
    assert_eq!(read_saved_settings(&cache).unwrap(), "2 1");

    std::fs::write(dir.path().join("torn"), &second[..first.len() + 20]).unwrap();
    std::fs::rename(dir.path().join("torn"), &cache.path).unwrap();
    assert_eq!(read_saved_settings(&cache).unwrap(), "1 1");
    change("DELETE FROM settings WHERE key = 'b'").await;
    assert_eq!(
        read_saved_settings(&cache).unwrap(),
        "2 -",
        "a replaced file is written again"
    );

    store.state().send_replace(StoreState::Isolated {
        cause: IsolationCause::Store,
        since: tokio::time::Instant::now(),
        deadline: tokio::time::Instant::now(),
        recovered: None,
        is_drained: false,
    });
    change("DELETE FROM settings WHERE key = 'a'").await;
    assert_eq!(
        read_saved_settings(&cache),
        None,
        "an isolated gateway has no file"
    );
}
