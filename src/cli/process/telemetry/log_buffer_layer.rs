//! The tracing layer that feeds the agent's in-memory log buffer, which operators read with
//! `warren agents logs`.

use std::sync::Arc;

use parking_lot::Mutex;
use tracing::{Level, Subscriber};
use tracing_subscriber::{
    EnvFilter, Layer,
    filter::{FilterExt, filter_fn},
    fmt,
    registry::LookupSpan,
    reload,
};
use warren_agent::LogBuffer;
use warren_agent_records::SITE_ONLY_LOG;

use super::parse_filter;

/// Controls the log buffer's filter, which can be more verbose than the main log's.
pub(super) struct LogBufferFilter {
    state: Mutex<FilterState>,
    reload: Box<dyn Fn(EnvFilter) + Send + Sync>,
}

struct FilterState {
    /// The filter directives of the main log.
    directives: String,
    debug_enabled: bool,
}

impl LogBufferFilter {
    /// Updates the buffer's filter after the main log's filter has changed to `filter`.
    pub(super) fn set_directives(&self, filter: &str) {
        self.update(|state| filter.clone_into(&mut state.directives));
    }

    fn update(&self, change: impl FnOnce(&mut FilterState)) {
        let mut state = self.state.lock();
        change(&mut state);

        let FilterState {
            directives,
            debug_enabled,
        } = &*state;
        // The last default level wins, and `debug` would be less than `trace`.
        let is_tracing = directives
            .split(',')
            .any(|directive| matches!(directive.trim().parse(), Ok(Level::TRACE)));
        let filter = if *debug_enabled && !is_tracing {
            format!("{directives},debug")
        } else {
            directives.clone()
        };

        if let Ok(filter) = parse_filter(&filter) {
            (self.reload)(filter);
        }
    }
}

/// Builds the layer that writes to `buffer`. It uses the main log's filter, plus `debug` while an
/// operator has enabled remote debug logging.
pub(super) fn build_layer<S: Subscriber + for<'a> LookupSpan<'a>>(
    buffer: LogBuffer,
    filter: &str,
) -> (Box<dyn Layer<S> + Send + Sync>, Arc<LogBufferFilter>) {
    // The caller has already validated the filter.
    let (filter_layer, handle) = reload::Layer::new(parse_filter(filter).unwrap_or_default());
    let reload = Box::new(move |filter| drop(handle.reload(filter)));

    let state = Mutex::new(FilterState {
        directives: filter.to_owned(),
        debug_enabled: false,
    });
    let control = Arc::new(LogBufferFilter { state, reload });

    let toggle = control.clone();
    buffer.on_verbose_change(move |enabled| {
        tracing::info!(enabled = enabled, "remote debug logging setting changed");
        toggle.update(|state| state.debug_enabled = enabled);
    });

    let layer = fmt::layer()
        .with_ansi(false)
        .with_writer(move || buffer.clone())
        .log_internal_errors(false);

    // Without a level hint, the pair of filters would enable every level.
    let may_leave_site =
        filter_fn(|event| event.target() != SITE_ONLY_LOG).with_max_level_hint(Level::TRACE);
    (
        layer.with_filter(filter_layer.and(may_leave_site)).boxed(),
        control,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_debug_logging_never_lowers_the_level() {
        for (directives, expected) in [("info", "debug"), ("trace", "trace"), ("TRACE", "trace")] {
            let applied = Arc::new(Mutex::new(String::new()));
            let reloaded = applied.clone();
            let control = LogBufferFilter {
                state: Mutex::new(FilterState {
                    directives: String::new(),
                    debug_enabled: true,
                }),
                reload: Box::new(move |filter| *reloaded.lock() = filter.to_string()),
            };

            control.set_directives(directives);
            let applied = applied.lock();
            assert!(applied.split(',').any(|part| part == expected), "{applied}");
        }
    }
}
