//! Waits for conditions by polling them until a deadline.

use std::{
    io,
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use crate::process::timers::is_measuring;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Polls `probe` until it returns a value, and returns that with the elapsed time. Panics with
/// `description` after `timeout`.
pub fn eventually<T>(
    description: &str,
    timeout: Duration,
    probe: impl FnMut() -> Option<T>,
) -> (T, Duration) {
    poll_until(timeout, probe).unwrap_or_else(|| panic!("not within {timeout:?}: {description}"))
}

/// Like [`eventually`], but returns `None` on timeout.
pub fn poll_until<T>(
    timeout: Duration,
    mut probe: impl FnMut() -> Option<T>,
) -> Option<(T, Duration)> {
    let start = Instant::now();
    loop {
        let probed_at = Instant::now();
        if let Some(value) = probe() {
            return Some((value, start.elapsed()));
        }
        if start.elapsed() >= timeout {
            return None;
        }
        sleep_poll_interval(start.elapsed(), probed_at.elapsed());
    }
}

/// Asserts that `probe` stays true for `duration`.
pub fn assert_holds(description: &str, duration: Duration, mut probe: impl FnMut() -> bool) {
    let start = Instant::now();
    while start.elapsed() < duration {
        let probed_at = Instant::now();
        assert!(
            probe(),
            "did not hold for {duration:?} (failed after {:?}): {description}",
            start.elapsed()
        );
        sleep_poll_interval(start.elapsed(), probed_at.elapsed());
    }
}

/// Repeats a socket call that a signal has interrupted.
///
/// Linux never restarts a call on a socket that has a timeout (signal(7)). A test process gets such
/// interruptions without any signal handler: when it is paused, and when a child exits while its
/// parent thread has signals blocked to start another child.
pub fn uninterrupted<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Returns the instant from which [`uptime`] counts. The first call sets it.
pub fn epoch() -> Instant {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    *EPOCH
}

/// Returns the time on the clock that session results and fault records share.
pub fn uptime() -> Duration {
    epoch().elapsed()
}

/// Sleeps until `due`, to pace a load or a relay. Tests use [`eventually`] instead.
pub fn sleep_until(due: Instant) {
    sleep(due.saturating_duration_since(Instant::now()));
}

/// Paces a repeated action. After a stall, it continues at its rate and does not catch up.
#[derive(Debug)]
pub(crate) struct Pacer {
    due: Instant,
    interval: Duration,
}

impl Pacer {
    /// The first action is due after `offset`.
    pub(crate) fn new(offset: Duration, interval: Duration) -> Self {
        Self {
            due: Instant::now() + offset,
            interval,
        }
    }

    /// Sleeps until the next action is due.
    pub(crate) fn wait(&mut self) {
        self.due = self.due.max(Instant::now());
        sleep_until(self.due);
        self.due += self.interval;
    }
}

/// Most probes start a process. Polling slows down if they are slow, and as a wait goes on, to
/// leave the CPU to the processes under test.
fn sleep_poll_interval(waited: Duration, probe_time: Duration) {
    let interval = if is_measuring() {
        Duration::ZERO
    } else {
        (waited / 4).max(2 * probe_time)
    };
    sleep(interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
}

/// Sleeps, to pace a load or to let a fault or a measurement last. To wait for a result, use
/// [`eventually`].
#[expect(
    clippy::disallowed_methods,
    reason = "the blocking harness sleeps between polls"
)]
pub fn sleep(duration: Duration) {
    thread::sleep(duration);
}
