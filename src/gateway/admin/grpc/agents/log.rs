//! Fetches an agent's recent log lines, for users who cannot log in to its host.

use tonic::Code;
use warren_api::v1::{AgentLog, GetAgentLogRequest, LogRequest};
use warren_control::runtime;
use warren_core::message_formatting::truncate;
use warren_problem::Problem;

use crate::api::ScopedApi;

const DEFAULT_LINES: u32 = 100;
const MAX_LINES: u32 = 1_000;
/// Maximum length of a returned line, in bytes. Agents are not trusted to limit it.
const MAX_LINE_BYTES: usize = 4_200;

pub(crate) async fn fetch_agent_log(
    api: &ScopedApi,
    params: GetAgentLogRequest,
) -> Result<AgentLog, Problem> {
    let agent = api.find_agent(&params.agent).await?;
    let limit = if params.limit == 0 {
        DEFAULT_LINES
    } else {
        params.limit.min(MAX_LINES)
    };
    let request = LogRequest {
        after: params.after_line,
        limit,
        verbose: params.debug,
    };

    let response =
        runtime::fetch_agent_log(&api.context.registry, agent.group, agent.id, request).await;
    let Some(response) = response else {
        let message = format!("agent `{}` is not connected to this gateway", agent.name);
        return Err(Problem::unavailable("no_tunnel", message));
    };
    let response = response.map_err(|status| match status.code() {
        Code::PermissionDenied => {
            Problem::permission_denied("remote_logs_disabled", status.message())
        }
        _ => Problem::unavailable("unreachable", status.message()),
    })?;

    let lines = response
        .lines
        .iter()
        .take(limit as usize)
        .map(|line| truncate(line, MAX_LINE_BYTES).into_owned())
        .collect();
    Ok(AgentLog {
        lines,
        last_line: response.last,
    })
}
