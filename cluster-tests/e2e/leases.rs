//! Measures how fast short-lived caller tokens (leases) can be created and deleted, and the effect on session
//! latency.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, caller,
    rpc::admin::{CallerToken, CreateCaller, DeleteCaller, Nothing},
    target,
};

const LEASES: usize = 10_000;
const PROGRAMS: usize = 16;
const CALL_WITHIN: Duration = Duration::from_secs(10);
/// Number of deleted tokens that are checked to be rejected.
const TRIED: usize = 5;

pub(crate) fn prove() {
    let site = Site::with_agents(1);
    let port = site.resource("echo", target::echo());
    let (next, done) = (AtomicUsize::new(0), AtomicBool::new(false));
    let begun = Instant::now();
    let (ended, slowest) = thread::scope(|scope| {
        let session = scope.spawn(|| {
            let (mut session, _) = caller::open_echo(port).expect("a session");
            let mut slowest = Duration::ZERO;
            while !done.load(Relaxed) {
                let asked = Instant::now();
                caller::round_trip(&mut session, b"still here").expect("the session stays open");
                slowest = slowest.max(asked.elapsed());
            }
            slowest
        });
        let programs: Vec<_> = (0..PROGRAMS).map(|_| scope.spawn(|| program(&site, &next))).collect();
        let ended: Vec<String> =
            programs.into_iter().flat_map(|one| one.join().expect("a program")).collect();
        done.store(true, Relaxed);
        (ended, session.join().expect("a session"))
    });
    let took = begun.elapsed();
    println!(
        "{LEASES} leases made and given back by {PROGRAMS} programs in {took:.1?}; slowest round trip of a session \
         meanwhile: {slowest:.1?}"
    );
    for token in ended.iter().rev().take(TRIED) {
        let refused = site.run_as(&["connect", "site/echo", "--stdio"], &[("WARREN_TOKEN", token)]);
        assert_eq!(refused.code, 3, "{refused:?}");
    }
    println!("{TRIED} of those that ended last were tried again: all refused");
}

/// Creates and deletes leases until `LEASES` have been used. Returns the deleted tokens.
fn program(site: &Site, next: &AtomicUsize) -> Vec<String> {
    let (api, mut tokens) = (site.admin(), Vec::new());
    loop {
        let number = next.fetch_add(1, Relaxed);
        if number >= LEASES {
            return tokens;
        }
        let (name, allow) = (format!("run-{number}"), vec!["site/echo".to_owned()]);
        let create = CreateCaller {
            name: name.clone(),
            allow,
            ttl: Some(prost_types::Duration { seconds: 900, nanos: 0 }),
        };
        let made: CallerToken = api.call("Callers/Create", create, CALL_WITHIN).expect("a lease");
        tokens.push(made.token);
        let delete = DeleteCaller { caller: name };
        let Nothing {} = api.call("Callers/Delete", delete, CALL_WITHIN).expect("the lease is deleted");
    }
}
