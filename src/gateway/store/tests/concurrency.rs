//! Tests of writers that race on three gateways.

use futures_util::future::join_all;
use warren_core::{
    group::signed_config::{RevisionInput, Setting, testing},
    id::Tenant,
    limits::quota::Quota,
};

use super::{
    dedicated_ports::{caller, port},
    *,
};
use crate::db::{Owner, WriteLock};

const WRITERS: u8 = 24;

/// Runs `write` for each writer at once, spread over three handles with their own connections.
async fn race<T>(fixture: &TestStore, write: impl AsyncFn(&Store, u8) -> T) -> Vec<T> {
    let mut gateways = Vec::new();
    for _ in 0..3 {
        gateways.push(Store::open(&fixture.location).await.unwrap());
    }
    let writers = (1..=WRITERS).zip(gateways.iter().cycle());
    join_all(writers.map(|(number, store)| write(store, number))).await
}

pub(super) async fn wait_for_blocked_lock(store: &Store) {
    let text = "SELECT 1 FROM pg_locks WHERE NOT granted AND database = \
         (SELECT oid FROM pg_database WHERE datname = current_database())";
    let list = || db::sql("list locks", text).fetch_rows(&store.database);
    while list().await.unwrap().is_empty() {}
}

pub(super) async fn racing_writers_never_share_a_port_or_name(fixture: TestStore) {
    let mut groups = Vec::new();
    for number in 1..=WRITERS {
        groups.push(create_group(&fixture.store, number.into()).await);
    }
    let claims = race(&fixture, async |store, number| {
        let group = &groups[usize::from(number) - 1];
        let caller = CallerRecord {
            scope: group.into(),
            ..caller(number, group, &["a", "b"])
        };
        // Half of the writers want the ports in the opposite order.
        let first = u16::from(number % 2);
        let ports = [port(1 + first, group, "a"), port(2 - first, group, "b")];
        store
            .dedicated_ports()
            .save_caller(None, &caller, &ports, 600)
            .await
            .unwrap()
    });
    let is_saved = |claim: &&PortSaveOutcome| matches!(claim, PortSaveOutcome::Saved(_));
    assert_eq!(claims.await.iter().filter(is_saved).count(), 1);

    let names = race(&fixture, async |store, number| {
        let caller = CallerRecord {
            name: name("same"),
            ..caller(100 + number, &groups[0], &["a"])
        };
        store.callers().create(&caller).await
    });
    let is_refused = |result: &&Result<()>| matches!(result, Err(StoreError::AlreadyExists { .. }));
    assert_eq!(
        names.await.iter().filter(is_refused).count(),
        usize::from(WRITERS) - 1
    );

    let external_ids = race(&fixture, async |store, number| {
        let id = CustomerId::from_random(number.into());
        let mut customer = CustomerRecord::new(id, name(&format!("c{number}")), NOW);
        customer.metadata.external_id = "same".to_owned();
        store.customers().create(&customer).await
    });
    let is_refused =
        |result: &&Result<()>| matches!(result, Err(StoreError::ExternalIdInUse { .. }));
    assert_eq!(
        external_ids.await.iter().filter(is_refused).count(),
        usize::from(WRITERS) - 1
    );
}

pub(super) async fn deleted_resource_keeps_no_port_of_a_racing_caller(fixture: TestStore) {
    let site = create_group(&fixture.store, 1).await;
    let (config, _) = commit(&fixture.store, site.id, &Default::default(), "db", ":5000").await;
    let input = RevisionInput {
        group: site.id,
        id: 2,
        ..testing::input_at(2)
    };
    let deletion = vec![Setting::Resource(name("db"), None)];
    let deleted = config.edit(deletion, input).unwrap();
    let lease = async |store: &Store, number: u8| {
        let ports = [port(number.into(), &site, "db")];
        let caller = caller(number, &site, &["db"]);
        let repository = store.dedicated_ports();
        repository.save_caller(None, &caller, &ports, 0).await
    };
    race(&fixture, async |store, number| {
        if number == WRITERS / 2 {
            let states = store.group_states();
            let commit = states.commit(site.id, &config, &deleted, vec![audit_entry(2)]);
            commit.await.unwrap();
        } else {
            let result = lease(store, number).await;
            let is_expected = matches!(result, Ok(_) | Err(StoreError::NotFound { .. }));
            assert!(is_expected, "{result:?}");
        }
    })
    .await;
    assert_eq!(held_ports(&fixture.store).await, [0; 0]);
    let late = lease(&fixture.store, WRITERS + 1).await;
    assert!(matches!(late, Err(StoreError::NotFound { .. })), "{late:?}");
}

pub(super) async fn racing_writers_never_exceed_a_quota(fixture: TestStore) {
    let customer = create_customer(&fixture.store, 1, "acme").await;
    let tenant = Tenant::Customer(customer.id);
    let created = race(&fixture, async |store, number| {
        let group = group_record(number.into(), &format!("site{number}"), Some(&customer));
        let store = store.charged_to(tenant);
        store.usage().enforce(Quota::Groups, 5);
        store.groups().create(&group).await
    });
    let is_refused = |result: &&Result<()>| matches!(result, Err(StoreError::QuotaExceeded(_)));
    assert_eq!(
        created.await.iter().filter(is_refused).count(),
        usize::from(WRITERS) - 5
    );
    assert_eq!(
        fixture
            .store
            .usage()
            .measure(tenant, Quota::Groups)
            .await
            .unwrap(),
        5
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn open_transaction_holds_up_only_its_own_tenant() {
    let fixture = TestStore::postgres().await;
    let store = &fixture.store;
    let customer = create_customer(store, 1, "acme").await;
    let own = group_record(1, "site", Some(&customer));
    store.groups().create(&own).await.unwrap();
    let other = create_group(store, 2).await;
    let agent = enroll_agent(store, 1, &own, create_token(store, 1, &own, None).await).await;
    let open = store
        .database
        .begin("wait", WriteLock::Exclusive(Owner::Agent(agent)))
        .await
        .unwrap();

    store.groups().delete(other.id, NOW).await.unwrap();
    let lease = CallerRecord {
        scope: Scope::from(&own),
        ..caller(1, &own, &["db"])
    };
    let mut create = std::pin::pin!(store.callers().create(&lease));
    tokio::select! {
        created = &mut create => panic!("it did not wait: {created:?}"),
        () = wait_for_blocked_lock(store) => {}
    }
    open.rollback().await.unwrap();
    create.await.unwrap();
}
