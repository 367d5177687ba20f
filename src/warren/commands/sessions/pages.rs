//! Reads a list of sessions that is longer than one answer.

use std::collections::BTreeSet;

use warren_wire::v1::{ListSessionsRequest, ListSessionsResponse, sessions_client::SessionsClient};

use crate::client::{Service, answer};

/// Up to `request.limit` sessions. One that ends between two pages is listed once, as it was seen first.
pub(crate) async fn list(
    sessions: &mut SessionsClient<Service>,
    request: ListSessionsRequest,
) -> anyhow::Result<ListSessionsResponse> {
    let limit = request.limit as usize;
    let mut all = answer(sessions.list(request.clone())).await?;
    let mut seen: BTreeSet<_> = all.sessions.iter().map(|session| session.id.clone()).collect();
    while all.sessions.len() < limit && !all.next.is_empty() {
        let page =
            answer(sessions.list(ListSessionsRequest { after: all.next.clone(), ..request.clone() })).await?;
        all.sessions.extend(page.sessions.into_iter().filter(|session| seen.insert(session.id.clone())));
        all.missing.retain(|unheard| !page.missing.contains(unheard));
        all.missing.extend(page.missing);
        // Several gateways of an earlier release can fill the same page again.
        all.next = if page.next == all.next { String::new() } else { page.next };
    }
    all.sessions.truncate(limit);
    Ok(all)
}
