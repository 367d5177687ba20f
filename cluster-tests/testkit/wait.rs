//! Waits for conditions by polling them until a deadline.

use std::{
    thread,
    time::{Duration, Instant},
};

const PAUSE: Duration = Duration::from_millis(20);

/// Polls `probe` until it returns a value, and returns that with the elapsed time. Panics with `description`
/// after `timeout`.
pub fn eventually<T>(what: &str, deadline: Duration, probe: impl FnMut() -> Option<T>) -> (T, Duration) {
    within(deadline, probe).unwrap_or_else(|| panic!("not within {deadline:?}: {what}"))
}

/// Like [`eventually`], but returns `None` on timeout.
pub fn within<T>(deadline: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<(T, Duration)> {
    let start = Instant::now();
    loop {
        if let Some(value) = probe() {
            return Some((value, start.elapsed()));
        }
        if start.elapsed() >= deadline {
            return None;
        }
        pause();
    }
}

/// Asserts that `probe` stays true for `duration`.
pub fn hold(what: &str, time: Duration, mut probe: impl FnMut() -> bool) {
    let start = Instant::now();
    while start.elapsed() < time {
        assert!(probe(), "did not hold for {time:?} (failed after {:?}): {what}", start.elapsed());
        pause();
    }
}

/// Sleeps until `due`, to pace a load or a relay. Tests use [`eventually`] instead.
pub fn until(due: Instant) {
    rest(due.saturating_duration_since(Instant::now()));
}

fn pause() {
    rest(PAUSE);
}

#[expect(clippy::disallowed_methods, reason = "the blocking harness sleeps between polls")]
fn rest(time: Duration) {
    thread::sleep(time);
}
