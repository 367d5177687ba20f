//! A non-blocking log writer.
//!
//! The log's destination can stall, for example on a paused terminal or a hung log driver. A
//! dedicated thread writes the lines, and new lines are dropped when its queue is full.

use std::{
    io::{self, Write},
    sync::{Arc, OnceLock},
};

use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};

const MAX_QUEUED_LINES: usize = 4_096;

/// A handle to the log thread. Dropping it flushes queued lines for up to one second.
pub(super) struct LogWriter {
    pub(super) writer: NonBlocking,
    dropped: ErrorCounter,
    _worker: WorkerGuard,
}

impl LogWriter {
    /// Starts the thread that writes lines to `output`.
    pub(super) fn start(output: impl Write + Send + 'static) -> Self {
        let counter = Arc::new(OnceLock::new());
        let reporter = DropReporter {
            output,
            counter: counter.clone(),
            reported: 0,
        };

        let (writer, worker) = NonBlockingBuilder::default()
            .buffered_lines_limit(MAX_QUEUED_LINES)
            .lossy(true)
            .thread_name("log")
            .finish(reporter);

        // The counter exists only once the writer does, which already needs the reporter.
        let dropped = writer.error_counter();
        counter.get_or_init(|| dropped.clone());

        Self {
            writer,
            dropped,
            _worker: worker,
        }
    }

    /// Returns the number of lines dropped so far.
    pub(super) fn dropped_lines(&self) -> usize {
        self.dropped.dropped_lines()
    }
}

/// Wraps the log's destination, and logs a warning after lines have been dropped.
struct DropReporter<W> {
    output: W,
    counter: Arc<OnceLock<ErrorCounter>>,
    reported: usize,
}

impl<W: Write> Write for DropReporter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let written = self.output.write(line)?;
        let lost = self.counter.get().map_or(0, ErrorCounter::dropped_lines);
        if lost > self.reported {
            tracing::warn!(
                count = lost - self.reported,
                "some log lines were dropped because the log destination is too slow"
            );
            self.reported = lost;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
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
    struct BlockedWriter {
        release: Receiver<()>,
        written: SyncSender<usize>,
    }

    impl Write for BlockedWriter {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            let _ = self.release.recv();
            let _ = self.written.try_send(line.len());
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn blocked_output_drops_and_counts_lines() {
        let (release_tx, release) = sync_channel(0);
        let (written, written_rx) = sync_channel(8 * MAX_QUEUED_LINES);
        let mut lines = LogWriter::start(BlockedWriter { release, written });
        let extra = 100;
        for _ in 0..MAX_QUEUED_LINES + extra {
            lines.writer.write_all(b"a line\n").unwrap();
        }
        // The thread may already have taken one line from the queue.
        assert!(
            (extra - 1..=extra).contains(&lines.dropped_lines()),
            "{} lost",
            lines.dropped_lines()
        );
        drop(release_tx);
        let start = Instant::now();
        let mut count = 0;
        while count < MAX_QUEUED_LINES && start.elapsed() < Duration::from_secs(20) {
            count += written_rx.try_iter().count();
            thread::yield_now();
        }
        assert!(
            count >= MAX_QUEUED_LINES,
            "{count} lines written after unblocking"
        );
    }
}
