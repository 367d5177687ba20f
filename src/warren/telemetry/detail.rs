//! The tracing layer that feeds the agent's in-memory log buffer, which operators read with `warren agents
//! logs`.

use std::sync::Arc;

use parking_lot::Mutex;
use tracing::Subscriber;
use tracing_subscriber::{EnvFilter, Layer, fmt, registry::LookupSpan, reload};
use warren_agent::Journal;

use super::read_filter;

/// Controls the log buffer's filter, which can be more verbose than the main log's.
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
    /// Follows a change to the main log's filter.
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

/// Builds the layer that writes to `journal`. It uses the main log's filter, plus `debug` while an operator
/// has enabled remote debug logging.
pub(super) fn journal<S: Subscriber + for<'a> LookupSpan<'a>>(
    journal: Journal,
    filter: &str,
) -> (Box<dyn Layer<S> + Send + Sync>, Arc<Detail>) {
    // The caller has already validated the filter.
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
