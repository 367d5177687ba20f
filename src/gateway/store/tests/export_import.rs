//! Tests of export and import.

use std::fmt::Debug;

use super::*;
use crate::import_export::{export_store, import_store};

/// Adds data to every table.
async fn populate(store: &Store) {
    store
        .settings()
        .get_or_insert("authority", "sealed")
        .await
        .unwrap();
    let acme = create_customer(store, 1, "acme").await;
    let site = group_record(1, "prod", Some(&acme));
    store.groups().create(&site).await.unwrap();
    let gone = create_group(store, 2).await;
    let token_id = create_token(store, 1, &site, Some(9)).await;
    let one = enroll_agent(store, 1, &site, token_id).await;
    let two = enroll_agent(store, 2, &site, token_id).await;
    store
        .agents()
        .record_issued_certificate(one, "ab", NOW + 9, 1)
        .await
        .unwrap();
    store.agents().revoke(two, NOW).await.unwrap();
    store.groups().delete(gone.id, NOW).await.unwrap();
    let update = metadata::identified("x");
    store
        .customers()
        .update(acme.id, &update, &Default::default())
        .await
        .unwrap();
    store
        .groups()
        .update(site.id, &update, Some(3))
        .await
        .unwrap();
    store.agents().update_metadata(one, &update).await.unwrap();
    store
        .resource_metadata()
        .update(site.id, &name("db"), &update, |_| true)
        .await
        .unwrap();
    commit(store, site.id, &Default::default(), "db", ":5000").await;
    assert!(
        store
            .group_states()
            .replace_site(site.id, 0, "{}", false)
            .await
            .unwrap()
    );
    store
        .users()
        .create(&user_record(1, UserRole::Admin))
        .await
        .unwrap();
    let session = UserToken {
        hash: [8; 32],
        created_s: NOW,
        expires_s: Some(NOW + 60),
    };
    assert!(
        store
            .console_sessions()
            .start_with_token(UserId::from_random(1), &[1; 32], &session)
            .await
            .unwrap()
    );
    let caller = CallerRecord {
        id: CallerId::from_random(1),
        name: name("etl"),
        scope: Scope::from(&site),
        allow: vec![ResourceGrant {
            group: site.id,
            resource: None,
        }],
        created_s: NOW,
        token_hash: [7; 32],
        is_token_declared: false,
        is_lease: false,
        scram_verifier: Some("of 7".to_owned()),
        expires_s: None,
        creator: None,
        dedicated_port: Some("10.0.0.0/8,::1".parse().unwrap()),
    };
    let port = DedicatedPort {
        port: 30_000,
        group: site.id,
        resource: name("db"),
    };
    store
        .dedicated_ports()
        .save_caller(None, &caller, &[port], 0)
        .await
        .unwrap();
    store.audit_log().append(&audit_entry(7)).await.unwrap();
    webhooks::create_webhook(store, 1, Some(&acme), &[]).await;
    assert!(webhooks::record(store, site.id, 0, &["a"]).await);
    webhooks::notify(store, 0, "first").await;
}

/// Reads everything that the repositories expose, for comparison.
async fn read_everything(store: &Store) -> impl PartialEq + Debug {
    let settled = store.settings().get("authority").await.unwrap();
    let owners = (
        store.select_customers(&Scope::All).all().await.unwrap(),
        store.select_groups(&Scope::All).all().await.unwrap(),
        store
            .resource_metadata()
            .list_changed(&Keys::All)
            .await
            .unwrap(),
    );
    let mut enrolled = store.agents().list_changed(&Keys::All).await.unwrap();
    enrolled.sort_by_key(|agent| agent.id);
    let mut by_token = store
        .console_sessions()
        .list_of_users(&Keys::All)
        .await
        .unwrap();
    by_token.sort_by_key(|user| user.token.hash);
    let rest = store.select_tokens(&Scope::All).all().await.unwrap();
    (
        settled,
        owners,
        enrolled,
        rest,
        store
            .group_states()
            .load(GroupId::from_random(1), &Arc::default())
            .await
            .unwrap(),
        store
            .group_states()
            .history(GroupId::from_random(1), 1)
            .await
            .unwrap(),
        (store.users().list().await.unwrap(), by_token),
        store.select_callers(&Scope::All).all().await.unwrap(),
        store
            .dedicated_ports()
            .list_changed(&Keys::All)
            .await
            .unwrap(),
        store.lifecycle_events().load_states().await.unwrap(),
        (
            store.select_webhooks(&Scope::All).all().await.unwrap(),
            store.deliveries().list_due(u64::MAX, 9, 9).await.unwrap(),
        ),
        store
            .audit_log()
            .query(&AuditFilter::newest(9))
            .await
            .unwrap(),
    )
}

async fn assert_export_imports(from: TestStore, to: TestStore) {
    populate(&from.store).await;
    for _restart in 0..2 {
        from.store.restores().detect_copy().await.unwrap();
    }
    assert_eq!(from.store.restores().list_unreported().await.unwrap(), []);
    let reopened = Store::open_existing(&from.location).await.unwrap();
    let text = export_store(&reopened).await.unwrap().to_text(NOW);
    let export = StoreExport::from_text(&text).unwrap();
    let target = Store::open(&to.location).await.unwrap();
    for (from, to) in [
        (r#""uses":"#, r#""usez":"#),
        (r#""revoked_s":null"#, r#""revoked_s":"x""#),
    ] {
        let mismatched = StoreExport::from_text(&text.replacen(from, to, 1)).unwrap();
        import_store(&target, &mismatched).await.unwrap_err();
    }
    import_store(&target, &export).await.unwrap();
    assert_eq!(
        read_everything(&to.store).await,
        read_everything(&from.store).await
    );
    assert_eq!(export_store(&target).await.unwrap(), export);
    assert!(
        matches!(
            import_store(&target, &export).await,
            Err(StoreError::NotEmpty { .. })
        ),
        "the store is no longer empty"
    );

    // The copy is fully usable: sequence numbers continue after the imported rows.
    let one = AgentId::from_random(1);
    assert!(to.store.agents().revoke(one, NOW).await.unwrap());
    to.store.audit_log().append(&audit_entry(8)).await.unwrap();
    assert_eq!(
        to.store
            .audit_log()
            .query(&AuditFilter::newest(9))
            .await
            .unwrap()
            .len(),
        3
    );

    // Two SQLite files may have been created in the same tick of the clock.
    if !(from.store.database.is_sqlite() && target.database.is_sqlite()) {
        target.restores().detect_copy().await.unwrap();
        assert_eq!(target.restores().list_unreported().await.unwrap().len(), 1);
    }
    target.restores().accept().await.unwrap();
    target.restores().detect_copy().await.unwrap();
    assert_eq!(target.restores().list_unreported().await.unwrap(), []);
}

#[tokio::test]
async fn sqlite_export_imports_into_sqlite() {
    assert_export_imports(TestStore::sqlite().await, TestStore::sqlite().await).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn sqlite_export_imports_into_postgres() {
    let to = TestStore::postgres().await;
    assert_export_imports(TestStore::sqlite().await, to).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn postgres_export_imports_into_sqlite() {
    let from = TestStore::postgres().await;
    assert_export_imports(from, TestStore::sqlite().await).await;
}

#[tokio::test]
async fn open_existing_does_not_create_store() {
    let dir = tempfile::tempdir().unwrap();
    let location = StoreLocation::Sqlite(dir.path().join("mistyped.db"));
    let rejected = Store::open_existing(&location).await;
    assert!(matches!(rejected, Err(StoreError::NotInitialized { .. })));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn open_existing_rejects_empty_postgres_database() {
    let server = shared_server();
    let rejected = Store::open_existing(&create_database(&server)).await;
    assert!(matches!(rejected, Err(StoreError::NotInitialized { .. })));
}
