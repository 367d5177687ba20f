//! Sampling for log lines that an unauthenticated client can trigger.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use warren_core::limits::keyed_rate_limit::RateLimit;

const BURST: u32 = 20;
const INTERVAL: Duration = Duration::from_secs(1);

/// Logs like `tracing::info!` or `tracing::warn!`, but limits each call site to a burst of 20 lines
/// and then one per second. The field `suppressed` counts the lines dropped since the previous one.
///
/// ```text
/// sampled!(info, remote_addr = %from, "caller rejected");
/// sampled!(in failed_session_sampler(true), info, session, "session failed");
/// ```
#[macro_export]
macro_rules! sampled {
    (in $sampler:expr, $level:ident, $($fields:tt)+) => {{
        if let Some(count) = $sampler.sample() {
            ::tracing::$level!(suppressed = (count > 0).then_some(count), $($fields)+);
        }
    }};
    ($level:ident, $($fields:tt)+) => {{
        static SAMPLER: $crate::log_sampling::LogSampler = $crate::log_sampling::LogSampler::new();
        $crate::sampled!(in SAMPLER, $level, $($fields)+);
    }};
}

/// Returns the sampler for lines about failed sessions. Authenticated callers search the log for
/// the session ID in their error, so such lines get a burst of 1,000 and then 50 per second.
pub fn failed_session_sampler(is_authenticated: bool) -> &'static LogSampler {
    static AUTHENTICATED: LogSampler =
        LogSampler(Mutex::new(RateLimit::new(Duration::from_millis(20), 1_000)));
    static ANONYMOUS: LogSampler = LogSampler::new();
    if is_authenticated {
        &AUTHENTICATED
    } else {
        &ANONYMOUS
    }
}

/// The state of one call site of [`sampled!`](crate::sampled).
#[derive(Debug)]
pub struct LogSampler(Mutex<RateLimit<()>>);

impl LogSampler {
    /// Creates a sampler with its whole burst available.
    pub const fn new() -> Self {
        Self(Mutex::new(RateLimit::new(INTERVAL, BURST)))
    }

    /// Returns the number of lines suppressed since the previous one, or `None` if this line is
    /// suppressed.
    pub fn sample(&self) -> Option<u64> {
        self.0.lock().sample((), Instant::now())
    }
}

impl Default for LogSampler {
    fn default() -> Self {
        Self::new()
    }
}
