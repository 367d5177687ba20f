//! `warren events list --follow`: polls for the events after a cursor, and prints each one once.

use std::time::Instant;

use tokio::time::sleep;
use warren_api::v1;
use warren_client::{AdminClient, with_deadline};
use warren_core::id::{CustomerId, GroupId};
use warren_terminal::output::{OutputFormat, TableRow, print};

use crate::commands::polling::{Outage, POLL_INTERVAL};

/// Prints a line for each event that matches `request`. Returns only on a lasting error.
pub(super) async fn run(
    api: &AdminClient,
    mut request: v1::ListLifecycleEventsRequest,
    format: OutputFormat,
) -> anyhow::Result<()> {
    replace_names_with_ids(api, &mut request).await?;
    if request.after.is_empty() {
        request.after = fetch_latest_id(api).await?;
    }
    request.newest_first = false;

    loop {
        let page = list_until_answered(api, &request).await?;
        for event in page.events {
            if format.is_table() {
                print(&event.cells().join("  "))?;
            } else {
                print(&serde_json::to_string(&event)?)?;
            }
            request.after = event.id;
        }

        if page.next_page_token.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn list_until_answered(
    api: &AdminClient,
    request: &v1::ListLifecycleEventsRequest,
) -> anyhow::Result<v1::ListLifecycleEventsResponse> {
    let mut outage = Outage::default();
    loop {
        match with_deadline(api.lifecycle_events().list(request.clone())).await {
            Ok(page) => return Ok(page),
            Err(error) => outage.record_failure(error, Instant::now())?,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A name stops resolving when its owner is deleted, and can then be reused.
async fn replace_names_with_ids(
    api: &AdminClient,
    request: &mut v1::ListLifecycleEventsRequest,
) -> anyhow::Result<()> {
    if !request.customer.is_empty() && request.customer.parse::<CustomerId>().is_err() {
        let customer = request.customer.clone();
        let get = v1::GetCustomerRequest { customer };
        request.customer = with_deadline(api.customers().get(get)).await?.id;
    }
    if !request.group.is_empty() && request.group.parse::<GroupId>().is_err() {
        let group = request.group.clone();
        let get = v1::GetGroupRequest { group };
        request.group = with_deadline(api.groups().get(get)).await?.id;
    }
    Ok(())
}

/// Returns an empty string if there are no events yet.
async fn fetch_latest_id(api: &AdminClient) -> anyhow::Result<String> {
    let request = v1::ListLifecycleEventsRequest {
        newest_first: true,
        page_size: 1,
        ..Default::default()
    };
    let mut page = with_deadline(api.lifecycle_events().list(request)).await?;
    Ok(page.events.pop().map(|event| event.id).unwrap_or_default())
}
