//! Measures the CPU time of work that is charged to a budget.

use std::time::Duration;

/// Returns the CPU time that this thread has used. Unlike elapsed time, it does not grow while the
/// thread waits for a CPU, so a busy host does not make work look expensive.
#[cfg(target_os = "linux")]
pub fn thread_cpu_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}

/// Returns elapsed time, as an upper bound on CPU time.
#[cfg(not(target_os = "linux"))]
pub fn thread_cpu_time() -> Duration {
    static START: std::sync::LazyLock<std::time::Instant> =
        std::sync::LazyLock::new(std::time::Instant::now);
    START.elapsed()
}
