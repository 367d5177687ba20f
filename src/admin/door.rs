//! Limits how often unknown clients may call.
//!
//! A failed call costs a read from the store, and an entry in the audit if the caller is a user. So failures
//! are counted for each address. Beyond the limit, calls from the address are refused without a look-up, and
//! users' failures get no entry. Users often share an address with others, behind a proxy or a load balancer.
//! So a token that was valid before is always looked up, and no user can lock out another one.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use tonic::Code;
use warren_traffic::limit::RateLimit;

use super::{Context, error::Problem};

/// Failed calls a second of one address, with bursts of twice that.
const FAILURES_PER_SECOND: u32 = 5;
/// Steps of logins a second of one address, with bursts of twice that. A login has two.
const LOGIN_STEPS_PER_SECOND: u32 = 10;
/// Tokens that are remembered as valid; when there are more, all are forgotten and learned again.
const KNOWN_MAX: usize = 1_024;

/// Guards the services against too many failed calls. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Door {
    pub(super) context: Context,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    enrolments: Mutex<RateLimit>,
    failures: Mutex<RateLimit>,
    logins: Mutex<RateLimit>,
    /// Users' failures that got an entry in the audit.
    written: Mutex<RateLimit>,
    /// Hashes of valid tokens.
    known: Mutex<BTreeSet<[u8; 32]>>,
}

impl Door {
    pub(super) fn new(context: Context) -> Self {
        let shared = Shared {
            enrolments: Mutex::new(RateLimit::new(context.config.limits.enrollments_per_second)),
            failures: Mutex::new(RateLimit::new(FAILURES_PER_SECOND)),
            logins: Mutex::new(RateLimit::new(LOGIN_STEPS_PER_SECOND)),
            written: Mutex::new(RateLimit::new(FAILURES_PER_SECOND)),
            known: Mutex::default(),
        };
        Self { context, shared: Arc::new(shared) }
    }

    /// Counts an enrolment call.
    pub(super) fn enrols(&self, from: IpAddr) -> Result<(), Problem> {
        if lock(&self.shared.enrolments).admit(from, Instant::now()) {
            return Ok(());
        }
        Err(limited("too many enrollment requests from this address; retry in a few seconds"))
    }

    /// Counts a step of a person's login; false when there were too many.
    pub(super) fn signs_in(&self, from: IpAddr) -> bool {
        lock(&self.shared.logins).admit(from, Instant::now())
    }

    /// Whether a token may be looked up.
    pub(super) fn hears(&self, from: IpAddr, token_hash: &[u8; 32]) -> Result<(), Problem> {
        if lock(&self.shared.failures).has_room(from, Instant::now())
            || lock(&self.shared.known).contains(token_hash)
        {
            return Ok(());
        }
        Err(limited("too many failed requests from this address; retry in a few seconds"))
    }

    /// Counts a failure; false when there were too many already.
    pub(super) fn failed(&self, from: IpAddr) -> bool {
        lock(&self.shared.failures).admit(from, Instant::now())
    }

    /// Counts a failure for the audit; false when there were too many already.
    pub(super) fn writes_failure(&self, from: IpAddr) -> bool {
        lock(&self.shared.written).admit(from, Instant::now())
    }

    /// A token is no longer valid.
    pub(super) fn forgets(&self, token_hash: &[u8; 32]) {
        lock(&self.shared.known).remove(token_hash);
    }

    /// A token turned out to be valid.
    pub(super) fn knows(&self, token_hash: [u8; 32]) {
        let mut known = lock(&self.shared.known);
        if known.len() >= KNOWN_MAX && !known.contains(&token_hash) {
            known.clear();
        }
        known.insert(token_hash);
    }
}

fn limited(message: &str) -> Problem {
    Problem::new(Code::ResourceExhausted, "rate_limited", message)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
