//! `warren sessions list --follow`: polls for sessions and prints each change.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use tokio::time::sleep;
use warren_api::time;
use warren_api::v1;

use super::pages;
use crate::{
    client::Service,
    output::{Format, Row, print},
    views::Session,
};

const ASK_EVERY: Duration = Duration::from_secs(1);
/// Tolerated clock skew. Each gateway timestamps sessions with its own clock.
const CLOCKS_DIFFER_BY: Duration = Duration::from_secs(60);

/// Prints a line whenever a session opens or closes. Returns only on an error.
pub(super) async fn run(
    mut sessions: v1::sessions_client::SessionsClient<Service>,
    request: v1::ListSessionsRequest,
    format: Format,
) -> anyhow::Result<()> {
    // The last printed outcome of each session, by ID.
    let mut printed: BTreeMap<String, String> = BTreeMap::new();
    let begun = Timestamp::now();
    if format.is_for_people() {
        print(&line(Session::COLUMNS.iter().map(ToString::to_string)))?;
    }
    loop {
        // Fetch open sessions separately, so that closed ones cannot push them past the limit.
        let open =
            pages::list(&mut sessions, v1::ListSessionsRequest { include_closed: false, ..request.clone() })
                .await?;
        let since = time::to_millis(request.since_time).max(millis(begun - CLOCKS_DIFFER_BY));
        let all = v1::ListSessionsRequest {
            include_closed: true,
            since_time: time::from_millis(since),
            ..request.clone()
        };
        let all = pages::list(&mut sessions, all).await?;
        let known: Vec<_> = open.sessions.into_iter().chain(all.sessions).collect();
        for session in known.iter().rev() {
            let before = printed.insert(session.id.clone(), session.outcome.clone());
            if before.as_ref() != Some(&session.outcome) {
                let session = Session::from(session.clone());
                print(&if format.is_for_people() {
                    line(session.cells().into_iter())
                } else {
                    serde_json::to_string(&session)?
                })?;
            }
        }
        // Forget the sessions that the gateways no longer report.
        printed.retain(|id, _| known.iter().any(|session| session.id == *id));
        sleep(ASK_EVERY).await;
    }
}

fn millis(at: Timestamp) -> u64 {
    at.as_millisecond().try_into().unwrap_or_default()
}

fn line(cells: impl Iterator<Item = String>) -> String {
    let padded = cells.zip(Session::COLUMNS).map(|(cell, heading)| {
        let width = column_width(heading);
        format!("{cell:<width$}")
    });
    padded.collect::<Vec<_>>().join("  ").trim_end().to_owned()
}

/// Rows are printed as they arrive, so widths cannot depend on their contents.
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
    fn a_long_outcome_does_not_shift_the_next_column() {
        let header = line(Session::COLUMNS.iter().map(ToString::to_string));
        let row =
            line(Session::COLUMNS.iter().map(|heading| heading.replace("OUTCOME", "caller_disconnected")));
        assert_eq!(row.find("ATTEMPTS"), header.find("ATTEMPTS"));
    }
}
