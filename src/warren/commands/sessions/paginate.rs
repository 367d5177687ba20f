//! Fetches a session list that spans several pages.

use std::collections::BTreeSet;

use warren_api::v1::{ListSessionsRequest, ListSessionsResponse, sessions_client::SessionsClient};
use warren_client::{AuthChannel, with_deadline};

/// Fetches pages until it has `request.page_size` sessions or none remain. If a session appears on
/// two pages, only the first record is kept.
pub(crate) async fn list_all(
    sessions: &mut SessionsClient<AuthChannel>,
    request: ListSessionsRequest,
) -> anyhow::Result<ListSessionsResponse> {
    let limit = request.page_size as usize;
    let mut all = with_deadline(sessions.list(request.clone())).await?;
    let mut seen: BTreeSet<_> = all
        .sessions
        .iter()
        .map(|session| session.id.clone())
        .collect();

    while all.sessions.len() < limit && !all.next_page_token.is_empty() {
        let next = ListSessionsRequest {
            page_token: all.next_page_token.clone(),
            page_size: request.page_size - all.sessions.len() as u32,
            ..request.clone()
        };
        let page = with_deadline(sessions.list(next)).await?;

        for session in page.sessions {
            if seen.insert(session.id.clone()) {
                all.sessions.push(session);
            }
        }
        all.unreachable
            .retain(|gateway| !page.unreachable.contains(gateway));
        all.unreachable.extend(page.unreachable);

        // Stop if the page token does not advance.
        all.next_page_token = if page.next_page_token == all.next_page_token {
            String::new()
        } else {
            page.next_page_token
        };
    }
    Ok(all)
}
