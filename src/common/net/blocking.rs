//! Keeps file I/O off the runtime's worker threads, where a stalled disk would stop all traffic.
//!
//! `src/clippy.toml` disallows blocking calls outside of these macros.

use std::{future::pending, panic::resume_unwind};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
    task,
};

/// The threads that one call site may occupy, out of the 512 that DNS lookups also need.
pub const MAX_THREADS: usize = 16;

/// Returns a future that evaluates an expression in a `move` closure on a blocking thread.
///
/// Work that has started continues if the future is dropped. Each call site is limited to
/// [`MAX_THREADS`], so callers that time out and retry do not exhaust the pool.
#[macro_export]
macro_rules! offload {
    ($work:expr) => {{
        static THREADS: ::tokio::sync::Semaphore =
            ::tokio::sync::Semaphore::const_new($crate::blocking::MAX_THREADS);
        #[allow(clippy::disallowed_methods, clippy::redundant_closure)]
        let work = move || $work;
        $crate::blocking::run_on_pool(&THREADS, work)
    }};
}

/// Evaluates an expression that blocks the current task, including its timeouts, but no other.
///
/// Use [`offload!`](crate::offload) instead if traffic depends on the task, or if the call recurs.
/// Each call can move the runtime's worker to another thread, and the allocator then holds a few
/// MiB for the previous one until it exits.
#[macro_export]
macro_rules! block_in_place {
    ($work:expr) => {{
        #[allow(clippy::disallowed_methods, clippy::redundant_closure)]
        let work = || $work;
        $crate::blocking::run_in_place(work)
    }};
}

#[doc(hidden)]
pub async fn run_on_pool<T: Send + 'static>(
    threads: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let permit = threads.acquire().await;
    let task = task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    match task.await {
        Ok(value) => return value,
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        Err(_) => {}
    }
    // The runtime is shutting down.
    pending().await
}

#[doc(hidden)]
pub fn run_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn abandoned_calls_occupy_a_limited_number_of_threads() {
        let disk = Arc::new(Mutex::new(()));
        let _stalled = disk.lock();
        for _ in 0..2 * MAX_THREADS {
            let disk = disk.clone();
            assert!(offload!(drop(disk.lock())).now_or_never().is_none());
        }
        assert_eq!(Arc::strong_count(&disk), 1 + MAX_THREADS);
    }
}
