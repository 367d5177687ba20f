//! Writes log lines without blocking the process.
//!
//! The reader of the log may stop: a paused terminal, a log driver that hangs, a full disk. So a separate
//! thread writes the lines, and new lines are dropped while too many wait. No other code waits for the log.

use std::{
    io::{self, Write},
    sync::{Arc, OnceLock},
};

use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};

/// How many lines can wait.
const WAITING_MAX: usize = 4_096;

/// The process's side of the log. When it is dropped, it writes the waiting lines for a second at most.
pub(super) struct Lines {
    pub(super) writer: NonBlocking,
    lost: ErrorCounter,
    _worker: WorkerGuard,
}

impl Lines {
    /// Starts the thread, which writes the lines to `to`.
    pub(super) fn start(to: impl Write + Send + 'static) -> Self {
        let counter = Arc::new(OnceLock::new());
        let telling = Telling { to, counter: counter.clone(), told: 0 };
        let (writer, worker) = NonBlockingBuilder::default()
            .buffered_lines_limit(WAITING_MAX)
            .lossy(true)
            .thread_name("log")
            .finish(telling);
        let lost = writer.error_counter();
        counter.get_or_init(|| lost.clone());
        Self { writer, lost, _worker: worker }
    }

    /// How many lines were lost so far.
    pub(super) fn lost(&self) -> usize {
        self.lost.dropped_lines()
    }
}

/// Writes lines, and adds a log line when some were lost.
struct Telling<W> {
    to: W,
    counter: Arc<OnceLock<ErrorCounter>>,
    told: usize,
}

impl<W: Write> Write for Telling<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let written = self.to.write(line)?;
        let lost = self.counter.get().map_or(0, ErrorCounter::dropped_lines);
        if lost > self.told {
            tracing::warn!(
                count = lost - self.told,
                "some log lines were dropped because the log destination is too slow"
            );
            self.told = lost;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::mpsc::{Receiver, SyncSender, sync_channel},
        thread,
        time::{Duration, Instant},
    };

    use super::*;

    /// A reader that takes a line only when it is allowed to.
    struct Stuck {
        lets: Receiver<()>,
        took: SyncSender<usize>,
    }

    impl Write for Stuck {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            let _ = self.lets.recv();
            let _ = self.took.try_send(line.len());
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn nobody_waits_for_a_log_that_is_not_read_and_what_is_lost_is_counted() {
        let ((let_it, lets), (took, taken)) = (sync_channel(0), sync_channel(8 * WAITING_MAX));
        let mut lines = Lines::start(Stuck { lets, took });
        let extra = 100;
        for _ in 0..WAITING_MAX + extra {
            lines.writer.write_all(b"a line\n").unwrap();
        }
        // The thread may already hold one line.
        assert!((extra - 1..=extra).contains(&lines.lost()), "{} lost", lines.lost());
        drop(let_it);
        let begun = Instant::now();
        let mut count = 0;
        while count < WAITING_MAX && begun.elapsed() < Duration::from_secs(20) {
            count += taken.try_iter().count();
            thread::yield_now();
        }
        assert!(count >= WAITING_MAX, "{count} written once it was read again");
    }
}
