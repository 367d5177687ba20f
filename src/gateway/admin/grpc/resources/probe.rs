//! Tests a resource by probing it from every agent in its group.

use std::{collections::BTreeMap, time::Duration};

use warren_api::v1::{ProbeResult, TestResourceRequest, TestResourceResponse};
use warren_core::{id::Name, text::cut_short};

use crate::{api::Api, error::Problem};

const NO_TUNNEL: &str = "no_tunnel";
/// Maximum length of an agent's message, in bytes.
const DETAIL_MAX: usize = 500;
/// Caps the duration that an agent reports. Very large values cannot be encoded as JSON.
const DURATION_MAX: Duration = Duration::from_secs(3_600);

impl Api {
    pub(crate) async fn test_resource(
        &self,
        asked: TestResourceRequest,
    ) -> Result<TestResourceResponse, Problem> {
        let group = self.find_group(&asked.group).await?;
        let name: Name = crate::validate::parse("name", &asked.name)?;
        let view = self.seen(&group).await?;
        if !view.resources.contains_key(&name) {
            return Err(Problem::unknown("resource", name.as_str()));
        }
        let mut looks: BTreeMap<_, _> =
            self.context.registry.look(group.id, &name).await.into_iter().collect();
        let results = view.members.iter().map(|(id, member)| {
            let (agent_id, agent_name) = (id.to_string(), member.name.clone());
            let Some(found) = looks.remove(id) else {
                let message = "the agent is not connected to this gateway".to_owned();
                return ProbeResult {
                    agent_id,
                    agent_name,
                    result: NO_TUNNEL.to_owned(),
                    message,
                    duration: None,
                };
            };
            // The agent's result is untrusted, so accept only a short identifier.
            let is_word = found.result.len() <= 20
                && found.result.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
            let result = if is_word { found.result } else { "unknown".to_owned() };
            let message = cut_short(&found.detail, DETAIL_MAX).into();
            let duration = Duration::from_micros(found.duration_us).min(DURATION_MAX).try_into().ok();
            ProbeResult { agent_id, agent_name, result, message, duration }
        });
        Ok(TestResourceResponse { results: results.collect() })
    }
}
