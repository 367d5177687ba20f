//! Waits for conditions by polling them until a deadline.

use std::{
    thread,
    time::{Duration, Instant},
};

const PAUSE: Duration = Duration::from_millis(20);

/// Waits until `probe` returns a value. Returns it with the time that it took. Panics with `what` at the
/// deadline.
pub fn eventually<T>(what: &str, deadline: Duration, probe: impl FnMut() -> Option<T>) -> (T, Duration) {
    within(deadline, probe).unwrap_or_else(|| panic!("not within {deadline:?}: {what}"))
}

/// Like [`eventually`], but returns `None` at the deadline.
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

/// Checks that `probe` stays true for all of `time`.
pub fn hold(what: &str, time: Duration, mut probe: impl FnMut() -> bool) {
    let start = Instant::now();
    while start.elapsed() < time {
        assert!(probe(), "did not hold for {time:?} (failed after {:?}): {what}", start.elapsed());
        pause();
    }
}

/// Waits until `due`, to pace a load or a relay. Tests wait with [`eventually`] instead.
pub fn until(due: Instant) {
    rest(due.saturating_duration_since(Instant::now()));
}

fn pause() {
    rest(PAUSE);
}

#[expect(clippy::disallowed_methods, reason = "plain blocking code, between two looks or two deeds")]
fn rest(time: Duration) {
    thread::sleep(time);
}
