//! Chooses between the control plane's real waiting periods and short ones. See
//! `warren_core::group::timing`.

use std::sync::atomic::{AtomicBool, Ordering};

/// The processes under test use short periods if this variable is `1`.
pub(crate) const SHORT_TIMERS_VARIABLE: &str = "WARREN_TEST_SHORT_TIMERS";

static IS_MEASURING: AtomicBool = AtomicBool::new(false);

/// Gives every process that this program starts the real timers, and polls conditions at a constant
/// rate. Programs that report durations call this first.
pub fn measure_in_real_time() {
    IS_MEASURING.store(true, Ordering::Relaxed);
}

pub(crate) fn is_measuring() -> bool {
    IS_MEASURING.load(Ordering::Relaxed)
}
