//! What the journal gets besides the log's own lines, while somebody looks for a fault from afar.

use std::sync::Arc;

use parking_lot::Mutex;
use tracing::Subscriber;
use tracing_subscriber::{EnvFilter, Layer, fmt, registry::LookupSpan, reload};
use warren_agent::Journal;

use super::read_filter;

/// Changes the journal's own filter.
pub(super) struct Detail {
    state: Mutex<FilterState>,
    reload: Box<dyn Fn(EnvFilter) + Send + Sync>,
}

struct FilterState {
    /// The filter directives of the main log.
    directives: String,
    debug_enabled: bool,
}

impl Detail {
    /// The log has another filter from now on.
    pub(super) fn follow(&self, filter: &str) {
        self.change(|state| filter.clone_into(&mut state.directives));
    }

    fn change(&self, change: impl FnOnce(&mut FilterState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let FilterState { directives, debug_enabled } = &*state;
        let filter = if *debug_enabled { format!("{directives},debug") } else { directives.clone() };
        if let Ok(filter) = read_filter(&filter) {
            (self.reload)(filter);
        }
    }
}

/// The layer that writes to the journal. Its filter is that of the log until somebody wants more.
pub(super) fn journal<S: Subscriber + for<'a> LookupSpan<'a>>(
    journal: Journal,
    filter: &str,
) -> (Box<dyn Layer<S> + Send + Sync>, Arc<Detail>) {
    // The filter was read before.
    let (own, handle) = reload::Layer::new(read_filter(filter).unwrap_or_default());
    let reload = Box::new(move |filter| drop(handle.reload(filter)));
    let state = Mutex::new(FilterState { directives: filter.to_owned(), debug_enabled: false });
    let detail = Arc::new(Detail { state, reload });
    let wanted = detail.clone();
    journal.detailed_by(move |is_wanted| {
        tracing::info!(enabled = is_wanted, "remote debug logging setting changed");
        wanted.change(|state| state.debug_enabled = is_wanted);
    });
    let layer = fmt::layer().with_ansi(false).with_writer(move || journal.clone()).log_internal_errors(false);
    (layer.with_filter(own).boxed(), detail)
}
