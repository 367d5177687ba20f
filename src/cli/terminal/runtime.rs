//! Builds the Tokio runtimes for servers and CLI commands.

use std::thread;

use tokio::runtime::{Builder, Runtime};
use warren_core::settings::threads::ThreadCount;

/// How many tasks run between polls for I/O events. Under bulk load, tasks are always runnable, and
/// Tokio's default of 61 delayed interactive traffic by several milliseconds.
const EVENT_INTERVAL: u32 = 8;

/// Runs a server on `threads` worker threads, by default half of the CPUs.
pub fn run_server<T>(
    threads: Option<ThreadCount>,
    server: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let threads = threads.unwrap_or_else(|| {
        let cpus = thread::available_parallelism().map_or(1, std::num::NonZero::get);
        ThreadCount::for_cpus(cpus)
    });
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(threads.count())
        .event_interval(EVENT_INTERVAL);
    builder.enable_all().build()?.block_on(server)
}

/// Runs a CLI command to completion.
pub fn run_command<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    Runtime::new()?.block_on(command)
}

/// Like [`run_command`], but returns without waiting for blocking tasks that are still running.
pub fn run_command_without_joining<T>(
    command: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let runtime = Runtime::new()?;
    let result = runtime.block_on(command);
    runtime.shutdown_background();
    result
}

/// Runs `work` as the user who controls `path`, on a runtime of its own.
pub fn run_as_owner<T: Send>(
    path: &std::path::Path,
    work: impl AsyncFnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    warren_fs::path_owner::as_owner(path, || run_command_without_joining(work()))
}
