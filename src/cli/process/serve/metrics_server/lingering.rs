//! Adds the session metrics of the processes that linger after hot restarts to this process's.

use std::collections::BTreeMap;

use warren_net::handover::PredecessorMetrics;

/// The counters and gauges that describe a process's own sessions, so that their sum covers all of
/// them.
const SESSION_METRICS: [&str; 9] = [
    "warren_agent_sessions",
    "warren_agent_sessions_total",
    "warren_agent_bandwidth_bytes_total",
    "warren_gateway_sessions",
    "warren_gateway_sessions_total",
    "warren_gateway_peer_sessions",
    "warren_gateway_session_bytes_total",
    "warren_tunnel_bytes_total",
    "warren_tunnel_sessions_resumed_total",
];

/// The lines of one metric that the predecessors have.
#[derive(Debug, Default)]
struct Family<'a> {
    help: &'a str,
    kind: &'a str,
    samples: String,
}

/// Returns `own` with the samples of each of `predecessors`, which get its number as the label
/// `generation`. All are in the Prometheus text format, which requires the lines of one metric to
/// be together.
pub(super) fn add_session_metrics(own: String, predecessors: &[PredecessorMetrics]) -> String {
    let mut families = collect_families(predecessors);
    if families.is_empty() {
        return own;
    }

    let mut merged = String::new();
    for line in own.split_inclusive('\n') {
        merged += line;
        if line.starts_with("# TYPE")
            && let Some(family) = families.remove(metric_name(line))
        {
            merged += &family.samples;
        }
    }

    // The remaining metrics are ones that this process does not export, so they need their own
    // headers.
    for Family {
        help,
        kind,
        samples,
    } in families.values()
    {
        merged.extend([*help, *kind, samples]);
    }
    merged
}

/// Groups the predecessors' session metrics by name, and labels each sample with its generation.
fn collect_families(predecessors: &[PredecessorMetrics]) -> BTreeMap<&str, Family<'_>> {
    let mut families = BTreeMap::<&str, Family<'_>>::new();
    for PredecessorMetrics { generation, text } in predecessors {
        let Some(text) = text else { continue };

        for line in text.split_inclusive('\n') {
            let name = metric_name(line);
            if !SESSION_METRICS.contains(&name) {
                continue;
            }

            let family = families.entry(name).or_default();
            match line.strip_prefix(name) {
                None if line.starts_with("# HELP") => family.help = line,
                None => family.kind = line,
                Some(rest) => {
                    let rest = match rest.strip_prefix('{') {
                        Some(labels) => format!(",{labels}"),
                        None => format!("}}{rest}"),
                    };
                    family.samples += &format!("{name}{{generation=\"{generation}\"{rest}");
                }
            }
        }
    }
    families
}

fn metric_name(line: &str) -> &str {
    let line = line
        .strip_prefix("# HELP ")
        .or_else(|| line.strip_prefix("# TYPE "))
        .unwrap_or(line);
    line.split(['{', ' ']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_session_metrics_are_added_and_each_stays_together() {
        let own = "# TYPE warren_agent_sessions gauge\nwarren_agent_sessions 1\n\n# TYPE up gauge\nup 1\n";
        let old = "# TYPE up gauge\nup 0\n# TYPE warren_agent_sessions gauge\nwarren_agent_sessions 5\n\
                   # HELP warren_agent_sessions_total All.\n# TYPE warren_agent_sessions_total counter\n\
                   warren_agent_sessions_total{result=\"ok\"} 9\n";
        let predecessors = [(3, Some(old.to_owned())), (4, None)]
            .map(|(generation, text)| PredecessorMetrics { generation, text });
        assert_eq!(
            add_session_metrics(own.to_owned(), &predecessors),
            "# TYPE warren_agent_sessions gauge\nwarren_agent_sessions{generation=\"3\"} 5\nwarren_agent_sessions 1\n\n\
             # TYPE up gauge\nup 1\n# HELP warren_agent_sessions_total All.\n# TYPE warren_agent_sessions_total counter\n\
             warren_agent_sessions_total{generation=\"3\",result=\"ok\"} 9\n"
        );
    }
}
