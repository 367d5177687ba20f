//! A non-blocking log writer.
//!
//! The log's destination can stall, for example on a paused terminal or a hung log driver. A dedicated thread
//! writes the lines, and new lines are dropped when its queue is full.

use std::{
    io::{self, Write},
    sync::{Arc, OnceLock},
};

use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};

const WAITING_MAX: usize = 4_096;

/// A handle to the log thread. Dropping it flushes queued lines for up to one second.
pub(super) struct Lines {
    pub(super) writer: NonBlocking,
    lost: ErrorCounter,
    _worker: WorkerGuard,
}

impl Lines {
    /// Starts the thread that writes lines to `output`.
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

    /// Returns the number of lines dropped so far.
    pub(super) fn lost(&self) -> usize {
        self.lost.dropped_lines()
    }
}

/// Wraps the log's destination, and logs a warning after lines have been dropped.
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

    /// A writer that blocks until it is released.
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
        // The thread may already have taken one line from the queue.
        assert!((extra - 1..=extra).contains(&lines.lost()), "{} lost", lines.lost());
        drop(let_it);
        let begun = Instant::now();
        let mut count = 0;
        while count < WAITING_MAX && begun.elapsed() < Duration::from_secs(20) {
            count += taken.try_iter().count();
            thread::yield_now();
        }
        assert!(count >= WAITING_MAX, "{count} lines written after unblocking");
    }
}
