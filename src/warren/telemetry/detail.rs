//! What the journal gets besides the log's own lines, while somebody looks for a fault from afar.

use std::sync::{Arc, Mutex, PoisonError};

use tracing::Subscriber;
use tracing_subscriber::{EnvFilter, Layer, fmt, registry::LookupSpan, reload};
use warren_agent::Journal;

use super::read_filter;

/// Changes the journal's own filter.
pub(super) struct Detail {
    /// The log's filter, and whether more is wanted.
    state: Mutex<(String, bool)>,
    reload: Box<dyn Fn(EnvFilter) + Send + Sync>,
}

impl Detail {
    /// The log has another filter from now on.
    pub(super) fn follow(&self, filter: &str) {
        self.change(|(known, _)| filter.clone_into(known));
    }

    fn change(&self, change: impl FnOnce(&mut (String, bool))) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut state);
        let (filter, is_wanted) = &*state;
        let filter = if *is_wanted { format!("{filter},debug") } else { filter.clone() };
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
    let detail = Arc::new(Detail { state: Mutex::new((filter.to_owned(), false)), reload });
    let wanted = detail.clone();
    journal.detailed_by(move |is_wanted| {
        tracing::info!(enabled = is_wanted, "remote debug logging setting changed");
        wanted.change(|(_, more)| *more = is_wanted);
    });
    let layer = fmt::layer().with_ansi(false).with_writer(move || journal.clone()).log_internal_errors(false);
    (layer.with_filter(own).boxed(), detail)
}
