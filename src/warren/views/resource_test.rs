//! Output of `warren resources test`: each agent's attempt to connect to the resource.

use std::time::Duration;

use serde::Serialize;
use warren_api::v1;

use crate::output::TableRow;

#[derive(Debug, Serialize)]
pub(crate) struct ProbeResultView {
    agent_id: String,
    agent_name: String,
    result: String,
    message: String,
    duration_us: Option<u64>,
}

impl ProbeResultView {
    /// Returns whether the agent was not tested because it has no tunnel to this gateway.
    pub(crate) fn has_no_tunnel(&self) -> bool {
        self.result == "no_tunnel"
    }

    pub(crate) fn is_login_failure(&self) -> bool {
        matches!(self.result.as_str(), "login_failed" | "secret_not_allowed")
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.result == "ok"
    }
}

impl From<v1::ProbeResult> for ProbeResultView {
    fn from(probe: v1::ProbeResult) -> Self {
        let v1::ProbeResult {
            agent_id,
            agent_name,
            result,
            message,
            duration,
        } = probe;
        let duration = duration.and_then(|duration| Duration::try_from(duration).ok());
        let duration_us = duration.and_then(|duration| duration.as_micros().try_into().ok());
        Self {
            agent_id,
            agent_name,
            result,
            message,
            duration_us,
        }
    }
}

impl TableRow for ProbeResultView {
    const COLUMNS: &'static [&'static str] = &["AGENT", "RESULT", "DURATION", "DETAIL"];

    fn cells(&self) -> Vec<String> {
        let duration = self
            .duration_us
            .map(|us| format!("{:.1} ms", us as f64 / 1_000.0))
            .unwrap_or_default();
        vec![
            self.agent_name.clone(),
            self.result.clone(),
            duration,
            self.message.clone(),
        ]
    }
}
