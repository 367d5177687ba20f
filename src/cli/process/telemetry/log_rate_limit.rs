//! Limits each message in an agent's log, so that callers cannot flush the host's journal.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{Event, Level, Metadata, level_filters::LevelFilter, subscriber::Interest};
use tracing_subscriber::layer::{Context, Filter};
use warren_core::limits::keyed_rate_limit::RateLimit;

const BURST: u32 = 2_000;
const INTERVAL: Duration = Duration::from_secs(1);

/// A rate limit for each call site. Debug messages are exempt, because the site has asked for them.
pub(super) struct LogRateLimit(Mutex<RateLimit<&'static str>>);

impl LogRateLimit {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(RateLimit::new(INTERVAL, BURST)))
    }
}

impl<S> Filter<S> for LogRateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let site = event.metadata();
        *site.level() > Level::INFO || self.0.lock().admit(site.name(), Instant::now())
    }

    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn callsite_enabled(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::always()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::TRACE)
    }
}
