//! Tests of the in-memory view.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use sqlx::{Connection, Executor, PgConnection};

use super::{outage::cache_in, *};
use crate::testing::test_caller_record;

async fn latest_owner(store: &Store, hash: &[u8; 32]) -> Option<TokenOwner> {
    store.view().refresh().await.unwrap();
    store.view().read(|records| records.token_owner(hash))
}

pub(super) async fn user(store: &Store, hash: &[u8; 32]) -> Option<UserRecord> {
    match latest_owner(store, hash).await? {
        TokenOwner::User(user) => Some(Arc::unwrap_or_clone(user)),
        TokenOwner::Caller(_) => None,
    }
}

pub(super) async fn caller(store: &Store, hash: &[u8; 32]) -> Option<CallerRecord> {
    match latest_owner(store, hash).await? {
        TokenOwner::Caller(caller) => Some(Arc::unwrap_or_clone(caller)),
        TokenOwner::User(_) => None,
    }
}

/// Returns the grants and expiration time of each of `hashes` that the rows alone allow at `now_s`.
pub(super) async fn valid_tokens(
    store: &Store,
    hashes: &[[u8; 32]],
    now_s: u64,
) -> BTreeMap<[u8; 32], (Vec<ResourceGrant>, Option<u64>)> {
    let records = Records::read_without_journal(store).await;
    let access = |hash: &[u8; 32]| match records.token_owner(hash)? {
        owner if owner.expires_s(hash) <= now_s => None,
        TokenOwner::Caller(caller) => Some((*hash, (caller.allow.clone(), caller.expires_s))),
        TokenOwner::User(user) => Some((*hash, (Vec::new(), user.token.expires_s))),
    };
    hashes.iter().filter_map(access).collect()
}

async fn is_found(store: &Store, number: u8) -> Result<bool> {
    Ok(store.view().find_token(&[number; 32]).await?.is_some())
}

async fn create_caller(store: &Store, number: u8) {
    store
        .callers()
        .create(&test_caller_record(number))
        .await
        .unwrap();
}

#[tokio::test]
async fn new_token_is_waited_for_and_then_costs_no_statement() {
    let TestStore { store, .. } = &TestStore::sqlite().await;
    assert!(!is_found(store, 1).await.unwrap());
    create_caller(store, 1).await;
    assert!(is_found(store, 1).await.unwrap());
    let before = store.work().statements;
    assert!(is_found(store, 1).await.unwrap());
    assert_eq!(store.work().statements, before);

    store
        .callers()
        .delete(test_caller_record(1).id)
        .await
        .unwrap();
    assert!(!is_found(store, 1).await.unwrap(), "the journal is ahead");
}

#[tokio::test]
async fn wrong_tokens_share_reads_and_lock_out_no_new_one() {
    let TestStore { store, .. } = &TestStore::sqlite().await;
    store.view().refresh().await.unwrap();
    let before = store.work().statements;
    let found = join_all((0..1_000).map(|_| is_found(store, 9))).await;
    assert!(found.iter().all(|found| matches!(found, Ok(false))));
    assert!(store.work().statements - before < 50);
    create_caller(store, 1).await;
    assert!(is_found(store, 1).await.unwrap());
}

#[tokio::test]
async fn invalid_row_affects_only_its_own_caller() {
    let TestStore { store, .. } = &TestStore::sqlite().await;
    create_caller(store, 1).await;
    assert!(is_found(store, 1).await.unwrap());
    let corrupt = db::sql("corrupt", "UPDATE callers SET allowed_resources = '!'");
    corrupt.execute(&store.database).await.unwrap();
    create_caller(store, 2).await;
    assert!(is_found(store, 2).await.unwrap());
    assert!(!is_found(store, 1).await.unwrap());
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn stale_view_catches_up_before_it_admits_a_token() {
    let fixture = TestStore::postgres().await;
    let dir = tempfile::tempdir().unwrap();
    create_caller(&fixture.store, 1).await;
    let paused = Store::open(&fixture.location).await.unwrap();
    StoreMonitor::start(paused.clone(), fixture.location.clone(), cache_in(&dir))
        .await
        .unwrap();
    let mut other = PgConnection::connect(&fixture.location.to_string())
        .await
        .unwrap();
    other.execute("DELETE FROM callers").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = paused.work().statements;
    let is_admitted = is_found(&paused, 1).await.unwrap();
    assert!(paused.work().statements > before);
    assert!(
        !is_admitted || paused.view().is_stale(),
        "only a slow store excuses it"
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn successor_in_an_outage_has_all_that_the_view_had() {
    let server = Postgres::start(&[]);
    let dir = tempfile::tempdir().unwrap();
    let (location, cache) = (create_database(&server), cache_in(&dir));
    let first = Store::open(&location).await.unwrap();
    let monitor = StoreMonitor::start(first.clone(), location.clone(), cache.clone());
    let monitor = monitor.await.unwrap();
    create_caller(&first, 1).await;
    first.view().refresh().await.unwrap();
    create_caller(&first, 2).await;
    server.stop();

    let saved = async {
        while !std::fs::read_to_string(&cache.path)
            .unwrap()
            .contains("caller-1")
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = monitor.run() => {}
        saved = tokio::time::timeout(Duration::from_secs(30), saved) => saved.unwrap(),
    }
    let second = Store::open_with_cache(&location, &cache).await.unwrap();
    second.view().load().await.unwrap();
    for store in [&first, &second] {
        assert!(is_found(store, 1).await.unwrap());
        assert!(is_found(store, 2).await.is_err(), "not read is not missing");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn store_that_becomes_empty_is_an_outage() {
    let TestStore {
        store, location, ..
    } = &TestStore::postgres().await;
    store.pin_deployment("ours").await.unwrap();
    create_caller(store, 1).await;
    store.view().refresh().await.unwrap();
    let mut other = PgConnection::connect(&location.to_string()).await.unwrap();
    other
        .execute("TRUNCATE settings, callers CASCADE")
        .await
        .unwrap();
    let error = store.view().refresh().await.unwrap_err();
    assert!(format!("{error:?}").contains("is empty"), "{error:?}");
    assert!(store.view().read(|it| it.token_owner(&[1; 32])).is_some());

    store.pin_deployment("ours").await.unwrap();
    assert_eq!(caller(store, &[1; 32]).await, None);
}

#[tokio::test]
async fn grant_that_the_store_has_brought_back_stays_removed_before_the_repair() {
    let TestStore { store, .. } = &TestStore::sqlite().await;
    let grant = ResourceGrant {
        group: GroupId::from_random(1),
        resource: None,
    };
    let granted = CallerRecord {
        allow: vec![grant.clone()],
        ..test_caller_record(1)
    };
    store.callers().create(&granted).await.unwrap();
    store
        .callers()
        .update(&test_caller_record(1))
        .await
        .unwrap();
    store.callers().update(&granted).await.unwrap();
    assert_eq!(caller(store, &[1; 32]).await.unwrap().allow, [grant]);

    let restore = db::sql("restore", "DELETE FROM revoked_credentials");
    restore.execute(&store.database).await.unwrap();
    assert_eq!(caller(store, &[1; 32]).await.unwrap().allow, []);
}

#[tokio::test]
async fn store_that_is_behind_the_position_file_was_restored() {
    let TestStore { store, .. } = &TestStore::sqlite().await;
    let dir = tempfile::tempdir().unwrap();
    let mut file = restore::position_file::PositionFile::new(store, &cache_in(&dir).path);
    create_caller(store, 1).await;
    store.view().refresh().await.unwrap();
    file.save(store).await;
    let is_restored = async || {
        file.detect_restore(store).await.unwrap();
        store.view().refresh().await.unwrap();
        store.view().read(Records::restored_s).is_some()
    };
    assert!(!is_restored().await);

    let revert = db::sql("revert", "DELETE FROM changes WHERE source = 'callers'");
    revert.execute(&store.database).await.unwrap();
    assert!(is_restored().await);
}

pub(super) async fn restores_are_counted_once_each_until_the_doubt_ends(fixture: TestStore) {
    let store = &fixture.store;
    let restores = store.restores();
    let restore = async || {
        let made_ms = clock::now_ms();
        let copy = db::sql("copy", "UPDATE settings SET value = '' WHERE key = 'mark'");
        copy.execute(&store.database).await.unwrap();

        restores.detect_copy().await.unwrap();
        for sign in [RestoreSign::Copied, RestoreSign::LostLease { made_ms }] {
            restores.report(sign).await.unwrap();
        }
        store.view().refresh().await.unwrap();
        store.view().read(Records::restore_doubt).unwrap().restores
    };
    restores.detect_copy().await.unwrap();
    assert_eq!(restore().await, 1);

    restores.forget_ended_doubt(clock::now_s()).await.unwrap();
    assert_eq!(restore().await, 2);

    let tomorrow_s = clock::now_s() + QUARANTINE_S;
    restores.forget_ended_doubt(tomorrow_s).await.unwrap();
    assert_eq!(restore().await, 1);

    restores.accept().await.unwrap();
    assert_eq!(restore().await, 1);
}
