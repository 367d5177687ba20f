//! Reads samples from the body of `/metrics`.

/// A minimal parser for the Prometheus text format as agents write it. The values of the labels
/// that are looked up must not contain quotes.
#[derive(Debug, Clone, Copy)]
pub(super) struct MetricsText<'a>(pub(super) &'a str);

impl<'a> MetricsText<'a> {
    /// Returns the raw labels and the value of each sample of metric `name`.
    pub(super) fn samples(self, name: &str) -> impl Iterator<Item = (&'a str, f64)> {
        self.0.lines().filter_map(move |line| {
            let rest = line.strip_prefix(name)?;
            let (labels, value) = match rest.strip_prefix('{') {
                Some(rest) => rest.rsplit_once("} ")?,
                None => ("", rest.strip_prefix(' ')?),
            };
            Some((labels, value.trim().parse().ok()?))
        })
    }

    /// Returns the value of `label` and the sample value for each sample of metric `name`.
    pub(super) fn samples_by_label(
        self,
        name: &str,
        label: &str,
    ) -> impl Iterator<Item = (&'a str, f64)> {
        self.samples(name)
            .filter_map(move |(labels, value)| Some((find_label(labels, label)?, value)))
    }

    pub(super) fn first_label(self, name: &str, label: &str) -> Option<&'a str> {
        self.samples_by_label(name, label)
            .map(|(value, _)| value)
            .next()
    }

    pub(super) fn first_value(self, name: &str) -> Option<f64> {
        self.samples(name).map(|(_, value)| value).next()
    }

    /// Returns the value of metric `name` with these raw `labels`, or 0 if there is no such series.
    pub(super) fn series_value(self, name: &str, labels: &str) -> f64 {
        self.samples(name)
            .find(|(other, _)| *other == labels)
            .map_or(0.0, |(_, value)| value)
    }
}

pub(super) fn find_label<'a>(labels: &'a str, label: &str) -> Option<&'a str> {
    let prefix = format!("{label}=\"");
    let at = if labels.starts_with(&prefix) {
        prefix.len()
    } else {
        labels.find(&format!(",{prefix}"))? + 1 + prefix.len()
    };
    labels[at..].split('"').next()
}
