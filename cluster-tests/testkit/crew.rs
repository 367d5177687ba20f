//! Threads that work in parallel to a test until the test ends them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

/// Threads that end together: by `finish`, or when this value is dropped, also by a panic. Dropping does not
/// wait for calls in progress; these end with the test's processes.
#[derive(Debug)]
pub struct Crew<T> {
    stop: Stop,
    threads: Vec<thread::JoinHandle<T>>,
}

/// Tells a thread when to stop.
#[derive(Debug, Clone, Default)]
pub struct Stop(Arc<AtomicBool>);

impl Stop {
    pub fn is_set(&self) -> bool {
        self.0.load(SeqCst)
    }

    fn set(&self) {
        self.0.store(true, SeqCst);
    }
}

impl<T> Default for Crew<T> {
    fn default() -> Self {
        Self { stop: Stop::default(), threads: Vec::new() }
    }
}

impl<T: Send + 'static> Crew<T> {
    /// Adds a thread. `work` must check its `Stop` between two actions.
    pub fn spawn(&mut self, work: impl FnOnce(&Stop) -> T + Send + 'static) {
        let stop = self.stop.clone();
        self.threads.push(thread::spawn(move || work(&stop)));
    }

    /// How many threads still run.
    pub fn at_work(&self) -> usize {
        self.threads.iter().filter(|thread| !thread.is_finished()).count()
    }

    /// Stops all threads and waits until each has finished its current action. The results are in the order
    /// of the starts.
    pub fn finish(self) -> Vec<thread::Result<T>> {
        self.stop.set();
        self.wait()
    }

    /// Waits until each thread has ended by itself.
    pub fn wait(mut self) -> Vec<thread::Result<T>> {
        std::mem::take(&mut self.threads).into_iter().map(thread::JoinHandle::join).collect()
    }
}

impl<T> Drop for Crew<T> {
    fn drop(&mut self) {
        self.stop.set();
    }
}

#[cfg(test)]
mod tests {
    use std::{
        panic::catch_unwind,
        sync::mpsc::{RecvTimeoutError, channel},
        time::{Duration, Instant},
    };

    use super::*;
    use crate::wait;

    #[test]
    fn a_panic_ends_the_threads() {
        let (works, ended) = channel::<()>();
        let panicked = catch_unwind(move || {
            let mut crew = Crew::default();
            crew.spawn(move |stop| {
                while !stop.is_set() {
                    wait::until(Instant::now() + Duration::from_millis(1));
                }
                drop(works);
            });
            assert_eq!(crew.at_work(), 0, "it has just begun");
        });
        assert!(panicked.is_err());
        assert_eq!(ended.recv_timeout(Duration::from_secs(10)), Err(RecvTimeoutError::Disconnected));
    }

    #[test]
    fn what_they_bring_is_in_the_order_in_which_they_began() {
        let mut crew = Crew::default();
        for number in 0..3 {
            crew.spawn(move |_| number);
        }
        let brought: Vec<_> = crew.finish().into_iter().map(Result::unwrap).collect();
        assert_eq!(brought, [0, 1, 2]);
    }
}
