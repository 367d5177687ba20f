//! Fetches an agent's recent log lines, for users who cannot log in to its host.

use tonic::Code;
use warren_api::v1::{AgentLog, GetAgentLogRequest, LogRequest};
use warren_core::text::cut_short;

use crate::{api::Api, error::Problem};

const LINES_DEFAULT: u32 = 100;
const LINES_MAX: u32 = 1_000;
/// Maximum length of a returned line, in bytes. Agents are not trusted to limit it.
const LINE_MAX: usize = 4_200;

impl Api {
    pub(crate) async fn log_of(&self, asked: GetAgentLogRequest) -> Result<AgentLog, Problem> {
        let agent = self.find_agent(&asked.agent).await?;
        let limit = if asked.limit == 0 { LINES_DEFAULT } else { asked.limit.min(LINES_MAX) };
        let request = LogRequest { after: asked.after_line, limit, verbose: asked.debug };
        let answer = self.context.registry.log_of(agent.group, agent.id, request).await;
        let Some(answer) = answer else {
            let message = format!("agent `{}` is not connected to this gateway", agent.name);
            return Err(Problem::new(Code::Unavailable, "no_tunnel", message));
        };
        let answer = answer.map_err(|status| match status.code() {
            Code::PermissionDenied => {
                Problem::new(Code::PermissionDenied, "remote_logs_disabled", status.message())
            }
            _ => Problem::new(Code::Unavailable, "unreachable", status.message()),
        })?;
        let lines =
            answer.lines.iter().take(limit as usize).map(|line| cut_short(line, LINE_MAX).into_owned());
        Ok(AgentLog { lines: lines.collect(), last_line: answer.last })
    }
}
