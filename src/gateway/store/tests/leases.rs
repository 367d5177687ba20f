//! Tests of creating and releasing leases.

use super::{
    concurrency::wait_for_blocked_lock,
    dedicated_ports::{caller, port},
    *,
};
use crate::db::{Owner, WriteLock};

/// Creates a group with the resource `db`, and gives the view both.
async fn create_site(store: &Store) -> GroupRecord {
    let site = create_group(store, 1).await;
    commit(store, site.id, &Default::default(), "db", ":5000").await;
    store.view().refresh().await.unwrap();
    site
}

fn lease(number: u8, site: &GroupRecord) -> CallerRecord {
    CallerRecord {
        is_lease: true,
        scope: site.into(),
        ..caller(number, site, &["db"])
    }
}

/// Returns the handle of a request with an audit entry and the idempotency key `key`.
fn request(store: &Store, key: u8) -> Store {
    let claim = IdempotencyClaim::new(IdempotentRequest {
        user: UserId::from_random(1),
        key: [key; 32],
        request: [0; 32],
    });
    let entry = audit_writer::new_entry("admin", "leases.create", "run", "ok");
    store.claiming(&claim).audited(entry)
}

/// Counts the callers, held ports, audit entries, keys and revocations.
async fn count_rows(store: &Store) -> Vec<usize> {
    let mut counts = Vec::new();
    for rows in [
        "callers",
        "ports WHERE caller IS NOT NULL",
        "lease_audit",
        "idempotency_keys",
        "revoked_credentials",
    ] {
        let select = db::sql("count", format!("SELECT 1 FROM {rows}"));
        counts.push(select.fetch_rows(&store.database).await.unwrap().len());
    }
    counts
}

pub(super) async fn lease_commits_with_its_port_entry_and_key_or_not_at_all(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_site(store).await;
    let create = async |lease: &CallerRecord, number: u16, key: u8| {
        let port = port(number, &site, "db");
        request(store, key)
            .create_lease(lease, Some(&port), 0)
            .await
    };

    let first = lease(1, &site);
    let saved = create(&first, 1, 1).await.unwrap();
    let stored = store.dedicated_ports().list_changed(&Keys::All).await;
    assert_eq!(saved, PortSaveOutcome::Saved(stored.unwrap()));
    assert_eq!(count_rows(store).await, [1, 1, 1, 1, 0]);

    let second = lease(2, &site);
    let taken = create(&second, 1, 2).await;
    assert_eq!(taken.unwrap(), PortSaveOutcome::PortTaken(1));

    let retry = create(&second, 2, 1).await;
    assert!(
        matches!(retry, Err(StoreError::IdempotencyKeyInUse)),
        "{retry:?}"
    );

    let namesake = CallerRecord {
        name: first.name.clone(),
        ..second.clone()
    };
    let named = create(&namesake, 2, 2).await;
    assert!(
        matches!(named, Err(StoreError::AlreadyExists { .. })),
        "{named:?}"
    );

    let retry = request(store, 1).release_lease(&first).await;
    assert!(
        matches!(retry, Err(StoreError::IdempotencyKeyInUse)),
        "{retry:?}"
    );

    let unknown = request(store, 2).release_lease(&second).await;
    assert!(
        matches!(unknown, Err(StoreError::NotFound { .. })),
        "{unknown:?}"
    );

    let token = Credential::Token(first.token_hash);
    assert_eq!(count_rows(store).await, [1, 1, 1, 1, 0]);
    assert!(!store.revocations().journal().contains(&token));

    request(store, 2).release_lease(&first).await.unwrap();
    assert_eq!(count_rows(store).await, [0, 0, 2, 2, 1]);
    assert!(store.revocations().journal().contains(&token));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn creating_and_releasing_take_one_statement_each() {
    let TestStore { store, .. } = &TestStore::postgres().await;
    let site = create_site(store).await;
    let before = store.work().statements;

    for (number, port) in [(1, Some(port(1, &site, "db"))), (2, None)] {
        let lease = lease(number, &site);
        let creation = request(store, number);
        creation
            .create_lease(&lease, port.as_ref(), 0)
            .await
            .unwrap();

        let released = request(store, 10 + number).release_lease(&lease).await;
        assert_eq!(released.unwrap().unwrap().ports.len(), port.iter().count());
    }
    assert_eq!(store.work().statements - before, 4);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn lease_sees_the_deletion_that_it_has_waited_for() {
    let TestStore { store, .. } = &TestStore::postgres().await;
    let site = create_site(store).await;
    let lock = WriteLock::Exclusive(Owner::Group(site.id));
    let mut deletion = store.database.begin("delete", lock).await.unwrap();
    let delete = db::sql("delete", "UPDATE groups SET deleted_s = 1");
    delete.execute(&mut deletion).await.unwrap();

    let lease = lease(1, &site);
    let port = port(1, &site, "db");
    let (created, ()) = tokio::join!(store.create_lease(&lease, Some(&port), 0), async {
        wait_for_blocked_lock(store).await;
        deletion.commit().await.unwrap();
    });
    assert!(
        matches!(created, Err(StoreError::NotFound { .. })),
        "{created:?}"
    );
    assert_eq!(count_rows(store).await, [0; 5]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn only_a_statement_without_an_answer_may_have_committed() {
    let TestStore { store, .. } = &TestStore::postgres().await;
    let site = create_site(store).await;

    for (function, may_have_committed) in
        [("pg_cancel_backend", false), ("pg_terminate_backend", true)]
    {
        let lock = WriteLock::Exclusive(Owner::Group(site.id));
        let open = store.database.begin("wait", lock).await.unwrap();
        let recorder = audit_writer::AuditRecorder::new(audit_entry(1));
        let request = store.recorded_by(&recorder);
        let lease = lease(1, &site);

        let (created, ()) = tokio::join!(request.create_lease(&lease, None, 0), async {
            wait_for_blocked_lock(store).await;
            let text = format!(
                "SELECT {function}(pid) FROM pg_stat_activity WHERE wait_event = 'advisory' AND datname = current_database()"
            );
            db::sql("interrupt", text)
                .fetch_rows(&store.database)
                .await
                .unwrap();
        });
        open.rollback().await.unwrap();

        assert!(created.is_err());
        assert_eq!(
            recorder.has_attempted_commit(),
            may_have_committed,
            "{function}"
        );
    }
}
