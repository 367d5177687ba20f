//! Captures the log of a test's thread.

use tempfile::NamedTempFile;
use tracing::{
    Dispatch,
    subscriber::{DefaultGuard, NoSubscriber},
};

/// Receives the thread's log lines until it is dropped.
pub(crate) struct CapturedLog {
    file: NamedTempFile,
    _guard: DefaultGuard,
    /// With only one subscriber, tracing lets a thread without it disable a callsite for all threads.
    _second_subscriber: Dispatch,
}

impl CapturedLog {
    /// Starts to capture the lines that match `filter`, which has the syntax of `RUST_LOG`.
    pub(crate) fn start(filter: &str) -> Self {
        let second_subscriber = Dispatch::new(NoSubscriber::new());
        let file = NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(file.reopen().unwrap())
            .finish();

        Self {
            file,
            _guard: tracing::subscriber::set_default(subscriber),
            _second_subscriber: second_subscriber,
        }
    }

    pub(crate) fn text(&self) -> String {
        std::fs::read_to_string(self.file.path()).unwrap()
    }
}
