//! Tests of the change feed.

use sqlx::{Connection, Executor, PgConnection};

use super::*;

const SETTINGS: &[Table] = &[Table::Settings];

/// Takes the changes that have been committed so far.
pub(super) async fn read(store: &Store, subscription: &Subscription) -> Changes {
    store.changes().poll().await.unwrap();
    subscription.take()
}

/// Returns the keys of the settings that have changed, or `*` for a reset.
async fn changed_settings(store: &Store, subscription: &Subscription) -> String {
    let changes = read(store, subscription).await;
    let keys = changes.keys::<String>(Table::Settings);
    changes.finish();
    match keys {
        Keys::All => "*".to_owned(),
        Keys::Only(keys) => keys.into_iter().collect(),
    }
}

/// Starts a transaction that adds a setting.
async fn begin_adding(location: &StoreLocation, key: &str) -> PgConnection {
    let mut connection = PgConnection::connect(&location.to_string()).await.unwrap();
    connection.execute("BEGIN").await.unwrap();
    let insert = sqlx::query("INSERT INTO settings VALUES ($1, '')").bind(key);
    insert.execute(&mut connection).await.unwrap();
    connection
}

pub(super) async fn feed_names_the_rows_that_changed(fixture: TestStore) {
    let writer = &fixture.store;
    let store = Store::open(&fixture.location).await.unwrap();
    let subscription = store.changes().subscribe(&[Table::Groups, Table::Agents]);
    create_group(writer, 2).await;
    let first = read(&store, &subscription).await;
    assert!(first.is_reset());
    first.finish();

    let site = create_group(writer, 1).await;
    let only_site = Keys::Only([site.id].into());
    for _ in 0..2 {
        let unfinished = read(&store, &subscription).await;
        assert_eq!(unfinished.keys(Table::Groups), only_site);
        assert!(!unfinished.affects(Table::Agents));
    }
    subscription.take().finish();

    let token = create_token(writer, 1, &site, None).await;
    enroll_agent(writer, 1, &site, token).await;
    let changes = read(&store, &subscription).await;
    assert_eq!(changes.keys(Table::Agents), only_site);
    assert!(!changes.affects(Table::Groups) && !changes.affects(Table::Locks));
}

pub(super) async fn deleted_revocation_is_a_reset(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    for (number, expires_s) in [(1, Some(5)), (2, None)] {
        let caller = CallerRecord {
            expires_s,
            ..dedicated_ports::caller(number, &site, &["db"])
        };
        store.callers().create(&caller).await.unwrap();
        store.callers().delete(caller.id).await.unwrap();
    }
    let subscription = store.changes().subscribe(SETTINGS);
    changed_settings(store, &subscription).await;
    store.revocations().delete_expired(9).await.unwrap();
    assert_eq!(changed_settings(store, &subscription).await, "");
    let restore = db::sql("restore", "DELETE FROM revoked_credentials");
    assert_eq!(restore.execute(&store.database).await.unwrap(), 2);
    assert_eq!(changed_settings(store, &subscription).await, "*");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn transaction_that_commits_late_is_not_missed() {
    let TestStore {
        store, location, ..
    } = &TestStore::postgres().await;
    let subscription = store.changes().subscribe(SETTINGS);
    let mut before_the_first_read = begin_adding(location, "a").await;
    store.settings().get_or_insert("b", "").await.unwrap();
    assert_eq!(changed_settings(store, &subscription).await, "*");

    let mut late = begin_adding(location, "c").await;
    store.settings().get_or_insert("d", "").await.unwrap();
    assert_eq!(
        changed_settings(store, &subscription).await,
        "d",
        "it holds up no other"
    );
    assert_eq!(changed_settings(store, &subscription).await, "");
    late.execute("COMMIT").await.unwrap();
    assert_eq!(changed_settings(store, &subscription).await, "c");
    before_the_first_read.execute("COMMIT").await.unwrap();
    assert_eq!(changed_settings(store, &subscription).await, "a");
    assert_eq!(changed_settings(store, &subscription).await, "");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn truncation_and_restart_are_resets() {
    let server = Postgres::start(&[]);
    let store = Store::open(&create_database(&server)).await.unwrap();
    let subscription = store.changes().subscribe(SETTINGS);
    changed_settings(&store, &subscription).await;
    for table in ["callers", "changes"] {
        db::sql("restore", format!("TRUNCATE {table}"))
            .execute(&store.database)
            .await
            .unwrap();
        assert_eq!(changed_settings(&store, &subscription).await, "*");
    }
    server.stop();
    server.launch();
    store.database.close_idle_connections().await;
    assert_eq!(changed_settings(&store, &subscription).await, "*");
    assert_eq!(changed_settings(&store, &subscription).await, "");
}
