//! Looks up a resource's group and open sessions before a command acts on it.

use std::io::{IsTerminal, stdin};

use warren_api::v1;
use warren_client::{AdminClient, with_deadline};
use warren_terminal::{exit::CliError, output::confirm};

/// Maximum number of open sessions counted for the confirmation prompt.
const MAX_SESSIONS_COUNTED: u32 = 1_000;

/// Returns whether to proceed with deleting a resource. Prompts only if stdin is a terminal and the
/// resource has open sessions.
pub(super) async fn confirm_delete(
    api: &AdminClient,
    group: &str,
    resource: &str,
) -> anyhow::Result<bool> {
    let request = v1::ListSessionsRequest {
        group: group.to_owned(),
        resource: resource.to_owned(),
        page_size: MAX_SESSIONS_COUNTED,
        ..Default::default()
    };
    let open_sessions = if stdin().is_terminal() {
        with_deadline(api.sessions().list(request))
            .await?
            .sessions
            .len()
    } else {
        0
    };
    let message = format_args!(
        "Open sessions: {open_sessions}. These sessions will continue, but new connections will be refused."
    );
    Ok(open_sessions == 0
        || confirm(
            format_args!("{message}\nDelete resource {resource}? Type yes to confirm"),
            true,
        )?)
}

/// Returns `explicit`, or else the only group that has a resource with this name.
pub(super) async fn resolve_group(
    api: &AdminClient,
    explicit: Option<String>,
    resource: &str,
) -> anyhow::Result<String> {
    if let Some(group) = explicit {
        return Ok(group);
    }

    let response = with_deadline(api.resources().list(v1::ListResourcesRequest::default())).await?;
    let groups: Vec<_> = response
        .resources
        .into_iter()
        .filter(|view| view.name == resource)
        .map(|view| view.group)
        .collect();

    match <[String; 1]>::try_from(groups) {
        Ok([group]) => Ok(group),
        Err(groups) if groups.is_empty() => Err(CliError::not_found(format!(
            "resource `{resource}` not found in any group; run `warren resources list` to see all resources"
        ))
        .into()),
        Err(groups) => {
            let message = format!(
                "resource `{resource}` exists in several groups ({}); specify one with --group",
                groups.join(", ")
            );
            Err(CliError::usage(message).into())
        }
    }
}
