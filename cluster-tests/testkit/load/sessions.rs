//! Callers that open sessions to an echo target, send small requests and verify each response.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use super::{BytePattern, CallerSession, IO_TIMEOUT, LoadResults, SeededRng, SessionError};
use crate::{
    caller, eventually,
    status_oracle::{CallResult, Witness},
    thread_group::{StopFlag, ThreadGroup},
    uninterrupted,
    wait::{Pacer, uptime},
};

const MESSAGE_LEN: usize = 64;
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Numbers the sessions of all loads, so that no two send the same data.
static NEXT_SESSION: AtomicU64 = AtomicU64::new(0);

/// What the callers of a load do.
#[derive(Debug, Clone, Copy, Default)]
pub struct CallerProfile {
    /// The number of callers. Each has one session at a time.
    pub callers: usize,
    /// The shortest time between the starts of a caller's sessions.
    pub open_interval: Duration,
    pub lifetime: Lifetime,
    /// The time between a session's requests.
    pub request_interval: Duration,
    pub seed: u64,
}

/// How long a session lasts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Lifetime {
    /// The caller drops the connection after the first response, or after 15 s without one.
    #[default]
    FirstResponse,
    /// After a random time in this range, the caller half-closes and expects EOF.
    Between(Duration, Duration),
    /// Like `Between`, when the load finishes. A session that fails is not replaced.
    WholeLoad,
}

/// Callers that run until [`Self::finish`].
#[derive(Debug)]
pub struct SessionLoad {
    progress: Arc<Progress>,
    callers: ThreadGroup<Vec<CallerSession>>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Attempts to open a session that have succeeded or failed.
    opens: AtomicUsize,
    responses: AtomicU64,
}

impl SessionLoad {
    /// Starts callers that each open one session per `interval`, for one round trip.
    pub fn opens(address: SocketAddr, callers: usize, interval: Duration) -> Self {
        let profile = CallerProfile {
            callers,
            open_interval: interval,
            ..CallerProfile::default()
        };
        Self::start(&[address], profile)
    }

    /// Opens `callers` sessions that each send one request per `interval`. Waits until each has
    /// received a response or failed.
    pub fn interactive(address: SocketAddr, callers: usize, interval: Duration, seed: u64) -> Self {
        let profile = CallerProfile {
            callers,
            open_interval: Duration::ZERO,
            lifetime: Lifetime::WholeLoad,
            request_interval: interval,
            seed,
        };
        let load = Self::start(&[address], profile);
        eventually("every session is open", IO_TIMEOUT, || {
            (load.count() == callers).then_some(())
        });
        load
    }

    /// Starts the callers. A caller that cannot open a session fails over to the next address, as
    /// multi-host database drivers do. The first address rotates.
    pub fn start(addresses: &[SocketAddr], profile: CallerProfile) -> Self {
        let addresses = addresses.to_vec();
        let progress = Arc::new(Progress::default());
        let shared = progress.clone();
        let witness = Witness::current();
        let load = Self::start_with(profile, move |session, seed, stop| {
            let opened = Conversation::open(&addresses, profile.lifetime, seed, session);
            shared.opens.fetch_add(1, SeqCst);
            let result = match &opened {
                Ok(_) => CallResult::Served,
                Err(SessionError::TimedOut) => CallResult::Unclear,
                Err(_) => CallResult::Failed,
            };
            witness.record_call(addresses[0], session.started, result);
            opened?
                .run(profile, session, &shared, stop)
                .inspect_err(|_| witness.record_call(addresses[0], uptime(), CallResult::Unclear))
        });
        Self { progress, ..load }
    }

    /// Starts callers that speak another protocol. `run` performs one session with a unique seed,
    /// and fills in what it observes. Unless it sets `ended`, the session ends when it returns.
    /// Such a load does not count its progress.
    pub fn start_with(
        profile: CallerProfile,
        run: impl Fn(&mut CallerSession, u64, &StopFlag) -> Result<(), SessionError>
        + Clone
        + Send
        + 'static,
    ) -> Self {
        let mut callers = ThreadGroup::default();
        for number in 0..profile.callers {
            let run = run.clone();
            let offset = profile.open_interval * number as u32 / profile.callers as u32;
            callers.spawn(move |stop| {
                let mut sessions = Vec::new();
                let mut pacer = Pacer::new(offset, profile.open_interval);
                while !stop.is_set() {
                    pacer.wait();
                    let seed = (profile.seed << 32).wrapping_add(NEXT_SESSION.fetch_add(1, SeqCst));
                    let mut session = CallerSession::starting_at(uptime());
                    session.outcome = run(&mut session, seed, stop);
                    if session.ended == session.started {
                        session.ended = uptime();
                    }
                    sessions.push(session);
                    if profile.lifetime == Lifetime::WholeLoad {
                        break;
                    }
                }
                sessions
            });
        }
        Self {
            progress: Arc::default(),
            callers,
        }
    }

    /// Returns the number of finished attempts to open a session, successful or not.
    pub fn count(&self) -> usize {
        self.progress.opens.load(SeqCst)
    }

    /// Waits until [`Self::count`] exceeds `count`. Panics after 30 s.
    pub fn wait_for_opens(&self, count: usize) {
        eventually("sessions are opened", PROGRESS_TIMEOUT, || {
            (self.count() > count).then_some(())
        });
    }

    /// Returns the number of responses so far, without the first of each session.
    pub fn response_count(&self) -> u64 {
        self.progress.responses.load(SeqCst)
    }

    /// Returns the number of [`Lifetime::WholeLoad`] sessions that have not failed.
    pub fn live_sessions(&self) -> usize {
        self.callers.running_count()
    }

    /// Stops the callers without waiting for their sessions to end.
    pub fn stop(&self) {
        self.callers.stop();
    }

    /// Stops the callers, waits for their sessions to end, and returns all sessions.
    pub fn finish(self) -> LoadResults {
        let callers = self.callers.stop_and_join().into_iter();
        let mut sessions: Vec<_> = callers
            .flat_map(|caller| caller.expect("a caller does not panic"))
            .collect();
        sessions.sort_by_key(|session| session.started);
        LoadResults(sessions)
    }
}

/// An open session. Its requests are consecutive parts of one pattern.
struct Conversation {
    socket: TcpStream,
    seed: u64,
    offset: u64,
}

impl Conversation {
    /// Tries each address until a first round trip succeeds.
    fn open(
        addresses: &[SocketAddr],
        lifetime: Lifetime,
        seed: u64,
        session: &mut CallerSession,
    ) -> Result<Self, SessionError> {
        loop {
            let address = addresses[(seed as usize + session.addresses_tried) % addresses.len()];
            session.addresses_tried += 1;
            let result = Self::open_at(address, lifetime, seed, session);
            if result.is_ok() || session.addresses_tried == addresses.len() {
                return result;
            }
        }
    }

    fn open_at(
        address: SocketAddr,
        lifetime: Lifetime,
        seed: u64,
        session: &mut CallerSession,
    ) -> Result<Self, SessionError> {
        let socket = caller::connect(address)?;
        session.local_addr = Some(socket.local_addr()?);
        if lifetime != Lifetime::FirstResponse {
            socket.set_read_timeout(Some(IO_TIMEOUT))?;
        }
        let mut conversation = Self {
            socket,
            seed,
            offset: 0,
        };
        conversation.round_trip()?;
        let now = uptime();
        session.opened = Some(now);
        session.latencies.push(now - session.started);
        Ok(conversation)
    }

    /// Sends requests for the session's lifetime, and then closes it.
    fn run(
        mut self,
        profile: CallerProfile,
        session: &mut CallerSession,
        progress: &Progress,
        stop: &StopFlag,
    ) -> Result<(), SessionError> {
        let fraction = SeededRng::new(self.seed).fraction();
        let end = match profile.lifetime {
            Lifetime::FirstResponse => return Ok(()),
            Lifetime::Between(min, max) => uptime() + min + (max - min).mul_f64(fraction),
            Lifetime::WholeLoad => Duration::MAX,
        };
        let mut pacer = Pacer::new(
            profile.request_interval.mul_f64(fraction),
            profile.request_interval,
        );
        while uptime() < end && !stop.is_set() {
            pacer.wait();
            let sent = Instant::now();
            self.round_trip()?;
            session.latencies.push(sent.elapsed());
            progress.responses.fetch_add(1, SeqCst);
        }
        self.socket.shutdown(Shutdown::Write)?;
        match uninterrupted(|| self.socket.read(&mut [0]))? {
            0 => Ok(()),
            1.. => Err(SessionError::Corrupted(
                "received data after the last response".to_owned(),
            )),
        }
    }

    fn round_trip(&mut self) -> Result<(), SessionError> {
        let pattern = BytePattern::new(self.seed);
        let mut message = [0; MESSAGE_LEN];
        pattern.fill(self.offset, &mut message);
        self.socket.write_all(&message)?;
        self.socket.read_exact(&mut message)?;
        pattern
            .check(self.offset, &message)
            .map_err(SessionError::Corrupted)?;
        self.offset += MESSAGE_LEN as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target;

    /// Runs one session against a target that reads a request, sends `respond`'s bytes and closes.
    fn outcome_with(respond: fn(&[u8]) -> Vec<u8>) -> Result<(), SessionError> {
        let address = target::serve(move |mut socket| {
            let mut request = [0; MESSAGE_LEN];
            socket.read_exact(&mut request)?;
            socket.write_all(&respond(&request))
        });
        let lifetime = Lifetime::Between(Duration::ZERO, Duration::ZERO);
        let profile = CallerProfile {
            callers: 1,
            open_interval: Duration::from_millis(50),
            lifetime,
            ..CallerProfile::default()
        };
        let load = SessionLoad::start(&[address], profile);
        load.wait_for_opens(0);
        load.finish()[0].outcome.clone()
    }

    #[test]
    fn wrong_missing_and_repeated_responses_are_detected() {
        assert_eq!(outcome_with(<[u8]>::to_vec), Ok(()));
        assert!(matches!(
            outcome_with(|_| vec![0; MESSAGE_LEN]),
            Err(SessionError::Corrupted(_))
        ));
        assert!(matches!(
            outcome_with(|request| request.repeat(2)),
            Err(SessionError::Corrupted(_))
        ));
        assert!(matches!(
            outcome_with(|_| Vec::new()),
            Err(SessionError::Truncated(_))
        ));
    }
}
