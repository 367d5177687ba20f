//! The config history is linearizable: no acknowledged change is lost or applied twice, and no
//! rejected change is applied.

use super::{Evidence, InvariantResult};

const INVARIANT: &str = "no acknowledged config change is lost, and history is linearizable";

pub(super) fn check(evidence: &Evidence) -> InvariantResult {
    match evidence.history.check() {
        Ok(stats) => {
            let summary = format!(
                "{} edits applied, {} stale, {} rejected, {} unknown ({} applied); {} reads",
                stats.written,
                stats.stale,
                stats.rejected,
                stats.unknown,
                stats.unknown_applied,
                stats.reads
            );
            InvariantResult::new(INVARIANT, summary, Vec::new())
        }
        Err(inconsistency) => InvariantResult::new(
            INVARIANT,
            format!("{} calls", evidence.history.calls.len()),
            vec![inconsistency.to_string()],
        ),
    }
}
