//! The error messages that metrics carry for the text of alerts.
//!
//! Each new value of a label is a new series, and a message can change all the time, for example if
//! it says when the next attempt is. So a condition keeps its message for a few minutes.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use warren_core::message_formatting::truncate;

const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum length of a message, in bytes.
const MAX_LEN: usize = 300;

/// The messages of the last scrape, and of the one in progress.
#[derive(Debug, Default)]
pub(super) struct StableDetails {
    previous: HashMap<String, (Instant, String)>,
    current: HashMap<String, (Instant, String)>,
}

impl StableDetails {
    /// Returns the message to export for the condition that `key` identifies.
    pub(super) fn stabilize(&mut self, key: String, detail: &str, now: Instant) -> String {
        let entry = match self.previous.remove(&key) {
            Some((since, text)) if now < since + REFRESH_INTERVAL => (since, text),
            // A site controls this text, and chat services treat `<...>` as a mention or a link.
            _ => (
                now,
                truncate(detail, MAX_LEN)
                    .replace('<', "(")
                    .replace('>', ")"),
            ),
        };

        let text = entry.1.clone();
        self.current.insert(key, entry);
        text
    }

    /// Forgets the conditions that this scrape did not have.
    pub(super) fn finish_scrape(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_changes_only_after_a_while_or_with_a_new_condition() {
        let mut details = StableDetails::default();
        let start = Instant::now();
        let mut scrape = |detail: Option<&str>, seconds| {
            let now = start + Duration::from_secs(seconds);
            let text = detail.map(|detail| details.stabilize("db".into(), detail, now));
            details.finish_scrape();
            text.unwrap_or_default()
        };

        assert_eq!(scrape(Some("retry in 30 s"), 0), "retry in 30 s");
        assert_eq!(scrape(Some("retry in 15 s"), 15), "retry in 30 s");
        assert_eq!(scrape(Some("refused"), 300), "refused");
        scrape(None, 315);
        assert_eq!(scrape(Some("<!here>"), 330), "(!here)");
    }
}
