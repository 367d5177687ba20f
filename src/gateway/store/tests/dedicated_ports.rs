//! Tests of dedicated ports.

use warren_core::config::SourceAcl;

use super::*;
use crate::retention::clock::read_retention_time;

const QUARANTINE_S: u64 = 3_600;

pub(super) fn caller(number: u8, group: &GroupRecord, resources: &[&str]) -> CallerRecord {
    let grant = |resource: &&str| ResourceGrant {
        group: group.id,
        resource: Some(name(resource)),
    };
    CallerRecord {
        id: CallerId::from_random(number.into()),
        name: name(&format!("run-{number}")),
        scope: Scope::All,
        allow: resources.iter().map(grant).collect(),
        created_s: 1,
        token_hash: [number; 32],
        is_token_declared: false,
        is_lease: false,
        scram_verifier: None,
        expires_s: None,
        creator: None,
        dedicated_port: Some(SourceAcl::Open),
    }
}

pub(super) fn port(port: u16, group: &GroupRecord, resource: &str) -> DedicatedPort {
    DedicatedPort {
        port,
        group: group.id,
        resource: name(resource),
    }
}

pub(super) async fn dedicated_port_has_one_caller_and_is_quarantined(fixture: TestStore) {
    let store = &fixture.store;
    let ports = fixture.store.dedicated_ports();
    let acme = group_record(1, "acme", None);
    let other = group_record(2, "other", None);
    let claim = async |number, group: &GroupRecord, quarantine_s| {
        let claims = [port(1, group, "db")];
        ports
            .save_caller(None, &caller(number, group, &["db"]), &claims, quarantine_s)
            .await
            .unwrap()
    };
    let PortSaveOutcome::Saved(saved) = claim(1, &acme, QUARANTINE_S).await else {
        panic!("the port is free")
    };
    assert_eq!(ports.list_changed(&Keys::All).await.unwrap(), saved);
    assert_eq!(claim(2, &acme, 0).await, PortSaveOutcome::PortTaken(1));
    assert_eq!(
        store.select_callers(&Scope::All).all().await.unwrap().len(),
        1,
        "a failed claim leaves no caller behind"
    );

    store
        .callers()
        .delete(CallerId::from_random(1))
        .await
        .unwrap();
    let released = ports.list_changed(&Keys::All).await.unwrap();
    assert!(
        matches!(
            released[..],
            [PortRecord {
                holder: PortHolder::Released { .. },
                ..
            }]
        ),
        "{released:?}"
    );
    let backdate = db::sql("backdate", "UPDATE ports SET released_s = released_s - 10");
    backdate.execute(&store.database).await.unwrap();
    assert_eq!(
        claim(3, &other, QUARANTINE_S).await,
        PortSaveOutcome::PortTaken(1)
    );
    assert!(
        matches!(
            claim(4, &acme, QUARANTINE_S).await,
            PortSaveOutcome::Saved(_)
        ),
        "the resource is the same"
    );
    ports.delete_caller(CallerId::from_random(4)).await.unwrap();
    assert!(
        matches!(claim(5, &other, 0).await, PortSaveOutcome::Saved(_)),
        "the quarantine is over"
    );
}

pub(super) async fn dedicated_ports_follow_their_caller(fixture: TestStore) {
    let store = &fixture.store;
    let ports = fixture.store.dedicated_ports();
    let site = group_record(1, "site", None);
    store.groups().create(&site).await.unwrap();
    let save =
        async |previous: Option<&CallerRecord>, caller: &CallerRecord, claims: &[(u16, &str)]| {
            let claims: Vec<_> = claims
                .iter()
                .map(|(number, resource)| port(*number, &site, resource))
                .collect();
            ports
                .save_caller(previous, caller, &claims, QUARANTINE_S)
                .await
                .unwrap()
        };
    let created = caller(1, &site, &["a", "b"]);
    save(None, &created, &[(1, "a"), (2, "b")]).await;
    let updated = caller(1, &site, &["b", "c"]);
    save(Some(&created), &updated, &[(3, "c")]).await;
    assert_eq!(held_ports(store).await, [2, 3]);

    let outdated = CallerRecord {
        token_hash: [9; 32],
        ..created.clone()
    };
    assert_eq!(
        save(Some(&created), &outdated, &[(4, "a"), (5, "b")]).await,
        PortSaveOutcome::CallerChanged
    );
    let rotated = CallerRecord {
        token_hash: [9; 32],
        ..updated.clone()
    };
    save(Some(&updated), &rotated, &[(4, "b"), (5, "c")]).await;
    assert_eq!(held_ports(store).await, [4, 5]);

    save(
        None,
        &CallerRecord {
            expires_s: Some(2),
            ..caller(2, &site, &["a"])
        },
        &[(6, "a")],
    )
    .await;
    let time = read_retention_time(store).await.unwrap();
    ports.release_expired(NOW * 10, time).await.unwrap();
    assert_eq!(
        (
            held_ports(store).await,
            store.select_callers(&Scope::All).all().await.unwrap().len()
        ),
        (vec![4, 5], 2)
    );
    ports.release_expired(0, time).await.unwrap();
    assert_eq!(
        store.select_callers(&Scope::All).all().await.unwrap(),
        [rotated]
    );

    store.groups().delete(site.id, NOW).await.unwrap();
    assert!(held_ports(store).await.is_empty());
}

pub(super) async fn resources_and_callers_cannot_take_each_others_ports(fixture: TestStore) {
    let store = &fixture.store;
    let ports = store.dedicated_ports();
    let site = group_record(1, "site", None);
    store.groups().create(&site).await.unwrap();
    let lease = async |number, claimed| {
        let claims = [port(claimed, &site, "other")];
        ports
            .save_caller(None, &caller(number, &site, &["other"]), &claims, 0)
            .await
            .unwrap()
    };
    let (config, _) = commit(store, site.id, &Default::default(), "db", ":5000").await;
    assert_eq!(
        ports.read_activity(0).await.unwrap(),
        None,
        "no port has been a dedicated one"
    );
    assert_eq!(lease(1, 5_000).await, PortSaveOutcome::PortTaken(5_000));
    commit(store, site.id, &config, "db", ":5001").await;
    assert_eq!(
        lease(1, 5_000).await,
        PortSaveOutcome::PortTaken(5_000),
        "its clients may still dial it"
    );

    assert!(matches!(lease(1, 6_000).await, PortSaveOutcome::Saved(_)));
    ports.delete_caller(CallerId::from_random(1)).await.unwrap();
    assert_eq!(store.listeners().list_retired(1, 9).await.unwrap().len(), 1);
    assert_eq!(
        store
            .listeners()
            .list_retired(1, 6_000)
            .await
            .unwrap()
            .len(),
        2,
        "it is in the resources' range"
    );
    assert_eq!(ports.list_changed(&Keys::All).await.unwrap().len(), 1);
}

pub(super) async fn longest_quarantine_of_any_gateway_applies(fixture: TestStore) {
    let store = &fixture.store;
    let ports = store.dedicated_ports();
    let site = create_group(store, 1).await;
    let claim = async |number, resource| {
        let caller = caller(number, &site, &[resource]);
        let outcome = ports
            .save_caller(None, &caller, &[port(1, &site, resource)], 0)
            .await;
        drop(store.callers().delete(caller.id).await);
        matches!(outcome.unwrap(), PortSaveOutcome::Saved(_))
    };
    assert!(claim(1, "a").await && claim(2, "b").await);
    ports.require_quarantine(QUARANTINE_S).await.unwrap();
    assert!(!claim(3, "c").await);
}

pub(super) async fn release_commits_with_its_key_or_not_at_all(fixture: TestStore) {
    let store = &fixture.store;
    let ports = store.dedicated_ports();
    let group = group_record(1, "acme", None);
    let key = IdempotentRequest {
        user: UserId::from_random(1),
        key: [1; 32],
        request: [2; 32],
    };
    // The second release finds the key in use.
    for (number, is_released) in [(1, true), (2, false)] {
        let lease = caller(number, &group, &["db"]);
        let claims = [port(number.into(), &group, "db")];
        ports.save_caller(None, &lease, &claims, 0).await.unwrap();
        let entry = audit_writer::new_entry("admin", "leases.release", "run", "ok");
        let claim = IdempotencyClaim::new(key);
        assert!(claim.stage_response(Some(number.to_string()), Some(60_000)));
        let request = store.claiming(&claim).audited(entry);
        let result = request.dedicated_ports().delete_caller(lease.id).await;
        assert_eq!(result.is_ok(), is_released, "{result:?}");
        let held = ports.list_held_by(vec![lease.id]).await.unwrap();
        assert_eq!(held.is_empty(), is_released);
    }
    let state = store.idempotency_keys().get(&key, 0).await.unwrap();
    assert_eq!(state, IdempotencyState::Completed("1".into()));
    let filter = AuditFilter {
        action: Some("leases".into()),
        ..AuditFilter::newest(9)
    };
    assert_eq!(store.audit_log().query(&filter).await.unwrap().len(), 1);
}
