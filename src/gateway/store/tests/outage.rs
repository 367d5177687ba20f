//! Tests of database outages and timeouts.

use std::time::Duration;

use sqlx::{Connection, Executor, PgConnection};

use super::*;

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
    let late = store.settings().get("k").await.unwrap_err();
    assert!(matches!(late, StoreError::Unavailable { .. }), "{late:?}");
}

fn cache_in(dir: &tempfile::TempDir) -> StoreCacheConfig {
    StoreCacheConfig {
        path: dir.path().join("cache"),
        max_age: Duration::from_secs(1_000),
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn cached_copy_answers_only_permitted_reads() {
    let server = Postgres::start(&[]);
    let dir = tempfile::tempdir().unwrap();
    let location = create_database(&server);
    let cache = cache_in(&dir);
    let first = Store::open_with_cache(&location, &cache).await.unwrap();
    first.settings().get_or_insert("k", "one").await.unwrap();
    drop(StoreMonitor::start(first, location.clone(), cache.clone()).await);

    server.stop();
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
    store.settings().get("k").await.unwrap_err();
    with_cached_reads(async {
        assert_eq!(
            store.settings().get("k").await.unwrap().as_deref(),
            Some("one")
        );
        assert!(store.gateways().list().await.unwrap().is_empty());
        store
            .audit_log()
            .query(&AuditFilter::newest(1))
            .await
            .unwrap_err();
        store
            .settings()
            .get_or_insert("other", "two")
            .await
            .unwrap_err();
    })
    .await;

    server.launch();
    let monitor = tokio::spawn(
        StoreMonitor::start(store.clone(), location, cache)
            .await
            .run(),
    );
    let mut health = store.watch_health();
    let recovered = async {
        health
            .wait_for(|health| *health == StoreHealth::Available)
            .await
            .map(drop)
    };
    tokio::time::timeout(Duration::from_secs(30), recovered)
        .await
        .unwrap()
        .unwrap();
    store
        .settings()
        .get_or_insert("other", "two")
        .await
        .unwrap();
    monitor.abort();
}

#[tokio::test]
async fn cache_file_expires_unless_it_is_renewed() {
    let fixture = TestStore::sqlite().await;
    let dir = tempfile::tempdir().unwrap();
    let cache = cache_in(&dir);
    let export = fixture.store.export_for_cache().await.unwrap();
    let saved = cache.save(&export, Default::default(), NOW).unwrap();
    let saved = cache.save(&export, saved, NOW + 1).unwrap();
    assert_eq!(
        cache.load(NOW + 999).unwrap(),
        (export.clone(), NOW + 1_000),
        "it was not rewritten"
    );
    cache.load(NOW + 1_000).unwrap_err();
    let saved = cache.save(&export, saved, NOW + 500).unwrap();
    assert_eq!(cache.load(NOW + 1_000).unwrap().1, NOW + 1_500);

    fixture
        .store
        .settings()
        .get_or_insert("k", "one")
        .await
        .unwrap();
    let changed = fixture.store.export_for_cache().await.unwrap();
    cache.save(&changed, saved, NOW + 500).unwrap();
    assert_eq!(
        cache.load(NOW + 500).unwrap().0,
        changed,
        "a change is written at once"
    );
}

#[tokio::test]
async fn provisional_audit_entry_stays_until_it_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let store = testing::open_test_store(&dir).await;
    let (_, outcome) = commit(
        &store,
        testing::test_group_id(),
        &Default::default(),
        "db",
        ":1",
    )
    .await;
    let repository::group_states::CommitOutcome::Committed { audit, .. } = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!(
        store
            .audit_log()
            .query(&AuditFilter::newest(10))
            .await
            .unwrap()
            .len(),
        1
    );
    audit
        .replace(
            &store,
            audit_writer::new_entry("alice", "config.set", "site", "done"),
        )
        .await;
    let entries = store
        .audit_log()
        .query(&AuditFilter::newest(10))
        .await
        .unwrap();
    assert_eq!(
        entries
            .iter()
            .map(|entry| entry.outcome.as_str())
            .collect::<Vec<_>>(),
        ["done"]
    );
}
