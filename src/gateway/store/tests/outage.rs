//! Tests of database outages and timeouts.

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
    let error = store.settings().get_or_insert("k", "two").await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable { .. }), "{error:?}");
    let at_start = Store::open(&location).await.unwrap_err();
    assert!(matches!(at_start, StoreError::OpenUnavailable { .. }), "{at_start:?}");

    server.launch();
    assert_eq!(store.settings().get_or_insert("k", "two").await.unwrap(), "one");
    assert_eq!(store.settings().get("k").await.unwrap().as_deref(), Some("one"));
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
    assert_eq!(fixture.store.settings().get_or_insert("b", "2").await.unwrap(), "2");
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
