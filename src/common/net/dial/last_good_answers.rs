//! The last good DNS answer for each host name. Performs no I/O.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Beyond this many hosts, the oldest answer is forgotten.
const MAX_HOSTS: usize = 4_096;
/// Bounds the size of an export. No dialer tries this many addresses.
const MAX_EXPORTED_ADDRESSES: usize = 32;

/// A last good answer, as one process passes it to the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedAnswer {
    host: String,
    addresses: Vec<IpAddr>,
    age_secs: u64,
}

#[derive(Debug, Default)]
pub(super) struct LastGoodAnswers(HashMap<String, Answer>);

#[derive(Debug)]
struct Answer {
    addresses: Vec<IpAddr>,
    received_at: Instant,
}

impl LastGoodAnswers {
    pub(super) fn get(&self, host: &str, max_age: Duration, now: Instant) -> Option<Vec<IpAddr>> {
        let answer = self.0.get(host)?;
        if now - answer.received_at >= max_age {
            return None;
        }
        Some(answer.addresses.clone())
    }

    pub(super) fn insert(&mut self, host: &str, addresses: &[IpAddr], received_at: Instant) {
        let answer = Answer {
            addresses: addresses.to_vec(),
            received_at,
        };
        self.0.insert(host.to_owned(), answer);

        if self.0.len() > MAX_HOSTS {
            let oldest = self.0.values().map(|answer| answer.received_at).min();
            self.0
                .retain(|_, answer| Some(answer.received_at) != oldest);
        }
    }

    pub(super) fn remove(&mut self, host: &str) {
        self.0.remove(host);
    }

    pub(super) fn export(&self, now: Instant) -> Vec<ExportedAnswer> {
        let mut exported = Vec::new();
        for (host, answer) in &self.0 {
            let addresses = answer.addresses.iter().take(MAX_EXPORTED_ADDRESSES);
            exported.push(ExportedAnswer {
                host: host.clone(),
                addresses: addresses.copied().collect(),
                age_secs: (now - answer.received_at).as_secs(),
            });
        }
        exported
    }

    /// Each answer keeps its age, or repeated hot restarts would keep it in use forever.
    pub(super) fn inherit(&mut self, answers: &[ExportedAnswer], now: Instant) {
        for answer in answers {
            if let Some(received_at) = now.checked_sub(Duration::from_secs(answer.age_secs)) {
                self.insert(&answer.host, &answer.addresses, received_at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_answer_expires_when_the_original_would() {
        let hour = Duration::from_hours(1);
        let start = Instant::now();
        let addresses = vec![IpAddr::from([10, 0, 0, 1])];
        let mut old = LastGoodAnswers::default();
        old.insert("db", &addresses, start);

        let mut new = LastGoodAnswers::default();
        new.inherit(&old.export(start + hour), start + hour);

        assert_eq!(new.get("db", 2 * hour, start + hour), Some(addresses));
        assert_eq!(new.get("db", 2 * hour, start + 2 * hour), None);
    }
}
