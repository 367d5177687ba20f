//! The last good DNS answer for each host name. Performs no I/O.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use tokio::time::Instant;

/// Beyond this many hosts, the oldest answer is forgotten.
const MAX_HOSTS: usize = 4_096;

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
}
