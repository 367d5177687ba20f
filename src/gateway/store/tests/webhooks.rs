//! Tests of lifecycle events, webhooks and their outbox.

use warren_core::id::WebhookId;

use super::*;

const GATEWAY: GatewayId = GatewayId::from_random(1);
const NOW_MS: u64 = NOW * 1_000;

pub(super) async fn create_webhook(
    store: &Store,
    number: u64,
    customer: Option<&CustomerRecord>,
    types: &[&str],
) -> WebhookId {
    let webhook = WebhookRecord {
        id: WebhookId::from_random(number),
        name: None,
        customer: customer.cloned().map(CustomerRef::from),
        encrypted_url: "https://example.com/".to_owned(),
        event_types: types.iter().map(|text| (*text).to_owned()).collect(),
        description: String::new(),
        paused: false,
        created_s: NOW,
        encrypted_secret: "sealed".to_owned(),
        previous_secret: None,
        creator: None,
    };
    store.webhooks().create(&webhook).await.unwrap();
    webhook.id
}

fn change(group: GroupId, version: u64, kinds: &[&'static str]) -> [LifecycleChange; 1] {
    let event = |kind: &&'static str| NewEvent {
        kind,
        subject: String::new(),
        data: "{}".to_owned(),
        receivers: Vec::new(),
    };
    [LifecycleChange {
        group: Some(group),
        version,
        state: Some("{}".to_owned()),
        events: kinds.iter().map(event).collect(),
    }]
}

pub(super) async fn record(
    store: &Store,
    group: GroupId,
    version: u64,
    kinds: &[&'static str],
) -> bool {
    assert!(store.lease().acquire(GATEWAY, 600).await.unwrap());
    store
        .lifecycle_events()
        .record(
            GATEWAY,
            "https://gateway",
            &change(group, version, kinds),
            NOW_MS,
        )
        .await
        .unwrap()
}

/// Records an event about the gateways for the receiver `ops`. The caller must have the lease.
pub(super) async fn notify(store: &Store, version: u64, data: &str) -> Destination {
    let event = NewEvent {
        kind: "gateway",
        subject: String::new(),
        data: data.to_owned(),
        receivers: vec![name("ops")],
    };
    let change = LifecycleChange {
        group: None,
        version,
        state: Some(String::new()),
        events: vec![event],
    };
    assert!(
        store
            .lifecycle_events()
            .record(GATEWAY, "", &[change], NOW_MS)
            .await
            .unwrap()
    );
    Destination::Receiver(name("ops"))
}

async fn create_site(store: &Store, number: u64, customer: Option<&CustomerRecord>) -> GroupId {
    let group = group_record(number, "site", customer);
    store.groups().create(&group).await.unwrap();
    group.id
}

/// Returns the types of a webhook's deliveries, oldest first.
async fn queued(store: &Store, webhook: WebhookId) -> Vec<String> {
    let deliveries = store
        .deliveries()
        .list(&Destination::Webhook(webhook), None, None, 99)
        .await
        .unwrap();
    deliveries
        .into_iter()
        .rev()
        .map(|delivery| delivery.event.kind)
        .collect()
}

async fn due(store: &Store, now_ms: u64) -> Vec<String> {
    let mut kinds = Vec::new();
    for due in store.deliveries().list_due(now_ms, 9, 9).await.unwrap() {
        kinds.push(
            store
                .deliveries()
                .get(&due.destination, due.event)
                .await
                .unwrap()
                .unwrap()
                .event
                .kind,
        );
    }
    kinds.sort();
    kinds
}

pub(super) async fn many_events_take_as_many_statements_as_a_few(fixture: TestStore) {
    let store = &fixture.store;
    let webhook = create_webhook(store, 1, None, &[]).await;
    assert!(store.lease().acquire(GATEWAY, 600).await.unwrap());

    let mut statements = Vec::new();
    for (groups, events_each) in [(1..2, 2), (2..10, 12)] {
        let mut changes = Vec::new();
        for number in groups {
            let group = group_record(number, &format!("site-{number}"), None);
            store.groups().create(&group).await.unwrap();
            changes.extend(change(group.id, 0, &vec!["resource.down"; events_each]));
        }

        let before = store.work().statements;
        let recorded = store
            .lifecycle_events()
            .record(GATEWAY, "", &changes, NOW_MS);
        assert!(recorded.await.unwrap());

        let due = store.deliveries().list_due(NOW_MS, 99, 99).await.unwrap();
        let attempts = Vec::from_iter(due.into_iter().map(|due| AttemptRecord {
            destination: due.destination,
            event: due.event,
            state: DeliveryState::Delivered,
            ended_ms: NOW_MS,
            next_attempt_ms: None,
            status: Some(200),
            error: String::new(),
            remaining: Vec::new(),
        }));
        let saved = store.deliveries().record_attempts(GATEWAY, &attempts);
        assert!(saved.await.unwrap());
        statements.push(store.work().statements - before);
    }

    assert_eq!(statements[0], statements[1]);
    assert_eq!(queued(store, webhook).await.len(), 2 + 8 * 12);
}

pub(super) async fn events_reach_only_their_customers_webhooks(fixture: TestStore) {
    let store = &fixture.store;
    let acme = create_customer(store, 1, "acme").await;
    let zulu = create_customer(store, 2, "zulu").await;
    let of_acme = create_site(store, 1, Some(&acme)).await;
    let of_zulu = create_site(store, 2, Some(&zulu)).await;
    let unowned = create_site(store, 3, None).await;
    let global = create_webhook(store, 1, None, &[]).await;
    let filtered = create_webhook(store, 2, None, &["a", "zz"]).await;
    let to_acme = create_webhook(store, 3, Some(&acme), &[]).await;
    let to_zulu = create_webhook(store, 4, Some(&zulu), &[]).await;
    for (group, kind) in [(of_acme, "a"), (of_zulu, "z"), (unowned, "u")] {
        assert!(record(store, group, 0, &[kind]).await);
    }
    assert_eq!(
        [
            queued(store, to_acme).await,
            queued(store, to_zulu).await,
            queued(store, filtered).await
        ],
        [["a"], ["z"], ["a"]]
    );

    // The old group's last event is recorded after another customer has taken both names.
    store.groups().delete(of_acme, NOW).await.unwrap();
    store.customers().delete(acme.id, NOW).await.unwrap();
    let namesake = create_customer(store, 3, "acme").await;
    let of_namesake = create_site(store, 4, Some(&namesake)).await;
    let to_namesake = create_webhook(store, 5, Some(&namesake), &[]).await;
    assert_eq!(
        store
            .lifecycle_events()
            .list_deleted_groups(&Keys::All)
            .await
            .unwrap(),
        [of_acme]
    );
    assert!(
        record(store, of_acme, 1, &["old"]).await && record(store, of_namesake, 0, &["new"]).await
    );
    assert_eq!(queued(store, to_namesake).await, ["new"]);
    assert_eq!(queued(store, global).await, ["a", "z", "u", "old", "new"]);
    assert_eq!(store.webhooks().get(to_acme).await.unwrap(), None);
    let filter = EventFilter {
        scope: Scope::Customer(namesake.into()),
        ..EventFilter::oldest(9)
    };
    assert_eq!(
        store.lifecycle_events().list(&filter).await.unwrap().len(),
        1
    );
    let subjects = store
        .lifecycle_events()
        .read_subjects(of_acme, &[])
        .await
        .unwrap();
    assert_eq!(subjects.customer.unwrap().id, acme.id.to_string());
}

pub(super) async fn event_is_recorded_once_and_only_by_the_lease_holder(fixture: TestStore) {
    let store = &fixture.store;
    let group = create_site(store, 1, None).await;
    let events = store.lifecycle_events();
    assert!(record(store, group, 0, &["a"]).await);
    assert!(
        !record(store, group, 0, &["a"]).await,
        "the state has changed"
    );
    if store.is_shared() {
        assert!(
            !events
                .record(
                    GatewayId::from_random(2),
                    "",
                    &change(group, 1, &["b"]),
                    NOW_MS
                )
                .await
                .unwrap()
        );
    }
    store.groups().delete(group, NOW).await.unwrap();
    let last = change(group, 1, &["deleted"]).map(|change| LifecycleChange {
        state: None,
        ..change
    });
    assert!(events.record(GATEWAY, "", &last, NOW_MS).await.unwrap());
    assert!(
        !record(store, group, 0, &["late"]).await,
        "a deleted group has no further events"
    );
    assert!(
        events
            .list_deleted_groups(&Keys::All)
            .await
            .unwrap()
            .is_empty()
    );
    assert_eq!(events.list(&EventFilter::oldest(9)).await.unwrap().len(), 2);
}

pub(super) async fn deliveries_are_ordered_per_group_and_pruned(fixture: TestStore) {
    let store = &fixture.store;
    let acme = create_customer(store, 1, "acme").await;
    let one = create_site(store, 1, Some(&acme)).await;
    let two = create_site(store, 2, None).await;
    let webhook = create_webhook(store, 1, None, &[]).await;
    assert!(
        record(store, one, 0, &["a1", "a2", "a3", "a4"]).await
            && record(store, two, 0, &["b1"]).await
    );
    let ids: Vec<_> = store
        .lifecycle_events()
        .list(&EventFilter::oldest(9))
        .await
        .unwrap()
        .iter()
        .map(|event| event.id)
        .collect();
    let finish = async |event, state, next_attempt_ms| {
        let attempt = AttemptRecord {
            destination: Destination::Webhook(webhook),
            event,
            state,
            ended_ms: NOW_MS,
            next_attempt_ms,
            status: None,
            error: String::new(),
            remaining: Vec::new(),
        };
        assert!(
            store
                .deliveries()
                .record_attempts(GATEWAY, &[attempt])
                .await
                .unwrap()
        );
    };
    assert_eq!(due(store, NOW_MS).await, ["a1", "b1"]);
    finish(ids[0], DeliveryState::Pending, Some(NOW_MS + 9)).await;
    assert_eq!(due(store, NOW_MS).await, ["b1"]);
    for (paused, expected) in [(true, 0), (false, 2)] {
        let change = WebhookChange {
            paused: Some(paused),
            ..WebhookChange::default()
        };
        store
            .webhooks()
            .update(webhook, &change, NOW_MS)
            .await
            .unwrap();
        assert_eq!(due(store, NOW_MS).await.len(), expected);
    }
    finish(ids[0], DeliveryState::Failed, None).await;
    assert_eq!(due(store, NOW_MS).await, ["a2", "b1"]);
    store
        .deliveries()
        .retry(&Destination::Webhook(webhook), ids[0], NOW_MS)
        .await
        .unwrap();
    assert_eq!(due(store, NOW_MS).await, ["a1", "a2", "b1"]);

    // A customer with too many events loses only its own.
    let prune = async |before_ms| {
        store
            .lifecycle_events()
            .prune(before_ms, 2, NOW_MS)
            .await
            .unwrap()
    };
    assert_eq!(
        (prune(0).await.pending_deliveries, prune(0).await.events),
        (2, 0)
    );
    assert_eq!(due(store, NOW_MS).await, ["a3", "b1"]);
    assert_eq!(prune(NOW_MS + 1_000).await.events, 3);
    assert!(store.deliveries().count_pending().await.unwrap().is_empty());
}

/// Makes the attempts that are due at `now_ms`, and those that follow from them. `respond` returns
/// the endpoint's status for an event's type. Returns the types in the order of their attempts.
async fn attempt_due(store: &Store, now_ms: u64, respond: impl Fn(&str) -> u16) -> Vec<String> {
    let deliveries = store.deliveries();
    let mut kinds = Vec::new();
    while let Some(due) = deliveries.list_due(now_ms, 9, 9).await.unwrap().pop() {
        let delivery = deliveries.get(&due.destination, due.event).await.unwrap();
        let kind = delivery.unwrap().event.kind;
        let status = respond(&kind);
        kinds.push(kind);

        let (state, next_attempt_ms) = match status {
            200 => (DeliveryState::Delivered, None),
            _ => (DeliveryState::Pending, Some(now_ms + 1)),
        };
        let attempt = AttemptRecord {
            destination: due.destination,
            event: due.event,
            state,
            ended_ms: now_ms,
            next_attempt_ms,
            status: Some(status),
            error: String::new(),
            remaining: Vec::new(),
        };
        assert!(
            deliveries
                .record_attempts(GATEWAY, &[attempt])
                .await
                .unwrap()
        );
    }
    kinds
}

pub(super) async fn refused_event_does_not_hold_up_later_ones(fixture: TestStore) {
    let store = &fixture.store;
    let group = create_site(store, 1, None).await;
    create_webhook(store, 1, None, &[]).await;
    assert!(record(store, group, 0, &["new1", "new2", "down", "up"]).await);
    let respond = |kind: &str| if kind.starts_with("new") { 400 } else { 200 };

    assert_eq!(
        attempt_due(store, NOW_MS, respond).await,
        ["new1", "new2", "down", "up"]
    );
    assert_eq!(
        attempt_due(store, NOW_MS + 1, respond).await,
        ["new1", "new2"]
    );
}

pub(super) async fn repaired_endpoint_gets_its_backlog_in_order(fixture: TestStore) {
    let store = &fixture.store;
    let group = create_site(store, 1, None).await;
    create_webhook(store, 1, None, &[]).await;
    assert!(record(store, group, 0, &["a", "b", "c"]).await);

    assert_eq!(attempt_due(store, NOW_MS, |_| 503).await, ["a"]);
    // An endpoint with the wrong signing secret refuses everything.
    attempt_due(store, NOW_MS + 1, |_| 400).await;
    assert_eq!(due(store, NOW_MS + 2).await, ["a"]);
    assert_eq!(
        attempt_due(store, NOW_MS + 2, |_| 200).await,
        ["a", "b", "c"]
    );
}

pub(super) async fn gateway_events_reach_only_receivers_and_the_global_scope(fixture: TestStore) {
    let store = &fixture.store;
    let deliveries = store.deliveries();
    let acme = create_customer(store, 1, "acme").await;
    let group = create_site(store, 1, Some(&acme)).await;
    let webhook = create_webhook(store, 1, Some(&acme), &[]).await;
    assert!(record(store, group, 0, &["a"]).await);
    let ops = notify(store, 0, "first").await;
    notify(store, 1, "second").await;
    assert_eq!(queued(store, webhook).await, ["a"]);
    for (scope, count) in [(Scope::All, 3), (Scope::Customer(acme.into()), 1)] {
        let filter = EventFilter {
            scope,
            ..EventFilter::oldest(9)
        };
        assert_eq!(
            store.lifecycle_events().list(&filter).await.unwrap().len(),
            count
        );
    }
    assert_eq!(
        deliveries.count_pending().await.unwrap(),
        BTreeMap::from([(Destination::Webhook(webhook), 1), (ops.clone(), 2)])
    );
    assert_eq!(
        due(store, NOW_MS).await,
        ["a", "gateway"],
        "the second waits for the first"
    );

    let first = deliveries.list_due(NOW_MS, 9, 1).await.unwrap().remove(0);
    assert!(
        first.destination == ops && first.is_global,
        "receivers come first: {first:?}"
    );
    let attempt = AttemptRecord {
        destination: ops.clone(),
        event: first.event,
        state: DeliveryState::Pending,
        ended_ms: NOW_MS,
        next_attempt_ms: Some(NOW_MS + 9),
        status: None,
        error: "greylisted".to_owned(),
        remaining: vec!["a@x".to_owned(), "b@x".to_owned()],
    };
    assert!(
        deliveries
            .record_attempts(GATEWAY, std::slice::from_ref(&attempt))
            .await
            .unwrap()
    );
    assert_eq!(
        deliveries
            .get(&ops, first.event)
            .await
            .unwrap()
            .unwrap()
            .remaining,
        attempt.remaining
    );
    assert_eq!(due(store, NOW_MS).await, ["a"]);
    assert_eq!(
        due(store, NOW_MS - 86_400_000).await.len(),
        2,
        "the clock was set back"
    );

    assert_eq!(
        store
            .lifecycle_events()
            .prune(NOW_MS + 1_000, 9, NOW_MS)
            .await
            .unwrap()
            .events,
        2
    );
    assert_eq!(
        deliveries.list(&ops, None, None, 9).await.unwrap()[0]
            .event
            .data,
        "second"
    );
}

pub(super) async fn receiver_with_a_backlog_does_not_crowd_out_others(fixture: TestStore) {
    let store = &fixture.store;
    assert!(store.lease().acquire(GATEWAY, 600).await.unwrap());
    for number in 1..=5 {
        let customer = create_customer(store, number, &format!("c{number}")).await;
        let mut changes = change(create_site(store, number, Some(&customer)).await, 0, &["a"]);
        changes[0].events[0].receivers.push(name("ops"));
        assert!(
            store
                .lifecycle_events()
                .record(GATEWAY, "", &changes, NOW_MS)
                .await
                .unwrap()
        );
    }
    assert_eq!(
        store
            .deliveries()
            .list_due(NOW_MS, 2, 16)
            .await
            .unwrap()
            .len(),
        2
    );
}
