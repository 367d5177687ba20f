//! `warren agents drain --wait`: polls until an agent has no open sessions.

use std::time::Duration;

use anyhow::bail;
use tokio::time::{sleep, timeout};
use warren_api::v1;
use warren_client::{AdminClient, with_deadline};
use warren_terminal::{exit::Exit, output::print_stderr};

use crate::commands::polling::POLL_INTERVAL;

/// The largest page that the gateway returns.
const PAGE_SIZE: u32 = 1_000;

/// Waits until no gateway has an open session on the agent, and prints progress to stderr.
///
/// # Errors
/// Fails if `limit` passes first, or if the gateway rejects the request. Connection errors are
/// retried.
pub(super) async fn until_drained(
    api: &AdminClient,
    id: &str,
    name: &str,
    limit: Option<Duration>,
) -> anyhow::Result<()> {
    let request = v1::ListSessionsRequest {
        agent: id.to_owned(),
        page_size: PAGE_SIZE,
        omit_attempts: true,
        ..Default::default()
    };
    let mut reported: Option<String> = None;
    let poll = async {
        let mut was_idle = false;
        loop {
            let pending = match with_deadline(api.sessions().list(request.clone())).await {
                Ok(list) => describe_pending(&list),
                Err(error) if error.exit_code() == Exit::Unreachable => Some(format!(
                    "failed to count open sessions: {}",
                    error.message()
                )),
                Err(error) => return Err(error.into()),
            };
            // Other gateways may learn of the drain a moment later, so one empty result is not
            // enough.
            if pending.is_none() && was_idle {
                return anyhow::Ok(());
            }
            was_idle = pending.is_none();
            if let Some(pending) = pending.as_ref().filter(|_| pending != reported) {
                print_stderr(format_args!("Waiting for {name} to drain: {pending}"));
            }
            reported = pending;
            sleep(POLL_INTERVAL).await;
        }
    };
    let result = timeout(limit.unwrap_or(Duration::MAX), poll).await;
    result.unwrap_or_else(|_| {
        let reason = reported
            .map(|pending| format!(" ({pending})"))
            .unwrap_or_default();
        bail!(
            "timed out waiting for agent {name} to drain{reason}; the agent will continue draining"
        )
    })
}

/// Describes why the agent cannot be considered drained yet.
fn describe_pending(list: &v1::ListSessionsResponse) -> Option<String> {
    let open = match list.sessions.len() {
        0 => None,
        1 => Some("1 open session".to_owned()),
        count if count >= PAGE_SIZE as usize => Some(format!("at least {count} open sessions")),
        count => Some(format!("{count} open sessions")),
    };
    let unknown = list.unreachable.iter().map(|peer| {
        format!(
            "cannot count sessions on unreachable gateway {}",
            peer.gateway
        )
    });
    let parts: Vec<_> = open.into_iter().chain(unknown).collect();
    (!parts.is_empty()).then(|| parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_is_not_drained_while_a_gateway_is_unreachable() {
        let mut list = v1::ListSessionsResponse::default();
        assert_eq!(describe_pending(&list), None);
        list.unreachable.push(v1::UnreachableGateway {
            gateway: "gw-2".into(),
            ..Default::default()
        });
        assert_eq!(
            describe_pending(&list).unwrap(),
            "cannot count sessions on unreachable gateway gw-2"
        );
        list.sessions = vec![v1::Session::default(); 2];
        assert!(
            describe_pending(&list)
                .unwrap()
                .starts_with("2 open sessions, cannot count")
        );
    }
}
