//! Tests of every repository, run on SQLite and on a real PostgreSQL server.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use warren_testkit::Postgres;

use parking_lot::Mutex;
use warren_core::id::{AgentId, CallerId, CustomerId, GatewayId, GroupId, Name, TokenId, UserId};

use super::*;
use crate::retention::delete_expired_traffic;

mod change_feed;
mod concurrency;
mod dedicated_ports;
mod export_import;
mod group_states;
mod leases;
mod metadata;
mod outage;
mod retention;
mod revocations;
mod selection;
mod tls;
mod view;
mod webhooks;

use change_feed::{deleted_revocation_is_a_reset, feed_names_the_rows_that_changed};
use concurrency::{
    deleted_resource_keeps_no_port_of_a_racing_caller, racing_writers_never_exceed_a_quota,
    racing_writers_never_share_a_port_or_name,
};
use dedicated_ports::{
    dedicated_port_has_one_caller_and_is_quarantined, dedicated_ports_follow_their_caller,
    longest_quarantine_of_any_gateway_applies, release_commits_with_its_key_or_not_at_all,
    resources_and_callers_cannot_take_each_others_ports,
};
use group_states::{
    commit, contacts_are_listed_for_each_live_peer,
    forgotten_deletion_releases_its_row_and_address,
    large_change_takes_as_many_statements_as_a_small_one,
    listen_address_has_one_resource_and_history_is_bounded, one_of_concurrent_commits_wins,
    one_of_concurrent_site_records_wins, only_changes_of_connected_agents_are_written,
};
use leases::lease_commits_with_its_port_entry_and_key_or_not_at_all;
use metadata::{
    agents_start_with_the_metadata_of_their_token, external_ids_are_unique_per_owner,
    key_has_one_owner_at_a_time, resource_metadata_is_per_group,
};
use retention::{
    clock_jump_releases_only_the_ports_of_later_callers,
    port_released_under_a_wrong_clock_leaves_its_quarantine,
    start_under_a_wrong_clock_deletes_nothing,
};
use revocations::{
    every_revocation_is_applied_again_after_a_restore,
    journal_keeps_agents_out_before_the_store_is_repaired,
    lost_revocations_without_an_object_take_one_transaction,
    pending_agent_stays_revoked_with_its_token_after_a_restore,
    revoked_token_cannot_be_declared_again,
    webhook_whose_destination_was_replaced_is_paused_after_a_restore,
};
use selection::{filters_match_like_the_metadata_filter, selections_are_scoped_and_paged};
use view::restores_are_counted_once_each_until_the_doubt_ends;
use webhooks::{
    deliveries_are_ordered_per_group_and_pruned,
    event_is_recorded_once_and_only_by_the_lease_holder,
    events_reach_only_their_customers_webhooks,
    gateway_events_reach_only_receivers_and_the_global_scope,
    many_events_take_as_many_statements_as_a_few,
    receiver_with_a_backlog_does_not_crowd_out_others, refused_event_does_not_hold_up_later_ones,
    repaired_endpoint_gets_its_backlog_in_order,
};

const NOW: u64 = 1_800_000_000;

/// An empty store, with the directory or server that holds it.
struct TestStore {
    store: Store,
    location: StoreLocation,
    _backend: StoreBackend,
}

enum StoreBackend {
    Directory { _guard: tempfile::TempDir },
    Server { _guard: Arc<Postgres> },
}

impl TestStore {
    async fn sqlite() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let location = StoreLocation::Sqlite(dir.path().join("t.db"));
        Self::open(location, StoreBackend::Directory { _guard: dir }).await
    }

    async fn postgres() -> Self {
        let server = shared_server();
        let location = create_database(&server);
        Self::open(location, StoreBackend::Server { _guard: server }).await
    }

    async fn open(location: StoreLocation, backend: StoreBackend) -> Self {
        let store = Store::open(&location).await.unwrap();
        Self {
            store,
            location,
            _backend: backend,
        }
    }
}

/// One server for all tests that run at the same time.
fn shared_server() -> Arc<Postgres> {
    static SHARED: Mutex<Weak<Postgres>> = Mutex::new(Weak::new());
    let mut shared = SHARED.lock();
    if let Some(server) = shared.upgrade() {
        return server;
    }
    let server = Arc::new(Postgres::start(&[]));
    *shared = Arc::downgrade(&server);
    server
}

/// Creates a new database for one test.
fn create_database(server: &Postgres) -> StoreLocation {
    static NEXT_ID: AtomicU32 = AtomicU32::new(0);
    server
        .create_database(&format!("t{}", NEXT_ID.fetch_add(1, Relaxed)))
        .parse()
        .unwrap()
}

/// Runs each test on both databases. A test that is missing from the list causes a dead code
/// warning.
macro_rules! on_each_store {
    ($($test:ident),+ $(,)?) => {
        mod sqlite {
            $(#[tokio::test]
            async fn $test() {
                super::$test(super::TestStore::sqlite().await).await;
            })+
        }
        mod postgres {
            $(#[tokio::test]
            #[ignore = "needs PostgreSQL"]
            async fn $test() {
                super::$test(super::TestStore::postgres().await).await;
            })+
        }
    };
}

on_each_store![
    filters_match_like_the_metadata_filter,
    selections_are_scoped_and_paged,
    dedicated_port_has_one_caller_and_is_quarantined,
    dedicated_ports_follow_their_caller,
    release_commits_with_its_key_or_not_at_all,
    lease_commits_with_its_port_entry_and_key_or_not_at_all,
    deleted_resource_keeps_no_port_of_a_racing_caller,
    longest_quarantine_of_any_gateway_applies,
    resources_and_callers_cannot_take_each_others_ports,
    setting_keeps_first_value_until_swapped,
    usage_is_added_up_per_customer_and_expires,
    names_are_unique_per_owner_and_reusable_after_deletion,
    concurrent_enrollments_respect_max_uses,
    same_key_gets_same_agent_with_any_token,
    agent_needs_approval_if_token_requires_it,
    each_invalid_token_has_distinct_rejection,
    one_of_concurrent_commits_wins,
    restores_are_counted_once_each_until_the_doubt_ends,
    lost_revocations_without_an_object_take_one_transaction,
    large_change_takes_as_many_statements_as_a_small_one,
    many_events_take_as_many_statements_as_a_few,
    agent_revocations_are_permanent,
    every_revocation_is_applied_again_after_a_restore,
    journal_keeps_agents_out_before_the_store_is_repaired,
    revoked_token_cannot_be_declared_again,
    pending_agent_stays_revoked_with_its_token_after_a_restore,
    webhook_whose_destination_was_replaced_is_paused_after_a_restore,
    quota_of_a_later_version_is_kept_but_ignored,
    only_swept_agents_are_purged,
    listen_address_has_one_resource_and_history_is_bounded,
    forgotten_deletion_releases_its_row_and_address,
    external_ids_are_unique_per_owner,
    agents_start_with_the_metadata_of_their_token,
    resource_metadata_is_per_group,
    key_has_one_owner_at_a_time,
    last_admin_cannot_be_deleted,
    user_names_are_per_scope_and_deleted_with_scope,
    sso_user_has_bounded_sessions_and_expires_with_them,
    console_session_ends_with_its_api_token,
    caller_token_is_valid_until_expired_or_rotated,
    previous_token_is_found_after_renewal,
    audit_log_is_paginated_and_filtered,
    audit_log_expires_by_age_then_evicts_largest_source,
    feed_names_the_rows_that_changed,
    deleted_revocation_is_a_reset,
    racing_writers_never_exceed_a_quota,
    racing_writers_never_share_a_port_or_name,
    gateways_are_listed_until_deregistered,
    replaced_gateway_stays_known_as_stopped,
    one_of_concurrent_site_records_wins,
    contacts_are_listed_for_each_live_peer,
    only_changes_of_connected_agents_are_written,
    event_lease_is_exclusive,
    events_reach_only_their_customers_webhooks,
    event_is_recorded_once_and_only_by_the_lease_holder,
    gateway_events_reach_only_receivers_and_the_global_scope,
    receiver_with_a_backlog_does_not_crowd_out_others,
    deliveries_are_ordered_per_group_and_pruned,
    refused_event_does_not_hold_up_later_ones,
    repaired_endpoint_gets_its_backlog_in_order,
    idempotency_key_is_claimed_once_per_day,
    leases_leave_nothing_behind_and_displace_nothing,
    busy_tenant_evicts_only_its_own_lease_entries,
    caller_with_the_name_of_a_lease_is_kept_like_others,
    cached_lists_reflect_changes_by_other_process,
    observations_are_deleted_with_their_gateway,
    start_under_a_wrong_clock_deletes_nothing,
    clock_jump_releases_only_the_ports_of_later_callers,
    port_released_under_a_wrong_clock_leaves_its_quarantine,
];

/// Returns every token hash that the tests use.
async fn count_sso_sessions(store: &Store) -> usize {
    let users = store
        .console_sessions()
        .list_of_users(&Keys::All)
        .await
        .unwrap();
    users.iter().filter(|user| user.sso_name.is_some()).count()
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

/// Lists the ports that the table gives to a caller, even to one that no longer exists.
async fn held_ports(store: &Store) -> Vec<u16> {
    let text =
        "SELECT port FROM ports WHERE caller IS NOT NULL ORDER BY caller, group_id, resource";
    let held =
        db::sql("list held ports", text).fetch_all(&store.database, |row| row.number("port"));
    held.await.unwrap()
}

async fn quota_of_a_later_version_is_kept_but_ignored(fixture: TestStore) {
    let store = &fixture.store;
    let acme = create_customer(store, 1, "acme").await;
    let update = db::sql("set quotas", "UPDATE customers SET quotas = $1");
    let update = update.bind(r#"{"later": 1, "revocations": 7}"#);
    update.execute(&store.database).await.unwrap();
    let read = store.customers().get(acme.id).await.unwrap().unwrap();
    assert_eq!(Vec::from_iter(read.quotas.0.into_values()), [7]);
    let customers = store.customers();
    let updated = customers
        .update(acme.id, &Default::default(), &Default::default())
        .await;
    updated.unwrap();
    let select = db::sql("read quotas", "SELECT quotas FROM customers");
    let stored = select.fetch_all(&store.database, |row| row.text("quotas"));
    assert!(stored.await.unwrap()[0].contains("later"));
}

async fn create_customer(store: &Store, number: u64, text: &str) -> CustomerRecord {
    let customer = CustomerRecord::new(CustomerId::from_random(number), name(text), NOW);
    store.customers().create(&customer).await.unwrap();
    customer
}

fn group_record(number: u64, text: &str, customer: Option<&CustomerRecord>) -> GroupRecord {
    let customer = customer.map(|customer| CustomerRef {
        id: customer.id,
        name: customer.name.clone(),
    });
    GroupRecord::new(GroupId::from_random(number), name(text), customer, NOW)
}

async fn create_group(store: &Store, number: u64) -> GroupRecord {
    let group = group_record(number, &format!("site{number}"), None);
    store.groups().create(&group).await.unwrap();
    group
}

async fn create_token(
    store: &Store,
    number: u64,
    group: &GroupRecord,
    max_uses: Option<u32>,
) -> TokenId {
    let token = TokenRecord {
        id: TokenId::from_random(number),
        group: group.id,
        customer: None,
        created_s: NOW,
        expires_s: NOW + 60,
        max_uses,
        uses: 0,
        generation: group.generation,
        revoked_s: None,
        require_approval: false,
        ephemeral: false,
        allow_relay: false,
        members_offline: false,
        agent_metadata: Default::default(),
        creator: None,
    };
    store.tokens().create(&token).await.unwrap();
    token.id
}

fn new_agent(number: u8, group: &GroupRecord) -> NewAgent {
    NewAgent {
        id: AgentId::from_random(number.into()),
        group: group.id,
        name: name("host"),
        version: "1".into(),
        key_hash: [number; 32],
    }
}

fn user_record(number: u8, role: UserRole) -> UserRecord {
    UserRecord {
        id: UserId::from_random(number.into()),
        name: name(&format!("u{number}")),
        sso_name: None,
        role,
        scope: Scope::All,
        created_s: NOW,
        token: UserToken {
            hash: [number; 32],
            created_s: NOW,
            expires_s: None,
        },
        previous_token: None,
        creator: None,
    }
}

fn audit_entry(at_ms: u64) -> AuditRecord {
    let text = |text: &str| text.to_owned();
    let actor = text("ann");
    let action = text("groups.create");
    AuditRecord {
        at_ms,
        actor,
        action,
        subject: text("site"),
        outcome: text("ok"),
        ..Default::default()
    }
}

async fn enroll_agent(
    store: &Store,
    number: u8,
    group: &GroupRecord,
    token_id: TokenId,
) -> AgentId {
    store
        .agents()
        .enroll(&new_agent(number, group), token_id, NOW)
        .await
        .unwrap()
        .unwrap()
        .agent
}

async fn usage_is_added_up_per_customer_and_expires(fixture: TestStore) {
    use repository::daily_usage::{RETENTION_DAYS, UnsavedUsage, Usage};

    let store = &fixture.store;
    let acme = create_customer(store, 1, "acme").await;
    for group in [
        group_record(1, "a", Some(&acme)),
        group_record(2, "b", Some(&acme)),
        group_record(3, "c", None),
    ] {
        store.groups().create(&group).await.unwrap();
    }
    let usage = |times: u64| Usage {
        sessions: 2 * times,
        failed_sessions: times,
        bytes_to_target: times << 40,
        bytes_to_caller: 3 * times,
    };
    // Most of these groups do not exist, and they take more than one statement.
    let add = async |day: u64| {
        let mut unsaved: UnsavedUsage = (1..300)
            .map(|number| ((day, GroupId::from_random(number)), usage(1)))
            .collect();
        store.daily_usage().add(&mut unsaved).await.unwrap();
        assert!(unsaved.is_empty());
    };
    tokio::join!(add(10), add(10), add(11));
    let list = async |first_day| store.daily_usage().list(acme.id, first_day).await.unwrap();
    assert_eq!(list(0).await, [(10, usage(4)), (11, usage(2))].into());
    assert_eq!(list(11).await, [(11, usage(2))].into());
    let later = 10 + u64::from(RETENTION_DAYS);
    add(later).await;
    store.daily_usage().delete_expired(later).await.unwrap();
    assert_eq!(list(0).await, [(11, usage(2)), (later, usage(2))].into());
}

async fn setting_keeps_first_value_until_swapped(fixture: TestStore) {
    let store = &fixture.store;
    assert_eq!(store.settings().get("k").await.unwrap(), None);
    assert_eq!(
        store.settings().get_or_insert("k", "one").await.unwrap(),
        "one"
    );
    assert_eq!(
        store.settings().get_or_insert("k", "two").await.unwrap(),
        "one"
    );
    assert_eq!(
        store.settings().get("k").await.unwrap().as_deref(),
        Some("one")
    );
    assert!(
        !store
            .settings()
            .compare_and_swap("k", "two", "three")
            .await
            .unwrap(),
        "the expected value is stale"
    );
    assert!(
        store
            .settings()
            .compare_and_swap("k", "one", "two")
            .await
            .unwrap()
    );
    assert_eq!(
        store.settings().get("k").await.unwrap().as_deref(),
        Some("two")
    );
}

async fn names_are_unique_per_owner_and_reusable_after_deletion(fixture: TestStore) {
    let store = &fixture.store;
    let acme = create_customer(store, 1, "acme").await;
    let other = create_customer(store, 2, "other").await;
    store
        .groups()
        .create(&group_record(1, "prod", Some(&acme)))
        .await
        .unwrap();
    store
        .groups()
        .create(&group_record(2, "prod", Some(&other)))
        .await
        .unwrap();
    store
        .groups()
        .create(&group_record(3, "prod", None))
        .await
        .unwrap();
    for taken in [
        group_record(4, "prod", Some(&acme)),
        group_record(5, "prod", None),
    ] {
        assert!(matches!(
            store.groups().create(&taken).await,
            Err(StoreError::AlreadyExists { .. })
        ));
    }
    let labels: Vec<_> = store
        .select_groups(&Scope::All)
        .all()
        .await
        .unwrap()
        .iter()
        .map(GroupRecord::label)
        .collect();
    assert_eq!(labels, ["prod", "acme/prod", "other/prod"]);
    assert!(matches!(
        store.customers().delete(acme.id, NOW).await,
        Err(StoreError::CustomerInUse { .. })
    ));
    store
        .groups()
        .delete(GroupId::from_random(1), NOW)
        .await
        .unwrap();
    store.customers().delete(acme.id, NOW).await.unwrap();
    assert!(matches!(
        store.customers().delete(acme.id, NOW).await,
        Err(StoreError::NotFound { .. })
    ));
    let orphan = group_record(6, "prod", Some(&acme));
    assert!(matches!(
        store.groups().create(&orphan).await,
        Err(StoreError::NotFound { .. })
    ));
    create_customer(store, 3, "acme").await;
    let names: Vec<_> = store
        .select_customers(&Scope::All)
        .all()
        .await
        .unwrap()
        .into_iter()
        .map(|customer| customer.name)
        .collect();
    assert_eq!(names, [name("acme"), name("other")]);
    assert_eq!(store.customers().get(acme.id).await.unwrap(), None);
}

async fn concurrent_enrollments_respect_max_uses(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    let token_id = create_token(store, 1, &site, Some(3)).await;
    let attempts = (1..=12_u8).map(|number| {
        let store = store.clone();
        let agent = new_agent(number, &site);
        tokio::spawn(async move { store.agents().enroll(&agent, token_id, NOW).await.unwrap() })
    });
    let mut admitted = 0;
    for attempt in attempts.collect::<Vec<_>>() {
        match attempt.await.unwrap() {
            Ok(_) => admitted += 1,
            Err(rejection) => assert_eq!(rejection, EnrollRejection::Exhausted),
        }
    }
    assert_eq!(admitted, 3);
    assert_eq!(
        store.agents().list_in_group(site.id).await.unwrap().len(),
        3
    );
    assert_eq!(store.tokens().get(token_id).await.unwrap().unwrap().uses, 3);
}

async fn same_key_gets_same_agent_with_any_token(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    let token_id = create_token(store, 1, &site, Some(1)).await;
    let first = enroll_agent(store, 1, &site, token_id).await;
    let again = NewAgent {
        id: AgentId::from_random(99),
        ..new_agent(1, &site)
    };
    let repeated = store
        .agents()
        .enroll(&again, token_id, NOW)
        .await
        .unwrap()
        .unwrap();
    assert_eq!((repeated.agent, repeated.already_enrolled), (first, true));
    assert_eq!(store.tokens().get(token_id).await.unwrap().unwrap().uses, 1);
    let fresh = create_token(store, 2, &site, Some(1)).await;
    let returned = store
        .agents()
        .enroll(&again, fresh, NOW)
        .await
        .unwrap()
        .unwrap();
    assert_eq!((returned.agent, returned.already_enrolled), (first, true));
    assert_eq!(store.tokens().get(fresh).await.unwrap().unwrap().uses, 0);
    store.agents().revoke(first, NOW).await.unwrap();
    assert_eq!(
        store.agents().enroll(&again, token_id, NOW).await.unwrap(),
        Err(EnrollRejection::AgentRevoked)
    );
}

async fn agent_needs_approval_if_token_requires_it(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    let approving = async |number, expires_s| {
        let id = TokenId::from_random(number);
        let record = TokenRecord {
            id,
            group: site.id,
            customer: None,
            created_s: NOW,
            expires_s,
            max_uses: None,
            uses: 0,
            generation: 1,
            revoked_s: None,
            require_approval: true,
            ephemeral: false,
            allow_relay: false,
            members_offline: false,
            agent_metadata: Default::default(),
            creator: None,
        };
        store.tokens().create(&record).await.unwrap();
        assert_eq!(store.tokens().get(id).await.unwrap(), Some(record));
        id
    };
    let token_id = approving(1, NOW + 60).await;
    let enroll = async |number, token_id, now_s| {
        store
            .agents()
            .enroll(&new_agent(number, &site), token_id, now_s)
            .await
            .unwrap()
    };
    let first = enroll(1, token_id, NOW).await.unwrap();
    assert!(first.awaits_approval && !first.already_enrolled);
    let one = first.agent;
    let late = NOW + 3_600;
    let request = enroll(1, token_id, late).await.unwrap();
    assert!(
        request.awaits_approval && request.already_enrolled,
        "its token was valid when it first enrolled"
    );
    assert_eq!(
        enroll(2, token_id, late).await,
        Err(EnrollRejection::Expired),
        "a new agent cannot use the expired token"
    );
    assert!(
        !store
            .agents()
            .record_issued_certificate(one, "ab", late, 1)
            .await
            .unwrap(),
        "no certificate before approval"
    );
    // A token that needs no approval does not replace the approval.
    let other = create_token(store, 2, &site, None).await;
    assert!(enroll(1, other, NOW).await.unwrap().awaits_approval);
    assert!(store.agents().approve(one, late).await.unwrap());
    assert!(!store.agents().approve(one, late + 1).await.unwrap());
    assert_eq!(
        store.agents().get(one).await.unwrap().unwrap().approval,
        Approval::Approved { at_s: late }
    );
    // This key was approved: until it has its certificate, the state of the token does not matter.
    store.tokens().revoke(token_id, late).await.unwrap();
    assert!(!enroll(1, token_id, late).await.unwrap().awaits_approval);
    assert!(
        store
            .agents()
            .record_issued_certificate(one, "ab", late + 60, 1)
            .await
            .unwrap()
    );
    assert!(
        !enroll(1, token_id, late).await.unwrap().awaits_approval,
        "a retry after a lost response succeeds"
    );
    let before = store.agents().get(one).await.unwrap().unwrap();
    let mut after = before.clone();
    after.last_credential = Some(LastCredential::Certificate("ab".into()));
    assert!(store.agents().swap_identity(&before, &after).await.unwrap());
    assert!(
        !store.agents().swap_identity(&before, &after).await.unwrap(),
        "another gateway was faster"
    );
    assert_eq!(
        store
            .agents()
            .get(one)
            .await
            .unwrap()
            .unwrap()
            .ca_generation,
        1,
        "it has presented its newest certificate"
    );
    assert_eq!(
        enroll(1, token_id, late).await,
        Err(EnrollRejection::Revoked)
    );

    let [token_id, rotated] = [approving(3, NOW + 60).await, approving(4, NOW + 60).await];
    let two = enroll(2, token_id, NOW).await.unwrap().agent;
    let three = enroll(3, rotated, NOW).await.unwrap().agent;
    store.tokens().revoke(token_id, NOW).await.unwrap();
    let waits = async |id| {
        store
            .agents()
            .get(id)
            .await
            .unwrap()
            .unwrap()
            .awaits_approval()
    };
    assert!(
        !waits(two).await && waits(three).await,
        "a pending agent is revoked with its token"
    );
    store.tokens().invalidate_all(site.id).await.unwrap();
    assert!(!waits(three).await);
    assert!(!store.agents().approve(three, NOW).await.unwrap());
}

async fn each_invalid_token_has_distinct_rejection(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    let other = create_group(store, 2).await;
    let token_id = create_token(store, 1, &site, None).await;
    let rejection = async |agent: NewAgent, token, now_s| {
        store
            .agents()
            .enroll(&agent, token, now_s)
            .await
            .unwrap()
            .unwrap_err()
    };
    assert_eq!(
        rejection(new_agent(1, &site), TokenId::from_random(9), NOW).await,
        EnrollRejection::UnknownToken
    );
    assert_eq!(
        rejection(new_agent(1, &other), token_id, NOW).await,
        EnrollRejection::UnknownToken
    );
    assert_eq!(
        rejection(new_agent(1, &site), token_id, NOW + 60).await,
        EnrollRejection::Expired
    );
    assert_eq!(store.tokens().invalidate_all(site.id).await.unwrap(), 2);
    assert_eq!(
        rejection(new_agent(1, &site), token_id, NOW).await,
        EnrollRejection::Rotated
    );
    let revoked = create_token(store, 2, &other, None).await;
    assert!(store.tokens().revoke(revoked, NOW).await.unwrap());
    assert!(!store.tokens().revoke(revoked, NOW).await.unwrap());
    assert_eq!(
        rejection(new_agent(1, &other), revoked, NOW).await,
        EnrollRejection::Revoked
    );
    store.groups().delete(site.id, NOW).await.unwrap();
    assert_eq!(
        rejection(new_agent(1, &site), token_id, NOW).await,
        EnrollRejection::GroupDeleted
    );
}

async fn agent_revocations_are_permanent(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    let token_id = create_token(store, 1, &site, None).await;
    let one = enroll_agent(store, 1, &site, token_id).await;
    let two = enroll_agent(store, 2, &site, token_id).await;
    assert!(
        store
            .agents()
            .record_issued_certificate(one, "ab", NOW + 9, 1)
            .await
            .unwrap()
    );
    assert!(store.agents().revoke(one, NOW).await.unwrap());
    assert!(!store.agents().revoke(one, NOW + 1).await.unwrap());
    assert!(
        !store
            .agents()
            .record_issued_certificate(one, "cd", NOW + 99, 1)
            .await
            .unwrap()
    );
    let stored = store.agents().get(one).await.unwrap().unwrap();
    assert_eq!(
        (
            stored.serial.as_str(),
            stored.not_after_s,
            stored.revoked_s()
        ),
        ("ab", NOW + 9, Some(NOW))
    );
    assert_eq!(store.groups().delete(site.id, NOW).await.unwrap(), [two]);
    let agents = store
        .agents()
        .list_changed(&Keys::Only([site.id].into()))
        .await
        .unwrap();
    assert_eq!(agents.iter().filter(|agent| agent.is_revoked()).count(), 2);
    let unknown = AgentId::from_random(77);
    assert!(matches!(
        store.agents().revoke(unknown, NOW).await,
        Err(StoreError::NotFound { .. })
    ));
}

async fn only_swept_agents_are_purged(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    let token_id = create_token(store, 1, &site, None).await;
    let mut ids = Vec::new();
    for number in 1..=3 {
        ids.push(enroll_agent(store, number, &site, token_id).await);
    }
    let [swept, revoked, _active] = ids[..] else {
        panic!()
    };
    for (id, kind) in [
        (swept, AutomaticRevocation::Sweep),
        (revoked, AutomaticRevocation::Permanent),
    ] {
        store
            .agents()
            .revoke_automatically(id, kind, NOW)
            .await
            .unwrap();
    }
    for (before_s, due) in [(NOW, &[][..]), (NOW + 1, &[swept])] {
        let listed = store.agents().list_swept(before_s, 9).await.unwrap();
        assert_eq!(listed.iter().map(|agent| agent.id).collect::<Vec<_>>(), due);
    }
    for id in ids {
        store.agents().purge_swept(id).await.unwrap();
        assert_eq!(store.agents().get(id).await.unwrap().is_none(), id == swept);
    }
}

async fn last_admin_cannot_be_deleted(fixture: TestStore) {
    let store = &fixture.store;
    let admin = user_record(1, UserRole::Admin);
    let viewer = user_record(2, UserRole::Viewer);
    store.users().create(&admin).await.unwrap();
    store.users().create(&viewer).await.unwrap();
    assert!(matches!(
        store
            .users()
            .create(&user_record(2, UserRole::Viewer))
            .await,
        Err(StoreError::AlreadyExists { .. })
    ));
    assert_eq!(view::user(store, &[2; 32]).await, Some(viewer.clone()));
    assert_eq!(view::user(store, &[3; 32]).await, None);
    assert!(matches!(
        store.users().delete(admin.id, NOW).await,
        Err(StoreError::LastAdmin { .. })
    ));
    store.users().delete(viewer.id, NOW).await.unwrap();
    store
        .users()
        .create(&user_record(3, UserRole::Admin))
        .await
        .unwrap();
    store.users().delete(admin.id, NOW).await.unwrap();
    assert!(matches!(
        store.users().delete(admin.id, NOW).await,
        Err(StoreError::NotFound { .. })
    ));
}

async fn user_names_are_per_scope_and_deleted_with_scope(fixture: TestStore) {
    let store = &fixture.store;
    let acme = create_customer(store, 1, "acme").await;
    let site = group_record(1, "site", Some(&acme));
    let own = group_record(2, "site", None);
    store.groups().create(&site).await.unwrap();
    store.groups().create(&own).await.unwrap();
    let of = CustomerRef {
        id: acme.id,
        name: acme.name.clone(),
    };
    let scopes = [
        Scope::All,
        Scope::from(&own),
        Scope::Customer(of),
        Scope::from(&site),
    ];
    let user = |number: u8, scope: &Scope| UserRecord {
        name: name("ann"),
        scope: scope.clone(),
        ..user_record(number, UserRole::Admin)
    };
    for (number, scope) in (1..).zip(&scopes) {
        store.users().create(&user(number, scope)).await.unwrap();
        let taken = store.users().create(&user(number + 10, scope)).await;
        assert!(
            matches!(taken, Err(StoreError::AlreadyExists { .. })),
            "{scope:?}"
        );
        assert_eq!(
            view::user(store, &[number; 32]).await,
            Some(user(number, scope))
        );
    }
    let labels = async || {
        store
            .users()
            .list()
            .await
            .unwrap()
            .iter()
            .map(UserRecord::label)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        labels().await,
        ["ann", "site/ann", "acme/ann", "acme/site/ann"]
    );
    let last = store.users().delete(UserId::from_random(1), NOW).await;
    assert!(
        matches!(last, Err(StoreError::LastAdmin { .. })),
        "scoped admins do not count"
    );
    store.users().upsert(&user(9, &Scope::All)).await.unwrap();
    assert_eq!(
        view::user(store, &[9; 32]).await.unwrap().id,
        UserId::from_random(1)
    );

    store.groups().delete(site.id, NOW).await.unwrap();
    store.customers().delete(acme.id, NOW).await.unwrap();
    assert_eq!(labels().await, ["ann", "site/ann"]);
    for gone in [&scopes[2], &scopes[3]] {
        let late = store.users().create(&user(20, gone)).await;
        assert!(matches!(late, Err(StoreError::NotFound { .. })), "{gone:?}");
    }
}

async fn caller_token_is_valid_until_expired_or_rotated(fixture: TestStore) {
    let store = &fixture.store;
    let acme = create_customer(store, 1, "acme").await;
    let site = group_record(1, "site", Some(&acme));
    store.groups().create(&site).await.unwrap();
    let scope = Scope::from(&site);
    let caller = |number: u8, text: &str, expires_s| CallerRecord {
        id: CallerId::from_random(number.into()),
        name: name(text),
        scope: scope.clone(),
        allow: vec![
            ResourceGrant {
                group: site.id,
                resource: Some(name("db")),
            },
            ResourceGrant {
                group: GroupId::from_random(2),
                resource: None,
            },
        ],
        created_s: NOW,
        token_hash: [number; 32],
        is_token_declared: false,
        is_lease: false,
        scram_verifier: Some(format!("of {number}")),
        expires_s,
        creator: Some(Creator {
            id: UserId::from_random(7),
            name: "ann".to_owned(),
        }),
        dedicated_port: None,
    };
    let lease = caller(1, "run", Some(NOW + 60));
    let lasting = caller(2, "etl", None);
    for caller in [&lease, &lasting] {
        store.callers().create(caller).await.unwrap();
        assert_eq!(
            view::caller(store, &caller.token_hash).await.as_ref(),
            Some(caller)
        );
    }
    assert!(matches!(
        store.callers().create(&caller(3, "run", None)).await,
        Err(StoreError::AlreadyExists { .. })
    ));
    store
        .users()
        .create(&user_record(9, UserRole::Admin))
        .await
        .unwrap();
    let hashes: Vec<_> = (0..200_u8)
        .map(|byte| [byte; 32])
        .cycle()
        .take(1_100)
        .collect();
    let good = async |now_s| {
        view::valid_tokens(store, &hashes, now_s)
            .await
            .into_keys()
            .map(|hash| hash[0])
            .collect::<Vec<_>>()
    };
    assert_eq!(good(NOW).await, [1, 2, 9]);
    assert_eq!(good(NOW + 60).await, [2, 9]);

    let less = CallerRecord {
        allow: lasting.allow[1..].to_vec(),
        ..lasting.clone()
    };
    store.callers().update(&less).await.unwrap();
    assert_eq!(view::caller(store, &[2; 32]).await.as_ref(), Some(&less));
    let good_now = view::valid_tokens(store, &hashes, NOW).await;
    assert_eq!(
        (&good_now[&[2; 32]], good_now[&[9; 32]].0.len()),
        (&(less.allow, less.expires_s), 0)
    );
    store.callers().update(&lasting).await.unwrap();

    // The name of an expired caller is free, and a replaced token is invalid.
    let later = CallerRecord {
        created_s: NOW + 60,
        ..caller(3, "run", None)
    };
    store.callers().create(&later).await.unwrap();
    store
        .callers()
        .rotate_token(&CallerRecord {
            token_hash: [4; 32],
            scram_verifier: Some("of 4".to_owned()),
            expires_s: Some(NOW + 99),
            ..lasting.clone()
        })
        .await
        .unwrap();
    let named = store
        .callers()
        .list_by_id_or_name(&name("etl"))
        .await
        .unwrap();
    assert_eq!(
        named
            .iter()
            .map(|caller| caller.scram_verifier.as_deref())
            .collect::<Vec<_>>(),
        [Some("of 4")]
    );
    assert_eq!(good(NOW + 61).await, [3, 4, 9]);
    assert_eq!(
        store
            .callers()
            .delete_expired(NOW + 100, NOW + 100)
            .await
            .unwrap(),
        1
    );
    let names = async || {
        store
            .select_callers(&Scope::All)
            .all()
            .await
            .unwrap()
            .iter()
            .map(CallerRecord::label)
            .collect::<Vec<_>>()
    };
    assert_eq!(names().await, ["acme/site/run"]);
    assert!(matches!(
        store.callers().delete(lasting.id).await,
        Err(StoreError::NotFound { .. })
    ));
    store.groups().delete(site.id, NOW).await.unwrap();
    assert!(names().await.is_empty());
    assert!(matches!(
        store.callers().create(&caller(5, "late", None)).await,
        Err(StoreError::NotFound { .. })
    ));
}

async fn previous_token_is_found_after_renewal(fixture: TestStore) {
    let store = &fixture.store;
    let mut admin = user_record(1, UserRole::Admin);
    store.users().create(&admin).await.unwrap();
    let token = |byte| UserToken {
        hash: [byte; 32],
        created_s: NOW,
        expires_s: Some(NOW + 60),
    };
    for byte in [2, 3] {
        admin.rotate_token(token(byte), 5);
        store.users().update_token(&admin).await.unwrap();
    }
    for byte in [2, 3] {
        assert_eq!(view::user(store, &[byte; 32]).await.as_ref(), Some(&admin));
    }
    assert_eq!(view::user(store, &[1; 32]).await, None);
    let unknown = store
        .users()
        .update_token(&user_record(7, UserRole::Admin))
        .await;
    assert!(matches!(unknown, Err(StoreError::NotFound { .. })));
    // An admin with an expired token could not create users.
    store
        .users()
        .create(&UserRecord {
            token: token(4),
            ..user_record(4, UserRole::Admin)
        })
        .await
        .unwrap();
    assert!(matches!(
        store.users().delete(admin.id, NOW + 60).await,
        Ok(())
    ));
}

async fn sso_user_has_bounded_sessions_and_expires_with_them(fixture: TestStore) {
    let store = &fixture.store;
    let sessions = fixture.store.console_sessions();
    let admin = user_record(1, UserRole::Admin);
    store.users().create(&admin).await.unwrap();
    let ann = |byte: u8, created_s: u64| UserRecord {
        sso_name: Some("login.example:ann@example".into()),
        token: UserToken {
            hash: [byte; 32],
            created_s,
            expires_s: Some(created_s + 60),
        },
        ..user_record(2, UserRole::Admin)
    };
    let has_session = async |byte: u8| view::user(store, &[byte; 32]).await.is_some();
    let names = async || {
        store
            .users()
            .list()
            .await
            .unwrap()
            .iter()
            .map(|user| user.name.to_string())
            .collect::<Vec<_>>()
    };
    for byte in 2..=34 {
        sessions
            .start_with_sso(&ann(byte, NOW + u64::from(byte)))
            .await
            .unwrap();
    }
    assert_eq!(count_sso_sessions(store).await, 32);
    assert_eq!(
        [
            has_session(2).await,
            has_session(3).await,
            has_session(34).await
        ],
        [false, true, true]
    );
    let last = store.users().delete(admin.id, NOW).await;
    assert!(
        matches!(last, Err(StoreError::LastAdmin { .. })),
        "SSO admins do not count"
    );
    // Signing out ends only that session, and never an API token.
    for byte in [1, 3] {
        sessions.end(&[byte; 32]).await.unwrap();
    }
    assert_eq!(
        [
            has_session(1).await,
            has_session(3).await,
            has_session(4).await
        ],
        [true, false, true]
    );
    sessions
        .start_with_sso(&UserRecord {
            role: UserRole::Viewer,
            ..ann(40, NOW + 40)
        })
        .await
        .unwrap();
    assert_eq!(
        count_sso_sessions(store).await,
        1,
        "a new role ends the earlier sessions"
    );
    let bob = UserRecord {
        id: UserId::from_random(3),
        name: name("u3"),
        ..ann(41, NOW + 100)
    };
    sessions.start_with_sso(&bob).await.unwrap();
    sessions.delete_expired(NOW + 100).await.unwrap();
    assert_eq!(names().await, ["u1", "u3"]);
    sessions.end(&[41; 32]).await.unwrap();
    assert_eq!(names().await, ["u1"]);
}

async fn console_session_ends_with_its_api_token(fixture: TestStore) {
    let store = &fixture.store;
    let sessions = fixture.store.console_sessions();
    let mut user = user_record(1, UserRole::Viewer);
    store.users().create(&user).await.unwrap();
    let token = |byte: u8| UserToken {
        hash: [byte; 32],
        created_s: NOW,
        expires_s: Some(NOW + 60),
    };
    let expiry = async || {
        view::user(store, &[2; 32])
            .await
            .and_then(|user| user.token.expires_s)
    };
    let is_valid = async |now_s: u64| {
        !view::valid_tokens(store, &[[2; 32]], now_s)
            .await
            .is_empty()
    };
    assert!(
        sessions
            .start_with_token(user.id, &[1; 32], &token(2))
            .await
            .unwrap()
    );
    assert!(
        !sessions
            .start_with_token(user.id, &[2; 32], &token(3))
            .await
            .unwrap(),
        "sessions cannot be chained"
    );
    assert_eq!(
        (
            expiry().await,
            is_valid(NOW + 59).await,
            is_valid(NOW + 60).await
        ),
        (Some(NOW + 60), true, false)
    );
    user.rotate_token(token(4), 10);
    store.users().update_token(&user).await.unwrap();
    assert_eq!(
        (
            expiry().await,
            is_valid(NOW + 9).await,
            is_valid(NOW + 10).await
        ),
        (Some(NOW + 10), true, false)
    );
    user.rotate_token(token(5), 10);
    store.users().update_token(&user).await.unwrap();
    assert_eq!((expiry().await, is_valid(NOW).await), (None, false));
}

async fn audit_log_is_paginated_and_filtered(fixture: TestStore) {
    let store = &fixture.store;
    let acme = CustomerRef {
        id: CustomerId::from_random(1),
        name: name("acme"),
    };
    let site = GroupRef {
        id: GroupId::from_random(1),
        name: name("site"),
        customer: Some(acme.clone()),
    };
    let customer = Some(acme.id);
    let group = Some(site.id);
    let text = |text: &str| text.to_owned();
    let changes = vec![text("- weight 1"), text("+ weight 2")];
    let all = [
        AuditRecord {
            outcome: text("no"),
            ..audit_entry(1)
        },
        AuditRecord {
            customer,
            action: text("customers.delete"),
            ..audit_entry(2)
        },
        AuditRecord {
            customer,
            group,
            changes: changes.clone(),
            ..audit_entry(3)
        },
        AuditRecord {
            actor: text("bob"),
            actor_id: text("usr-1"),
            ..audit_entry(4)
        },
    ];
    for entry in &all {
        store.audit_log().append(entry).await.unwrap();
    }
    let reported = async |filter: AuditFilter| {
        store
            .audit_log()
            .query(&filter)
            .await
            .unwrap()
            .iter()
            .map(|entry| entry.at_ms)
            .collect::<Vec<_>>()
    };
    let newest = || AuditFilter::newest(9);
    let page = store
        .audit_log()
        .query(&AuditFilter::newest(2))
        .await
        .unwrap();
    assert_eq!(
        (page[1].changes.clone(), page[1].customer, page[1].group),
        (changes, customer, group)
    );
    assert_eq!(
        reported(AuditFilter {
            before: Some(page[1].number),
            ..newest()
        })
        .await,
        [2, 1]
    );
    for (filter, expected) in [
        (newest(), &[4, 3, 2, 1][..]),
        (
            AuditFilter {
                since_ms: Some(3),
                ..newest()
            },
            &[4, 3],
        ),
        (
            AuditFilter {
                actor: Some(text("bob")),
                ..newest()
            },
            &[4],
        ),
        (
            AuditFilter {
                actor: Some(text("usr-1")),
                ..newest()
            },
            &[4],
        ),
        (
            AuditFilter {
                action: Some(text("groups")),
                ..newest()
            },
            &[4, 3, 1],
        ),
        (
            AuditFilter {
                action: Some(text("groups.create")),
                before: Some(3),
                ..newest()
            },
            &[1],
        ),
        (
            AuditFilter {
                action: Some(text("group")),
                ..newest()
            },
            &[],
        ),
        (
            AuditFilter {
                action: Some(text("%")),
                ..newest()
            },
            &[],
        ),
        (
            AuditFilter {
                since_ms: Some(2),
                until_ms: Some(4),
                ..newest()
            },
            &[3, 2],
        ),
        (
            AuditFilter {
                search: Some(text("WEIGHT 2")),
                ..newest()
            },
            &[3],
        ),
        (
            AuditFilter {
                search: Some(text("rs.del")),
                ..newest()
            },
            &[2],
        ),
        (
            AuditFilter {
                search: Some(text("weight_2")),
                ..newest()
            },
            &[],
        ),
        (
            AuditFilter {
                search: Some(text("%")),
                ..newest()
            },
            &[],
        ),
        (
            AuditFilter {
                search: Some(text("!")),
                ..newest()
            },
            &[],
        ),
        (
            AuditFilter {
                search: Some(text("usr-1")),
                ..newest()
            },
            &[],
        ),
        (AuditFilter { group, ..newest() }, &[3]),
        (
            AuditFilter {
                failed: true,
                ..newest()
            },
            &[1],
        ),
        (
            AuditFilter {
                scope: Scope::Customer(acme),
                ..newest()
            },
            &[3, 2],
        ),
        (
            AuditFilter {
                scope: Scope::Group(site),
                ..newest()
            },
            &[3],
        ),
    ] {
        assert_eq!(reported(filter.clone()).await, expected, "{filter:?}");
    }
}

async fn audit_log_expires_by_age_then_evicts_largest_source(fixture: TestStore) {
    let store = &fixture.store;
    for (at_ms, source) in (1..).zip(["bob", "ann", "bob", "ann", "ann", "ann"]) {
        store
            .audit_log()
            .append(&AuditRecord {
                source: source.to_owned(),
                ..audit_entry(at_ms)
            })
            .await
            .unwrap();
    }
    let left = async || {
        let left = store
            .audit_log()
            .query(&AuditFilter::newest(9))
            .await
            .unwrap();
        left.iter().map(|entry| entry.at_ms).collect::<Vec<_>>()
    };
    assert_eq!(
        (
            store.audit_log().delete_expired(2).await.unwrap(),
            store.audit_log().delete_expired(2).await.unwrap()
        ),
        (1, 0)
    );
    assert_eq!(left().await, [6, 5, 4, 3, 2]);
    let deleted = (
        store.audit_log().evict_over_limit(3).await.unwrap(),
        store.audit_log().evict_over_limit(3).await.unwrap(),
    );
    assert_eq!((deleted, left().await), ((2, 0), vec![6, 5, 3]));

    for at_ms in 7..=10 {
        store.audit_log().append(&audit_entry(at_ms)).await.unwrap();
    }
    while store.audit_log().evict_over_limit(0).await.unwrap() > 0 {}
    assert_eq!(
        left().await,
        [10, 9, 8, 7],
        "administrative entries are never evicted"
    );

    let changes = vec![
        "a".repeat(3_000),
        "b".repeat(3_000),
        "é".repeat(5_000),
        "+ target".to_owned(),
    ];
    store
        .audit_log()
        .append(&AuditRecord {
            changes: changes.clone(),
            ..audit_entry(11)
        })
        .await
        .unwrap();
    let parts = store
        .audit_log()
        .query(&AuditFilter {
            since_ms: Some(11),
            ..AuditFilter::newest(9)
        })
        .await
        .unwrap();
    assert_eq!(parts[0].subject, "site (part 5 of 5)");
    let lines: Vec<_> = parts
        .into_iter()
        .rev()
        .flat_map(|part| part.changes)
        .collect();
    assert_eq!(
        lines.join("\n").replace("\n… ", ""),
        changes.join("\n"),
        "no change is cut"
    );
}

async fn gateways_are_listed_until_deregistered(fixture: TestStore) {
    let store = &fixture.store;
    let gateway = |number: u64, url: &str| GatewayRecord {
        id: GatewayId::from_random(number),
        url: url.to_owned(),
        address: "10.0.0.1:443".to_owned(),
        version: "1".to_owned(),
        heartbeat_age_s: 0,
    };
    store
        .gateways()
        .heartbeat(&gateway(1, "https://a"))
        .await
        .unwrap();
    store
        .gateways()
        .heartbeat(&gateway(2, "https://b"))
        .await
        .unwrap();
    store
        .gateways()
        .heartbeat(&gateway(1, "https://c"))
        .await
        .unwrap();
    let changes = store.changes().subscribe(&[Table::Gateways]);
    change_feed::read(store, &changes).await.finish();
    store
        .gateways()
        .heartbeat(&gateway(1, "https://c"))
        .await
        .unwrap();
    let heartbeat = change_feed::read(store, &changes).await;
    assert!(
        !heartbeat.affects(Table::Gateways),
        "an unchanged heartbeat is no change"
    );
    let listed = store.gateways().list().await.unwrap();
    assert!(listed.iter().all(GatewayRecord::is_alive));
    let mut urls: Vec<_> = listed.into_iter().map(|gateway| gateway.url).collect();
    urls.sort();
    assert_eq!(urls, ["https://b", "https://c"]);
    store
        .gateways()
        .deregister(GatewayId::from_random(1))
        .await
        .unwrap();
    assert_eq!(store.gateways().list().await.unwrap().len(), 1);
    assert!(
        change_feed::read(store, &changes)
            .await
            .affects(Table::Gateways)
    );
    assert!(
        !GatewayRecord {
            heartbeat_age_s: 11,
            ..gateway(3, "")
        }
        .is_alive()
    );
}

async fn replaced_gateway_stays_known_as_stopped(fixture: TestStore) {
    let store = &fixture.store;
    let gateway = |number| GatewayRecord {
        id: GatewayId::from_random(number),
        url: "https://gateway".to_owned(),
        address: format!("10.0.0.{number}:443"),
        version: "1".to_owned(),
        heartbeat_age_s: 0,
    };
    store.gateways().heartbeat(&gateway(1)).await.unwrap();
    let silence = db::sql("age", "UPDATE gateways SET last_seen_s = last_seen_s - 60");
    silence.execute(&store.database).await.unwrap();

    store.gateways().heartbeat(&gateway(2)).await.unwrap();
    assert_eq!(store.gateways().list().await.unwrap().len(), 1);
    assert_eq!(
        Records::read_without_journal(store)
            .await
            .stopped_gateways(),
        [(gateway(1).id, gateway(1).address)]
    );
}

async fn event_lease_is_exclusive(fixture: TestStore) {
    let store = &fixture.store;
    let [one, two] = [1, 2].map(GatewayId::from_random);
    let save = async |gateway| {
        store
            .lifecycle_events()
            .record(gateway, "", &[], 0)
            .await
            .unwrap()
    };
    assert!(store.lease().acquire(one, 60).await.unwrap());
    assert!(
        store.lease().acquire(one, 60).await.unwrap(),
        "the holder can renew the lease"
    );
    assert!(save(one).await);
    if !store.is_shared() {
        return;
    }
    assert!(!store.lease().acquire(two, 60).await.unwrap());
    assert!(!save(two).await);
    // The first gateway releases its lease.
    store.lease().release(two).await.unwrap();
    assert!(
        !store.lease().acquire(two, 60).await.unwrap(),
        "only the holder can release the lease"
    );
    store.lease().release(one).await.unwrap();
    let taken = tokio::join!(
        store.lease().acquire(one, 60),
        store.lease().acquire(two, 60)
    );
    let taken = (taken.0.unwrap(), taken.1.unwrap());
    assert!(taken.0 != taken.1, "{taken:?}");
    let (holder, other) = if taken.0 { (one, two) } else { (two, one) };
    assert!(!save(other).await, "it does not hold the lease");
    assert!(save(holder).await);
}

async fn observations_are_deleted_with_their_gateway(fixture: TestStore) {
    let store = &fixture.store;
    let gateway = |number| GatewayRecord {
        id: GatewayId::from_random(number),
        url: String::new(),
        address: String::new(),
        version: String::new(),
        heartbeat_age_s: 0,
    };
    let one = gateway(1);
    let two = gateway(2);
    store.gateways().heartbeat(&one).await.unwrap();
    store.gateways().heartbeat(&two).await.unwrap();
    let observations = store.observations();
    let save = async |epoch, number, changes: &[(&str, Option<&str>)]| {
        let version = ObservationVersion { epoch, number };
        observations.save(one.id, version, changes).await.unwrap()
    };
    let read = async |after| {
        let changes = observations.list_changes(one.id, after).await.unwrap();
        let mut texts: Vec<_> = changes.into_iter().map(|(_, text)| text.unwrap()).collect();
        texts.sort();
        texts
    };
    assert!(save(6, 1, &[("c", Some("earlier epoch"))]).await);
    assert!(save(7, 1, &[("a", Some("kept")), ("b", Some("old"))]).await);
    assert!(save(7, 2, &[("b", Some("new"))]).await);
    assert!(!save(7, 4, &[("b", Some("gap"))]).await);
    assert!(!save(6, 3, &[("b", Some("earlier epoch"))]).await);
    let mut expected = vec![
        ObservationSummary {
            gateway: one.id,
            version: Some(ObservationVersion {
                epoch: 7,
                number: 2,
            }),
        },
        ObservationSummary {
            gateway: two.id,
            version: None,
        },
    ];
    expected.sort_by_key(|sight| sight.gateway.to_string());
    assert_eq!(store.observations().list().await.unwrap(), expected);
    assert_eq!(read(0).await, ["kept", "new"]);
    assert_eq!(read(1).await, ["new"]);
    store.gateways().deregister(one.id).await.unwrap();
    assert_eq!(store.observations().list().await.unwrap().len(), 1);
    assert!(read(0).await.is_empty());
}

async fn cached_lists_reflect_changes_by_other_process(fixture: TestStore) {
    let store = &fixture.store;
    let other = Store::open(&fixture.location).await.unwrap();
    let id = GroupId::from_random(1);
    let group = GroupRecord::new(id, "site".parse().unwrap(), None, NOW);
    assert!(
        store
            .select_groups(&Scope::All)
            .all()
            .await
            .unwrap()
            .is_empty()
    );
    other.groups().create(&group).await.unwrap();
    for _ in 0..2 {
        assert_eq!(
            store.select_groups(&Scope::All).all().await.unwrap()[0].id,
            id
        );
    }
    other.groups().delete(id, NOW).await.unwrap();
    assert!(
        store
            .select_groups(&Scope::All)
            .all()
            .await
            .unwrap()
            .is_empty()
    );
}

async fn idempotency_key_is_claimed_once_per_day(fixture: TestStore) {
    let store = &fixture.store;
    let change = IdempotentRequest {
        user: UserId::from_random(1),
        key: [1; 32],
        request: [2; 32],
    };
    let keys = store.idempotency_keys();
    let begin = async |change, hours: u64| {
        let now_ms = (NOW + hours * 3_600) * 1_000;
        match keys.claim(&change, now_ms).await {
            Err(StoreError::IdempotencyKeyInUse) => keys.get(&change, now_ms).await.unwrap(),
            claimed => claimed.map(|()| IdempotencyState::New).unwrap(),
        }
    };
    let both = <[_; 2]>::from(tokio::join!(begin(change, 0), begin(change, 0)));
    assert!(
        both.contains(&IdempotencyState::New) && both.contains(&IdempotencyState::InProgress),
        "{both:?}"
    );
    assert_eq!(
        begin(
            IdempotentRequest {
                request: [3; 32],
                ..change
            },
            0
        )
        .await,
        IdempotencyState::Conflict
    );
    assert_eq!(
        begin(
            IdempotentRequest {
                user: UserId::from_random(2),
                ..change
            },
            0
        )
        .await,
        IdempotencyState::New
    );
    store.idempotency_keys().release(&change).await.unwrap();
    assert_eq!(begin(change, 0).await, IdempotencyState::New);
    store
        .idempotency_keys()
        .complete(&change, Some("done"), None)
        .await
        .unwrap();
    assert_eq!(
        begin(change, 23).await,
        IdempotencyState::Completed("done".into())
    );
    assert_eq!(begin(change, 25).await, IdempotencyState::New);
}

async fn leases_leave_nothing_behind_and_displace_nothing(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    // The database's clock must agree that the leases have expired.
    let start_s = clock::now_s() - 3_600;
    let keys = store.idempotency_keys();
    let request = |number| IdempotentRequest {
        user: UserId::from_random(1),
        key: [number; 32],
        request: [0; 32],
    };
    keys.claim(&request(0), start_s * 1_000).await.unwrap();
    store.audit_log().append(&audit_entry(1)).await.unwrap();
    for number in 1..=4 {
        let lease = CallerRecord {
            is_lease: true,
            created_s: start_s,
            expires_s: Some(start_s + 600),
            dedicated_port: None,
            ..dedicated_ports::caller(number, &site, &["db"])
        };
        keys.claim(&request(number), start_s * 1_000).await.unwrap();
        store.callers().create(&lease).await.unwrap();
        let entry = AuditRecord {
            action: "leases.create".to_owned(),
            ..audit_entry(start_s * 1_000)
        };
        store.audit_log().append(&entry).await.unwrap();
        let expires_ms = Some((start_s + 600) * 1_000);
        keys.complete(&request(number), Some("lease"), expires_ms)
            .await
            .unwrap();
        if number % 2 == 0 {
            store.callers().delete(lease.id).await.unwrap();
        }
    }
    let count_rows = async || {
        let mut counts = Vec::new();
        for table in [
            "callers",
            "revoked_credentials",
            "idempotency_keys",
            "audit",
            "lease_audit",
        ] {
            let select = db::sql("count", format!("SELECT 1 FROM {table}"));
            counts.push(select.fetch_rows(&store.database).await.unwrap().len());
        }
        counts
    };
    delete_expired_traffic(store, start_s + 599).await.unwrap();
    assert_eq!(count_rows().await, [2, 2, 5, 1, 4]);
    delete_expired_traffic(store, start_s + 901).await.unwrap();
    assert_eq!(count_rows().await, [0, 0, 1, 1, 4]);
    assert!(
        !store
            .revocations()
            .journal()
            .contains(&Credential::Token([2; 32]))
    );

    assert_eq!(store.audit_log().evict_leases(3).await.unwrap(), 1);
    for (action, count) in [(None, 1), (Some("leases".to_owned()), 3)] {
        let filter = AuditFilter {
            action,
            ..AuditFilter::newest(9)
        };
        assert_eq!(store.audit_log().query(&filter).await.unwrap().len(), count);
    }
}

async fn busy_tenant_evicts_only_its_own_lease_entries(fixture: TestStore) {
    let log = fixture.store.audit_log();
    let customers = [1, 2, 3].map(|number| Some(CustomerId::from_random(number)));
    let mut at_ms = 0;
    for (customer, count) in customers.into_iter().zip([2, 6, 20]) {
        for _ in 0..count {
            at_ms += 1;
            let action = "leases.create".to_owned();
            log.append(&AuditRecord {
                action,
                customer,
                ..audit_entry(at_ms)
            })
            .await
            .unwrap();
        }
    }
    assert_eq!(log.evict_leases(28).await.unwrap(), 0);
    assert_eq!(log.evict_leases(8).await.unwrap(), 20);
    let filter = AuditFilter {
        action: Some("leases".to_owned()),
        ..AuditFilter::newest(99)
    };
    let kept = log.query(&filter).await.unwrap();
    let kept: Vec<_> = kept.iter().map(|entry| entry.at_ms).collect();
    assert_eq!(kept, [28, 27, 26, 8, 7, 6, 2, 1]);
}

async fn caller_with_the_name_of_a_lease_is_kept_like_others(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    let caller = CallerRecord {
        name: name("lease-accounting"),
        created_s: NOW - 600,
        expires_s: Some(NOW),
        dedicated_port: None,
        ..dedicated_ports::caller(1, &site, &["db"])
    };
    store.callers().create(&caller).await.unwrap();
    delete_expired_traffic(store, NOW + 3_600).await.unwrap();
    assert_eq!(
        store.select_callers(&Scope::All).all().await.unwrap().len(),
        1
    );
}
