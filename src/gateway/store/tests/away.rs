//! Tests of database outages and timeouts.

use sqlx::{Connection, Executor, PgConnection};

use super::*;

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_database_that_is_away_is_told_and_found_again() {
    let server = Postgres::start(&[]);
    let location = database(&server);
    let store = Store::open(&location).await.unwrap();
    store.settings().get_or_insert("k", "one").await.unwrap();

    server.end();
    let away = store.settings().get("k").await.unwrap_err();
    assert!(matches!(away, StoreError::Away { .. }), "{away:?}");
    let away = store.settings().get_or_insert("k", "two").await.unwrap_err();
    assert!(matches!(away, StoreError::Away { .. }), "{away:?}");
    let at_start = Store::open(&location).await.unwrap_err();
    assert!(matches!(at_start, StoreError::OpenAway { .. }), "{at_start:?}");

    server.begin();
    assert_eq!(store.settings().get_or_insert("k", "two").await.unwrap(), "one");
    assert_eq!(store.settings().get("k").await.unwrap().as_deref(), Some("one"));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_change_that_nobody_waits_for_any_more_holds_up_no_other() {
    let opened = Opened::postgres().await;
    let given_up = async {
        // Drop the future halfway, as happens when a client disconnects.
        tokio::select! {
            biased;
            done = opened.store.settings().get_or_insert("a", "1") => drop(done),
            () = tokio::task::yield_now() => {}
        }
    };
    given_up.await;
    assert_eq!(opened.store.settings().get_or_insert("b", "2").await.unwrap(), "2");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_database_that_takes_too_long_is_as_good_as_away() {
    let server = shared_server();
    let location = database(&server);
    let store = Store::open(&location).await.unwrap();
    let mut other = PgConnection::connect(&location.to_string()).await.unwrap();
    other.execute("BEGIN").await.unwrap();
    other.execute("LOCK TABLE settings").await.unwrap();
    let late = store.settings().get("k").await.unwrap_err();
    assert!(matches!(late, StoreError::Away { .. }), "{late:?}");
}
