//! A ring buffer of recent log lines, which operators without access to the host can read through a
//! gateway.

use std::{
    collections::VecDeque,
    fmt, io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Maximum total size of the buffered lines, in bytes. The oldest lines are evicted first.
const MAX_BUFFER_SIZE: usize = 256 << 10;
/// Maximum length of a line, in bytes. Longer lines are truncated.
const MAX_LINE_LEN: usize = 4_096;
/// How long verbose logging stays enabled after the last request for it.
const VERBOSE_DURATION: Duration = Duration::from_secs(600);

/// The buffer of recent log lines. Each [`io::Write::write`] call must pass one whole line. Cheap
/// to clone.
#[derive(Debug, Clone)]
pub struct LogBuffer {
    ring: Arc<Mutex<LineRing>>,
    verbose: Arc<VerboseMode>,
}

/// The state of temporary verbose logging.
#[derive(Default)]
struct VerboseMode {
    expires_at: Mutex<Option<Instant>>,
    callback: OnceLock<Box<dyn Fn(bool) + Send + Sync>>,
}

impl fmt::Debug for VerboseMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VerboseMode").finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct LineRing {
    lines: VecDeque<String>,
    bytes: usize,
    /// Sequence number of the newest line.
    last_seq: u64,
}

impl Default for LogBuffer {
    /// Starts sequence numbers at the current time in milliseconds. They therefore keep increasing
    /// across restarts, and a reader that follows the log misses no lines.
    fn default() -> Self {
        let ring = Arc::new(Mutex::new(LineRing {
            lines: VecDeque::new(),
            bytes: 0,
            last_seq: warren_agent_records::time::now_ms(),
        }));
        Self {
            ring,
            verbose: Arc::default(),
        }
    }
}

impl LogBuffer {
    /// Registers the callback that turns verbose logging to this buffer on and off. Only the first
    /// call has an effect.
    pub fn on_verbose_change(&self, callback: impl Fn(bool) + Send + Sync + 'static) {
        let _ = self.verbose.callback.set(Box::new(callback));
    }

    /// Enables verbose logging for [`VERBOSE_DURATION`], or extends it.
    pub(crate) fn enable_verbose(&self) {
        let mut expires_at = self.verbose.expires_at.lock();
        if expires_at
            .replace(Instant::now() + VERBOSE_DURATION)
            .is_some()
        {
            return;
        }
        self.verbose.invoke_callback(true);
        drop(expires_at);
        let verbose = self.verbose.clone();
        tokio::spawn(async move {
            while let Some(expires_at) = verbose.expire_if_due() {
                sleep_until(expires_at).await;
            }
        });
    }

    /// Returns the last `limit` lines with sequence numbers above `after`, oldest first, and the
    /// newest sequence number.
    pub fn lines_after(&self, after: u64, limit: usize) -> (Vec<String>, u64) {
        let ring = self.ring.lock();
        // A reader is ahead only if the clock was set back.
        let after = if after > ring.last_seq { 0 } else { after };
        let count = usize::try_from(ring.last_seq - after)
            .unwrap_or(usize::MAX)
            .min(limit)
            .min(ring.lines.len());
        (
            ring.lines
                .range(ring.lines.len() - count..)
                .cloned()
                .collect(),
            ring.last_seq,
        )
    }
}

impl VerboseMode {
    /// Turns verbose logging off if it has expired. Returns its expiry time if it is still on.
    fn expire_if_due(&self) -> Option<Instant> {
        let mut expires_at = self.expires_at.lock();
        *expires_at = expires_at.filter(|expires_at| *expires_at > Instant::now());
        if expires_at.is_none() {
            self.invoke_callback(false);
        }
        *expires_at
    }

    /// Tells the registered callback whether verbose logging is enabled. The caller must hold the
    /// `expires_at` lock, so that calls are made in order.
    fn invoke_callback(&self, is_enabled: bool) {
        if let Some(callback) = self.callback.get() {
            callback(is_enabled);
        }
    }
}

impl io::Write for LogBuffer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = line.trim_ascii_end();
        let text = String::from_utf8_lossy(&text[..text.len().min(MAX_LINE_LEN)]);
        let text = text[..text.floor_char_boundary(MAX_LINE_LEN)].to_owned();
        let mut ring = self.ring.lock();
        ring.bytes += text.len();
        ring.last_seq += 1;
        ring.lines.push_back(text);
        while ring.bytes > MAX_BUFFER_SIZE
            && let Some(oldest) = ring.lines.pop_front()
        {
            ring.bytes -= oldest.len();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn verbose_logging_expires_after_last_request() {
        let buffer = LogBuffer::default();
        let calls = Arc::new(Mutex::new(Vec::new()));
        let recorded = calls.clone();
        buffer.on_verbose_change(move |is_enabled| recorded.lock().push(is_enabled));
        for _ in 0..5 {
            buffer.enable_verbose();
            tokio::time::sleep(VERBOSE_DURATION / 2).await;
        }
        assert_eq!(*calls.lock(), [true]);
        tokio::time::sleep(VERBOSE_DURATION).await;
        assert_eq!(*calls.lock(), [true, false]);
        buffer.enable_verbose();
        assert_eq!(*calls.lock(), [true, false, true]);
    }

    #[test]
    fn buffer_keeps_recent_lines_and_pages_by_sequence() {
        let mut buffer = LogBuffer::default();
        let (none, first_seq) = buffer.lines_after(0, 10);
        assert!(none.is_empty() && first_seq > 1_700_000_000_000);
        for number in 1..=3 {
            buffer
                .write_all(format!("line {number}\n").as_bytes())
                .unwrap();
        }
        assert_eq!(
            buffer.lines_after(0, 2),
            (
                vec!["line 2".to_owned(), "line 3".to_owned()],
                first_seq + 3
            )
        );
        assert_eq!(
            buffer.lines_after(first_seq + 2, 10),
            (vec!["line 3".to_owned()], first_seq + 3)
        );
        assert_eq!(
            buffer.lines_after(first_seq + 3, 10),
            (vec![], first_seq + 3)
        );
        assert_eq!(
            buffer.lines_after(u64::MAX, 1).0,
            ["line 3"],
            "the clock was set back"
        );
        for _ in 0..1_000 {
            buffer.write_all(&[b'x'; 10_000]).unwrap();
        }
        let (lines, last) = buffer.lines_after(0, usize::MAX);
        assert_eq!(
            (lines.len(), lines[0].len(), last),
            (
                MAX_BUFFER_SIZE / MAX_LINE_LEN,
                MAX_LINE_LEN,
                first_seq + 1_003
            )
        );
    }
}
