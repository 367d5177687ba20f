//! Measures how fast short-lived caller tokens (leases) can be created and deleted, and the effect on session
//! latency.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, caller,
    rpc::admin::{CreateCallerRequest, CreateCallerResponse, DeleteCallerRequest, EmptyResponse},
    target,
};

const LEASES: usize = 10_000;
const CLIENTS: usize = 16;
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of deleted tokens that are checked to be rejected.
const RECHECKED_TOKENS: usize = 5;

pub(crate) fn run_benchmark() {
    let site = Site::with_agents(1);
    let port = site.create_resource("echo", target::echo());
    let (next, done) = (AtomicUsize::new(0), AtomicBool::new(false));
    let started = Instant::now();
    let (deleted, slowest) = thread::scope(|scope| {
        let session = scope.spawn(|| {
            let (mut session, _) = caller::open_echo(port).expect("a session");
            let mut slowest = Duration::ZERO;
            while !done.load(Relaxed) {
                let sent_at = Instant::now();
                caller::round_trip(&mut session, b"still here").expect("the session stays open");
                slowest = slowest.max(sent_at.elapsed());
            }
            slowest
        });
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(|| churn_leases(&site, &next))).collect();
        let deleted: Vec<String> =
            clients.into_iter().flat_map(|one| one.join().expect("a program")).collect();
        done.store(true, Relaxed);
        (deleted, session.join().expect("a session"))
    });
    let elapsed = started.elapsed();
    println!(
        "{LEASES} leases made and given back by {CLIENTS} programs in {elapsed:.1?}; slowest round trip of a session \
         meanwhile: {slowest:.1?}"
    );
    for token in deleted.iter().rev().take(RECHECKED_TOKENS) {
        let output = site.run_with_env(&["connect", "site/echo", "--stdio"], &[("WARREN_TOKEN", token)]);
        assert_eq!(output.code, 3, "{output:?}");
    }
    println!("{RECHECKED_TOKENS} of those that ended last were tried again: all refused");
}

/// Creates and deletes leases until `LEASES` have been used. Returns the deleted tokens.
fn churn_leases(site: &Site, next: &AtomicUsize) -> Vec<String> {
    let (api, mut tokens) = (site.admin_client(), Vec::new());
    loop {
        let number = next.fetch_add(1, Relaxed);
        if number >= LEASES {
            return tokens;
        }
        let (name, allow) = (format!("run-{number}"), vec!["site/echo".to_owned()]);
        let create = CreateCallerRequest {
            name: name.clone(),
            allow,
            ttl: Some(prost_types::Duration { seconds: 900, nanos: 0 }),
        };
        let created: CreateCallerResponse = api.call("Callers/Create", create, RPC_TIMEOUT).expect("a lease");
        tokens.push(created.token);
        let delete = DeleteCallerRequest { caller: name };
        let EmptyResponse {} = api.call("Callers/Delete", delete, RPC_TIMEOUT).expect("the lease is deleted");
    }
}
