//! A ring buffer of recent log lines, which operators without access to the host can read through a gateway.

use std::{
    collections::VecDeque,
    fmt, io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Maximum total size of the buffered lines, in bytes. The oldest lines are evicted first.
const BYTES_MAX: usize = 256 << 10;
/// Maximum length of a line, in bytes. Longer lines are truncated.
const LINE_MAX: usize = 4_096;
/// How long verbose logging stays enabled after the last request for it.
const DETAIL_LASTS: Duration = Duration::from_secs(600);

/// The buffer of recent log lines. Each [`io::Write::write`] call must pass one whole line. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Journal {
    kept: Arc<Mutex<Kept>>,
    detail: Arc<Detail>,
}

/// The state of temporary verbose logging.
#[derive(Default)]
struct Detail {
    until: Mutex<Option<Instant>>,
    set: OnceLock<Box<dyn Fn(bool) + Send + Sync>>,
}

impl fmt::Debug for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Detail").finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Kept {
    lines: VecDeque<String>,
    bytes: usize,
    /// Sequence number of the newest line.
    last: u64,
}

impl Default for Journal {
    /// Starts sequence numbers at the current time in milliseconds. They therefore keep increasing across
    /// restarts, and a reader that follows the log misses no lines.
    fn default() -> Self {
        let kept =
            Arc::new(Mutex::new(Kept { lines: VecDeque::new(), bytes: 0, last: crate::time::now_ms() }));
        Self { kept, detail: Arc::default() }
    }
}

impl Journal {
    /// Registers the callback that turns verbose logging to this buffer on and off. Only the first call has
    /// an effect.
    pub fn detailed_by(&self, set: impl Fn(bool) + Send + Sync + 'static) {
        let _ = self.detail.set.set(Box::new(set));
    }

    /// Enables verbose logging for [`VERBOSE_DURATION`], or extends it.
    pub(crate) fn want_detail(&self) {
        let mut until = self.detail.until.lock();
        if until.replace(Instant::now() + DETAIL_LASTS).is_some() {
            return;
        }
        self.detail.tell(true);
        drop(until);
        let detail = self.detail.clone();
        tokio::spawn(async move {
            while let Some(until) = detail.still() {
                sleep_until(until).await;
            }
        });
    }

    /// Returns the last `limit` lines with sequence numbers above `after`, oldest first, and the newest
    /// sequence number.
    pub(crate) fn after(&self, after: u64, limit: usize) -> (Vec<String>, u64) {
        let kept = self.kept.lock();
        // A reader is ahead only if the clock was set back.
        let after = if after > kept.last { 0 } else { after };
        let new = usize::try_from(kept.last - after).unwrap_or(usize::MAX).min(limit).min(kept.lines.len());
        (kept.lines.range(kept.lines.len() - new..).cloned().collect(), kept.last)
    }
}

impl Detail {
    /// Returns when verbose logging expires. If it has expired, turns it off and returns `None`.
    fn still(&self) -> Option<Instant> {
        let mut until = self.until.lock();
        *until = until.filter(|until| *until > Instant::now());
        if until.is_none() {
            self.tell(false);
        }
        *until
    }

    /// Invokes the callback. `expires_at` must be locked, so that calls are made in order.
    fn tell(&self, is_wanted: bool) {
        if let Some(set) = self.set.get() {
            set(is_wanted);
        }
    }
}

impl io::Write for Journal {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = line.trim_ascii_end();
        let text = String::from_utf8_lossy(&text[..text.len().min(LINE_MAX)]);
        let text = text[..text.floor_char_boundary(LINE_MAX)].to_owned();
        let mut kept = self.kept.lock();
        (kept.bytes, kept.last) = (kept.bytes + text.len(), kept.last + 1);
        kept.lines.push_back(text);
        while kept.bytes > BYTES_MAX
            && let Some(oldest) = kept.lines.pop_front()
        {
            kept.bytes -= oldest.len();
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
    async fn more_is_told_for_as_long_as_somebody_wants_it() {
        let (journal, heard) = (Journal::default(), Arc::new(Mutex::new(Vec::new())));
        let told = heard.clone();
        journal.detailed_by(move |is_wanted| told.lock().push(is_wanted));
        for _ in 0..5 {
            journal.want_detail();
            tokio::time::sleep(DETAIL_LASTS / 2).await;
        }
        assert_eq!(*heard.lock(), [true]);
        tokio::time::sleep(DETAIL_LASTS).await;
        assert_eq!(*heard.lock(), [true, false]);
        journal.want_detail();
        assert_eq!(*heard.lock(), [true, false, true]);
    }

    #[test]
    fn the_last_lines_are_kept_and_each_is_told_once() {
        let mut journal = Journal::default();
        let (none, begun) = journal.after(0, 10);
        assert!(none.is_empty() && begun > 1_700_000_000_000);
        for number in 1..=3 {
            journal.write_all(format!("line {number}\n").as_bytes()).unwrap();
        }
        assert_eq!(journal.after(0, 2), (vec!["line 2".to_owned(), "line 3".to_owned()], begun + 3));
        assert_eq!(journal.after(begun + 2, 10), (vec!["line 3".to_owned()], begun + 3));
        assert_eq!(journal.after(begun + 3, 10), (vec![], begun + 3));
        assert_eq!(journal.after(u64::MAX, 1).0, ["line 3"], "the clock was set back");
        for _ in 0..1_000 {
            journal.write_all(&[b'x'; 10_000]).unwrap();
        }
        let (lines, last) = journal.after(0, usize::MAX);
        assert_eq!((lines.len(), lines[0].len(), last), (BYTES_MAX / LINE_MAX, LINE_MAX, begun + 1_003));
    }
}
