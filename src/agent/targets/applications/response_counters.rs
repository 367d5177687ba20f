//! Counts a resource's responses by status class.

use std::sync::OnceLock;

use hyper::StatusCode;
use metrics::{Counter, counter};
use warren_agent_records::metrics::REQUESTS_TOTAL;

const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// The response counters of one resource, by HTTP status class. Their handles are cached for the
/// whole session.
pub(super) struct ResponseCounters {
    resource: String,
    counters: [OnceLock<Counter>; CLASSES.len()],
}

impl ResponseCounters {
    pub(super) fn new(resource: &str) -> Self {
        Self {
            resource: resource.to_owned(),
            counters: Default::default(),
        }
    }

    pub(super) fn record(&self, status: StatusCode) {
        let class = usize::from(status.as_u16() / 100).clamp(1, CLASSES.len()) - 1;
        let counter = self.counters[class].get_or_init(|| {
            counter!(REQUESTS_TOTAL, "resource" => self.resource.clone(), "status" => CLASSES[class])
        });
        counter.increment(1);
    }
}
