//! Tests that a clock that has jumped deletes nothing.

use std::time::Duration;

use super::{
    dedicated_ports::{caller, port},
    *,
};
use crate::retention::{
    audit_log::purge_audit_log,
    clock::{TRUSTED_TIME_KEY, read_retention_time},
    purge_expired,
};

const DAY_S: u64 = 86_400;

/// Returns a new process's handle to a store whose last trusted time is `saved_s`.
async fn restart(fixture: &TestStore, saved_s: u64) -> Store {
    let settings = fixture.store.settings();
    let saved = saved_s.to_string();
    settings.set(TRUSTED_TIME_KEY, &saved).await.unwrap();
    Store::open(&fixture.location).await.unwrap()
}

pub(super) async fn start_under_a_wrong_clock_deletes_nothing(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    // This is the real time, so the clock is two years ahead.
    let real_s = clock::now_s() - 730 * DAY_S;
    let valid = CallerRecord {
        created_s: real_s,
        expires_s: Some(real_s + 90 * DAY_S),
        dedicated_port: None,
        ..caller(1, &site, &["db"])
    };
    store.callers().create(&valid).await.unwrap();
    let entry = audit_entry(real_s * 1_000);
    store.audit_log().append(&entry).await.unwrap();
    let purge = async |saved_s: u64| {
        let store = restart(&fixture, saved_s).await;
        purge_expired(&store).await.unwrap();
        let retention = Duration::from_secs(400 * DAY_S);
        purge_audit_log(&store, retention).await.unwrap();
        let callers = store.select_callers(&Scope::All).all().await.unwrap();
        let filter = AuditFilter::newest(9);
        let entries = store.audit_log().query(&filter).await.unwrap();
        let subjects: Vec<_> = entries.into_iter().map(|entry| entry.subject).collect();
        (callers.len(), subjects.join(", "))
    };
    assert_eq!(purge(real_s).await, (1, "site".to_owned()));
    assert_eq!(
        purge(clock::now_s()).await,
        (0, "1 old audit log entries, 1 expired callers".to_owned()),
        "once the time is trusted, each purge leaves a record"
    );
}

pub(super) async fn clock_jump_releases_only_the_ports_of_later_callers(fixture: TestStore) {
    let site = create_group(&fixture.store, 1).await;
    let real_s = clock::now_s() - 730 * DAY_S;
    let store = restart(&fixture, real_s).await;
    let time = read_retention_time(&store).await.unwrap();
    let ports = store.dedicated_ports();
    for (number, created_s, lifetime_s) in [(1, real_s, 90 * DAY_S), (2, time.wall_s, 0)] {
        let expired = CallerRecord {
            created_s,
            expires_s: Some(created_s + lifetime_s),
            ..caller(number, &site, &["db"])
        };
        let claimed = [port(number.into(), &site, "db")];
        ports
            .save_caller(None, &expired, &claimed, 0)
            .await
            .unwrap();
    }
    ports.release_expired(0, time).await.unwrap();
    assert_eq!(held_ports(&store).await, [1]);
    let callers = store.select_callers(&Scope::All).all().await.unwrap();
    assert_eq!(callers.len(), 2);
}

pub(super) async fn port_released_under_a_wrong_clock_leaves_its_quarantine(fixture: TestStore) {
    let store = &fixture.store;
    let site = create_group(store, 1).await;
    let ports = store.dedicated_ports();
    let claimed = [port(1, &site, "db")];
    let holder = caller(1, &site, &["db"]);
    ports.save_caller(None, &holder, &claimed, 0).await.unwrap();
    let time = read_retention_time(store).await.unwrap();
    let release = "UPDATE ports SET caller = NULL, released_s = $1";
    let release = db::sql("release", release).bind(time.wall_s + 365 * DAY_S);
    release.execute(&store.database).await.unwrap();
    ports.release_expired(0, time).await.unwrap();
    let late = db::sql("list", "SELECT port FROM ports WHERE released_s > $1");
    let late = late
        .bind(time.wall_s + DAY_S)
        .fetch_rows(&store.database)
        .await;
    assert!(late.unwrap().is_empty());
}
