//! Tests of export and import.

use std::fmt::Debug;

use super::*;

/// Adds data to every table.
async fn fill(store: &Store) {
    store.settings().get_or_insert("authority", "sealed").await.unwrap();
    let acme = customer(store, 1, "acme").await;
    let site = a_group(1, "prod", Some(&acme));
    store.groups().create(&site).await.unwrap();
    let gone = group(store, 2).await;
    let by = token(store, 1, &site, Some(9)).await;
    let (one, two) = (enrolled(store, 1, &site, by).await, enrolled(store, 2, &site, by).await);
    assert!(store.bootstrap().claim(site.id, one).await.unwrap());
    store.agents().record_certificate(one, "ab", NOW + 9, 1).await.unwrap();
    store.agents().revoke(two, NOW).await.unwrap();
    store.groups().delete(gone.id, NOW).await.unwrap();
    let at = ListenAt { host: None, port: 5000 };
    store
        .listeners()
        .get_or_insert(&ListenerRecord { group: site.id, resource: name("db"), at })
        .await
        .unwrap();
    store.users().create(&user(1, UserRole::Admin)).await.unwrap();
    let caller = CallerRecord {
        id: CallerId::from_random(1),
        name: name("etl"),
        scope: Scope::from(&site),
        allow: vec![Right { group: site.id, resource: None }],
        created_s: NOW,
        token_hash: [7; 32],
        verifier: Some("of 7".to_owned()),
        expires_s: None,
        creator: None,
    };
    store.callers().create(&caller).await.unwrap();
    store.audit_log().append(&entry(7)).await.unwrap();
    let told = [("group".to_owned(), Some("told".to_owned()))];
    assert!(store.notifier().acquire_lease(GatewayId::from_random(1), 60).await.unwrap());
    assert!(store.notifier().save_state(GatewayId::from_random(1), &told).await.unwrap());
}

/// Reads everything that the repositories expose, for comparison.
async fn seen(store: &Store) -> impl PartialEq + Debug {
    let settled = store.settings().get("authority").await.unwrap();
    let owners = (store.customers().list().await.unwrap(), store.groups().list().await.unwrap());
    let enrolled = (store.agents().list().await.unwrap(), store.agents().revocations_after(0).await.unwrap());
    let rest = (store.tokens().list().await.unwrap(), store.listeners().list().await.unwrap());
    (
        settled,
        owners,
        enrolled,
        rest,
        store.users().list().await.unwrap(),
        store.callers().list().await.unwrap(),
        store.notifier().load_state().await.unwrap(),
        store.audit_log().query(&AuditFilter::newest(9)).await.unwrap(),
    )
}

async fn carry(from: Opened, to: Opened) {
    fill(&from.store).await;
    let text = Store::open_existing(&from.location).await.unwrap().export().await.unwrap().to_text(NOW);
    let whole = Whole::from_text(&text).unwrap();
    let target = Store::open(&to.location).await.unwrap();
    target.import(&whole).await.unwrap();
    assert_eq!(seen(&to.store).await, seen(&from.store).await);
    assert_eq!(target.export().await.unwrap(), whole);
    assert!(
        matches!(target.import(&whole).await, Err(StoreError::NotEmpty { .. })),
        "the store is no longer empty"
    );

    // The copy is fully usable: sequence numbers continue after the imported rows.
    let one = AgentId::from_random(1);
    let before = to.store.agents().revocations_after(0).await.unwrap();
    to.store.agents().revoke(one, NOW).await.unwrap();
    let news = to.store.agents().revocations_after(before[0].number).await.unwrap();
    assert_eq!(news.iter().map(|revocation| revocation.agent).collect::<Vec<_>>(), [one]);
    to.store.audit_log().append(&entry(8)).await.unwrap();
    assert_eq!(to.store.audit_log().query(&AuditFilter::newest(9)).await.unwrap().len(), 2);
}

#[tokio::test]
async fn from_file_to_file() {
    carry(Opened::sqlite().await, Opened::sqlite().await).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn from_file_to_server() {
    let to = Opened::postgres().await;
    carry(Opened::sqlite().await, to).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn from_server_to_file() {
    let from = Opened::postgres().await;
    carry(from, Opened::sqlite().await).await;
}

#[tokio::test]
async fn a_store_that_is_not_there_is_not_made_by_looking() {
    let folder = tempfile::tempdir().unwrap();
    let location = StoreLocation::Sqlite(folder.path().join("mistyped.db"));
    let refused = Store::open_existing(&location).await;
    assert!(matches!(refused, Err(StoreError::NoTables { .. })));
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn open_existing_rejects_empty_postgres_database() {
    let server = shared_server();
    let refused = Store::open_existing(&database(&server)).await;
    assert!(matches!(refused, Err(StoreError::NoTables { .. })));
}
