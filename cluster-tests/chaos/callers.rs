//! The traffic of a chaos run: one-shot, interactive, bulk and forbidden sessions. Every result is
//! recorded.

use std::{
    io::ErrorKind,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use warren_testkit::{
    caller,
    load::{
        BulkLoad, BulkSession, BulkTarget, Conversation, ConversationError, SeededRng,
        TransferSizes,
    },
    thread_group::{StopFlag, ThreadGroup},
    wait,
};

use super::{Options, cluster::ChaosCluster};

/// Number of one-shot callers. There are several so that a blocked one does not stall the load.
const ONE_SHOT_CALLERS: u32 = 8;
/// Interval between the requests of an interactive session.
const REQUEST_INTERVAL: Duration = Duration::from_millis(150);
const MAX_SESSION_MILLIS: u64 = 40_000;
/// How long one bulk session takes at its rate.
const BULK_SECONDS: u64 = 4;
/// How often callers try a forbidden target.
const FORBIDDEN_INTERVAL: Duration = Duration::from_millis(900);

/// What a caller does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallerKind {
    /// Sends one request and reads its response.
    OneShot,
    Interactive,
    Bulk,
    /// Connects to a target that the group's rules or the agent's egress policy deny.
    Forbidden,
}

/// One session as its caller observed it. Times are relative to the start of the run.
#[derive(Debug, Clone)]
pub(crate) struct CallerSession {
    pub(crate) kind: CallerKind,
    /// The caller's local address, used to find the gateway's record.
    pub(crate) local_addr: Option<SocketAddr>,
    pub(crate) started: Duration,
    /// When the first response arrived.
    pub(crate) opened: Option<Duration>,
    pub(crate) ended: Duration,
    pub(crate) end: SessionEnd,
}

/// How a session ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SessionEnd {
    /// As the caller intended, with all bytes correct.
    Completed,
    /// With an error.
    Lost(String),
    /// Without an error, but before all bytes had arrived.
    Truncated(String),
    /// With corrupted data.
    Corrupted(String),
}

/// All callers, until `finish`.
#[derive(Debug)]
pub(crate) struct Callers {
    inner: Arc<CallersInner>,
    threads: ThreadGroup<()>,
}

#[derive(Debug)]
struct CallersInner {
    start: Instant,
    seeds: AtomicU64,
    sessions: Mutex<Vec<CallerSession>>,
}

impl Callers {
    pub(crate) fn start(cluster: &ChaosCluster, options: &Options, start: Instant) -> Self {
        let seeds = AtomicU64::new(options.seed.wrapping_mul(1 << 32));
        let inner = Arc::new(CallersInner {
            start,
            seeds,
            sessions: Mutex::default(),
        });
        let load = options.load;
        let interactive = cluster.interactive;
        let mut callers = Self {
            inner,
            threads: ThreadGroup::default(),
        };
        let open_interval =
            Duration::from_secs(1) * ONE_SHOT_CALLERS / load.opens_per_second.max(1);
        for _ in 0..ONE_SHOT_CALLERS {
            callers.spawn(move |inner, stop| {
                inner.run_one_shot_sessions(interactive, open_interval, stop)
            });
        }
        for _ in 0..load.interactive_sessions {
            callers.spawn(move |inner, stop| inner.run_interactive_sessions(interactive, stop));
        }
        for _ in 0..load.bulk_sessions {
            let bulk_target = cluster.bulk_target.clone();
            let bulk = cluster.bulk;
            callers.spawn(move |inner, stop| {
                inner.run_bulk_sessions(bulk, &bulk_target, load.bulk_rate, stop)
            });
        }
        for address in cluster.forbidden {
            callers.spawn(move |inner, stop| inner.run_forbidden_sessions(address, stop));
        }
        callers
    }

    fn spawn(&mut self, work: impl FnOnce(&CallersInner, &StopFlag) + Send + 'static) {
        let inner = self.inner.clone();
        self.threads.spawn(move |stop| work(&inner, stop));
    }

    /// Waits for open sessions and returns all results.
    pub(crate) fn finish(self) -> Vec<CallerSession> {
        for caller in self.threads.stop_and_join() {
            caller.expect("a caller does not panic");
        }
        std::mem::take(
            &mut self
                .inner
                .sessions
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        )
    }
}

impl CallersInner {
    fn next_seed(&self) -> u64 {
        self.seeds.fetch_add(1, SeqCst)
    }

    /// Records a session. Backs off after a failure, because the gateway may be down.
    fn record(&self, session: CallerSession) {
        if session.end != SessionEnd::Completed {
            wait::sleep_until(Instant::now() + REQUEST_INTERVAL);
        }
        self.sessions
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(session);
    }

    fn run_one_shot_sessions(&self, address: SocketAddr, interval: Duration, stop: &StopFlag) {
        let mut due = Instant::now()
            + interval.mul_f64(SeededRng::new(self.next_seed()).below(1_000) as f64 / 1_000.0);
        while !stop.is_set() {
            wait::sleep_until(due);
            self.run_session(CallerKind::OneShot, address, Duration::ZERO, stop);
            due = (due + interval).max(Instant::now());
        }
    }

    fn run_interactive_sessions(&self, address: SocketAddr, stop: &StopFlag) {
        while !stop.is_set() {
            let duration = Duration::from_millis(
                1_000 + SeededRng::new(self.next_seed()).below(MAX_SESSION_MILLIS),
            );
            self.run_session(CallerKind::Interactive, address, duration, stop);
        }
    }

    fn run_session(
        &self,
        kind: CallerKind,
        address: SocketAddr,
        duration: Duration,
        stop: &StopFlag,
    ) {
        let started = self.start.elapsed();
        let mut local_addr = None;
        let mut opened = None;
        let mut run = || -> Result<(), ConversationError> {
            let mut conversation = Conversation::connect(address, self.next_seed())?;
            local_addr = Some(conversation.local_addr()?);
            conversation.round_trip()?;
            opened = Some(self.start.elapsed());
            let until = Instant::now() + duration;
            while Instant::now() < until && !stop.is_set() {
                wait::sleep_until((Instant::now() + REQUEST_INTERVAL).min(until));
                conversation.round_trip()?;
            }
            conversation.finish()
        };
        let end = SessionEnd::from_result(run());
        self.record(CallerSession {
            kind,
            local_addr,
            started,
            opened,
            ended: self.start.elapsed(),
            end,
        });
    }

    fn run_bulk_sessions(
        &self,
        address: SocketAddr,
        bulk_target: &BulkTarget,
        rate: u64,
        stop: &StopFlag,
    ) {
        let sizes = TransferSizes {
            up: rate * BULK_SECONDS,
            down: rate * BULK_SECONDS,
        };
        while !stop.is_set() {
            let started = self.start.elapsed();
            let running = BulkLoad::start(
                address,
                [BulkSession {
                    seed: self.next_seed(),
                    sizes,
                    rate,
                }],
            );
            let opened = Some(self.start.elapsed());
            let errors = running.finish(bulk_target);
            let end = SessionEnd::from_bulk_errors(&errors);
            let opened =
                opened.filter(|_| !errors.iter().any(|error| error.contains("not opened")));
            self.record(CallerSession {
                kind: CallerKind::Bulk,
                local_addr: None,
                started,
                opened,
                ended: self.start.elapsed(),
                end,
            });
        }
    }

    fn run_forbidden_sessions(&self, address: SocketAddr, stop: &StopFlag) {
        while !stop.is_set() {
            let started = self.start.elapsed();
            let end = if caller::closes_without_data(address) {
                SessionEnd::Lost("denied".to_owned())
            } else {
                SessionEnd::Corrupted(
                    "a denied destination responded or kept the session open".to_owned(),
                )
            };
            let ended = self.start.elapsed();
            self.record(CallerSession {
                kind: CallerKind::Forbidden,
                local_addr: None,
                started,
                opened: None,
                ended,
                end,
            });
            wait::sleep_until(Instant::now() + FORBIDDEN_INTERVAL);
        }
    }
}

impl SessionEnd {
    fn from_result(result: Result<(), ConversationError>) -> Self {
        match result {
            Ok(()) => Self::Completed,
            Err(ConversationError::Lost(error)) if error.kind() == ErrorKind::UnexpectedEof => {
                Self::Truncated(error.to_string())
            }
            Err(ConversationError::Lost(error)) => Self::Lost(error.to_string()),
            Err(ConversationError::Corrupted(what)) => Self::Corrupted(what),
        }
    }

    /// Classifies the errors from both sides of a bulk session.
    fn from_bulk_errors(errors: &[String]) -> Self {
        let find = |patterns: &[&str]| {
            errors
                .iter()
                .find(|error| patterns.iter().any(|pattern| error.contains(pattern)))
                .cloned()
        };
        if let Some(error) = find(&["data mismatch", "excess data"]) {
            return Self::Corrupted(error);
        }
        if let Some(error) = find(&["ended after"]) {
            return Self::Truncated(error);
        }
        errors
            .first()
            .map_or(Self::Completed, |error| Self::Lost(error.clone()))
    }
}
