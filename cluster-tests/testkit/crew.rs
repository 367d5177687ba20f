//! Background threads that run until the test stops them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

/// A group of threads that share a stop flag.
///
/// Dropping the group, for example during a panic, sets the flag but does not join the threads. Their
/// blocking calls return when the test's processes exit.
#[derive(Debug)]
pub struct Crew<T> {
    stop: Stop,
    threads: Vec<thread::JoinHandle<T>>,
}

/// Signals a thread to stop.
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
    /// Spawns a thread. `work` must poll the stop flag regularly.
    pub fn spawn(&mut self, work: impl FnOnce(&Stop) -> T + Send + 'static) {
        let stop = self.stop.clone();
        self.threads.push(thread::spawn(move || work(&stop)));
    }

    /// Returns the number of threads that are still running.
    pub fn at_work(&self) -> usize {
        self.threads.iter().filter(|thread| !thread.is_finished()).count()
    }

    /// Sets the stop flag and joins all threads. Returns their results in spawn order.
    pub fn finish(self) -> Vec<thread::Result<T>> {
        self.stop.set();
        self.wait()
    }

    /// Joins all threads without setting the stop flag.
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
            assert_eq!(crew.at_work(), 0, "deliberate panic: the thread is still running");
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
