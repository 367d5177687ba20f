//! `warren sessions list --follow`: polls for sessions and prints each change.

use std::collections::BTreeMap;

use tokio::time::sleep;
use warren_api::{time, v1};
use warren_client::AuthChannel;
use warren_gateway::store::clock::now_ms;
use warren_terminal::output::{OutputFormat, TableRow, print};

use super::paginate;
use crate::commands::polling::POLL_INTERVAL;

/// Tolerated clock skew. Each gateway timestamps sessions with its own clock.
const CLOCK_SKEW_ALLOWANCE_MS: u64 = 60_000;

/// Prints a line whenever a session opens or closes. Returns only on an error.
pub(super) async fn run(
    mut sessions: v1::sessions_client::SessionsClient<AuthChannel>,
    request: v1::ListSessionsRequest,
    format: OutputFormat,
) -> anyhow::Result<()> {
    // The last printed outcome of each session, by ID.
    let mut printed: BTreeMap<String, String> = BTreeMap::new();
    let earliest_ms = now_ms().saturating_sub(CLOCK_SKEW_ALLOWANCE_MS);
    if format.is_table() {
        print(&format_row(
            v1::Session::COLUMNS.iter().map(ToString::to_string),
        ))?;
    }

    loop {
        // Fetch open sessions separately, so that closed ones cannot push them past the limit.
        let open = v1::ListSessionsRequest {
            include_closed: false,
            ..request.clone()
        };
        let open = paginate::list_all(&mut sessions, open).await?;

        let since = time::to_millis(request.since_time).max(earliest_ms);
        let all = v1::ListSessionsRequest {
            include_closed: true,
            since_time: time::from_millis(since),
            ..request.clone()
        };
        let all = paginate::list_all(&mut sessions, all).await?;

        let current: Vec<_> = open.sessions.into_iter().chain(all.sessions).collect();
        for session in current.iter().rev() {
            let before = printed.insert(session.id.clone(), session.outcome.clone());
            if before.as_ref() == Some(&session.outcome) {
                continue;
            }

            if format.is_table() {
                print(&format_row(session.cells().into_iter()))?;
            } else {
                print(&serde_json::to_string(session)?)?;
            }
        }

        // Forget the sessions that the gateways no longer report.
        printed.retain(|id, _| current.iter().any(|session| session.id == *id));
        sleep(POLL_INTERVAL).await;
    }
}

fn format_row(cells: impl Iterator<Item = String>) -> String {
    let padded = cells.zip(v1::Session::COLUMNS).map(|(cell, heading)| {
        let width = column_width(heading);
        format!("{cell:<width$}")
    });
    padded.collect::<Vec<_>>().join("  ").trim_end().to_owned()
}

/// Returns a column's fixed width. Rows are printed as they arrive, so it cannot depend on their
/// contents.
fn column_width(heading: &str) -> usize {
    match heading {
        "RESOURCE" | "CALLER" | "OUTCOME" => 22,
        "SENT" | "RECEIVED" => 10,
        _ => 16,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_outcome_does_not_shift_next_column() {
        let header = format_row(v1::Session::COLUMNS.iter().map(ToString::to_string));
        let row = format_row(
            v1::Session::COLUMNS
                .iter()
                .map(|heading| heading.replace("OUTCOME", "caller_disconnected")),
        );
        assert_eq!(row.find("ATTEMPTS"), header.find("ATTEMPTS"));
    }
}
