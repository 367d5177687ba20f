//! Finds the callers' sessions that a drill stalls when it disconnects their agent.

use std::time::Duration;

use serde::Serialize;
use warren_api::v1;
use warren_core::settings::config_reader::parse_duration;

use crate::{client::AdminClient, commands::sessions::paginate, output::print_stderr};

/// Maximum number of sessions that are listed for each agent.
const MAX_SESSIONS: u32 = 1_000;
/// Maximum number of sessions that are printed for each agent. The JSON report has all that were
/// listed.
const MAX_PRINTED: usize = 20;

/// An open session of an agent that the drill disconnects.
#[derive(Debug, Serialize)]
pub(super) struct StalledSession {
    id: String,
    resource: String,
    agent_id: String,
    agent_name: String,
    caller_name: String,
    caller_address: String,
    /// Whether the outage outlasts the resource's resume timeout, so that the session is reset.
    reset: bool,
}

/// Prints the agent's open sessions, on all resources, that are not in `known` yet, and adds them
/// to it.
pub(super) async fn announce(
    api: &AdminClient,
    status: &v1::GroupStatus,
    member: &v1::GroupMember,
    outage: Duration,
    known: &mut Vec<StalledSession>,
) -> anyhow::Result<()> {
    let request = v1::ListSessionsRequest {
        group: status.group_id.clone(),
        agent: member.id.clone(),
        page_size: MAX_SESSIONS,
        omit_attempts: true,
        ..Default::default()
    };
    let list = paginate::list_all(&mut api.sessions(), request).await?;
    for v1::UnreachableGateway { gateway, message } in &list.unreachable {
        print_stderr(format_args!(
            "warning: sessions on gateway {gateway} are not included: {message}"
        ));
    }
    let is_new = |session: &v1::Session| known.iter().all(|other| other.id != session.id);
    let new = list.sessions.into_iter().filter(is_new).map(|session| {
        let resource = status
            .resources
            .iter()
            .find(|resource| resource.name == session.resource);
        let resume_timeout =
            resource.and_then(|resource| parse_duration(resource.resume_timeout.as_deref()?));
        StalledSession {
            id: session.id,
            resource: session.resource,
            agent_id: member.id.clone(),
            agent_name: member.name.clone(),
            caller_name: session.caller_name,
            caller_address: session.caller_address,
            reset: resume_timeout.is_some_and(|limit| limit <= outage),
        }
    });
    let new: Vec<_> = new.collect();
    if !new.is_empty() {
        print_stderr(format_args!(
            "warning: disconnecting {} will stall these open sessions for {}s or more, and data that callers \
             send meanwhile will reach the target late:",
            member.name,
            outage.as_secs()
        ));
    }
    for StalledSession {
        id,
        resource,
        caller_name,
        caller_address,
        reset,
        ..
    } in new.iter().take(MAX_PRINTED)
    {
        let caller = [caller_name.as_str(), caller_address.as_str()].join(" ");
        let note = if *reset { " (will be reset)" } else { "" };
        print_stderr(format_args!(
            "  session {id} to {resource} from {}{note}",
            caller.trim()
        ));
    }
    if new.len() > MAX_PRINTED {
        print_stderr(format_args!(
            "  and {} more (see `warren sessions list --agent {}`)",
            new.len() - MAX_PRINTED,
            member.id
        ));
    }
    known.extend(new);
    Ok(())
}
