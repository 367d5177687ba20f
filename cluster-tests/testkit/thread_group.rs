//! Background threads that run until the test stops them.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

/// A group of threads that share a stop flag.
///
/// Dropping the group, for example during a panic, sets the flag but does not join the threads.
/// Their blocking calls return when the test's processes exit.
#[derive(Debug)]
pub struct ThreadGroup<T> {
    stop: StopFlag,
    threads: Vec<thread::JoinHandle<T>>,
}

/// Signals a thread to stop.
#[derive(Debug, Clone, Default)]
pub struct StopFlag(Arc<AtomicBool>);

impl StopFlag {
    pub fn is_set(&self) -> bool {
        self.0.load(SeqCst)
    }

    fn set(&self) {
        self.0.store(true, SeqCst);
    }
}

impl<T> Default for ThreadGroup<T> {
    fn default() -> Self {
        Self {
            stop: StopFlag::default(),
            threads: Vec::new(),
        }
    }
}

impl<T: Send + 'static> ThreadGroup<T> {
    /// Spawns a thread. `work` must poll the stop flag regularly.
    pub fn spawn(&mut self, work: impl FnOnce(&StopFlag) -> T + Send + 'static) {
        let stop = self.stop.clone();
        self.threads.push(thread::spawn(move || work(&stop)));
    }

    /// Returns the number of threads that are still running.
    pub fn running_count(&self) -> usize {
        self.threads
            .iter()
            .filter(|thread| !thread.is_finished())
            .count()
    }

    /// Sets the stop flag without waiting.
    pub fn stop(&self) {
        self.stop.set();
    }

    /// Sets the stop flag and joins all threads. Returns their results in spawn order.
    pub fn stop_and_join(self) -> Vec<thread::Result<T>> {
        self.stop.set();
        self.join()
    }

    /// Joins all threads without setting the stop flag.
    pub fn join(mut self) -> Vec<thread::Result<T>> {
        std::mem::take(&mut self.threads)
            .into_iter()
            .map(thread::JoinHandle::join)
            .collect()
    }
}

impl<T> Drop for ThreadGroup<T> {
    fn drop(&mut self) {
        self.stop.set();
    }
}

/// Calls `work` with each index below `count` on `jobs` threads, and returns the results in order.
pub fn run_parallel<T: Send>(
    jobs: usize,
    count: usize,
    work: impl Fn(usize) -> T + Sync,
) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(BTreeMap::new());
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, SeqCst);
                    if index >= count {
                        return;
                    }
                    let result = work(index);
                    lock(&results).insert(index, result);
                }
            });
        }
    });
    std::mem::take(&mut *lock(&results)).into_values().collect()
}

/// Locks a mutex even if it is poisoned, so that one panic does not cause others.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
    fn panic_in_owner_stops_threads() {
        let (alive, ended) = channel::<()>();
        let panicked = catch_unwind(move || {
            let mut group = ThreadGroup::default();
            group.spawn(move |stop| {
                while !stop.is_set() {
                    wait::sleep_until(Instant::now() + Duration::from_millis(1));
                }
                drop(alive);
            });
            assert_eq!(
                group.running_count(),
                0,
                "deliberate panic: the thread is still running"
            );
        });
        assert!(panicked.is_err());
        assert_eq!(
            ended.recv_timeout(Duration::from_secs(10)),
            Err(RecvTimeoutError::Disconnected)
        );
    }

    #[test]
    fn results_are_in_spawn_order() {
        let mut group = ThreadGroup::default();
        for number in 0..3 {
            group.spawn(move |_| number);
        }
        let results: Vec<_> = group
            .stop_and_join()
            .into_iter()
            .map(Result::unwrap)
            .collect();
        assert_eq!(results, [0, 1, 2]);
        assert_eq!(run_parallel(2, 3, |index| index), results);
    }
}
