//! Tries of a resource through every member of its group.

use std::collections::BTreeMap;

use warren_core::{id::Name, text::cut_short};
use warren_wire::v1::{TestResourceRequest, TestResourceResponse, Trial};

use super::{Api, error::Problem};

const NO_TUNNEL: &str = "no_tunnel";
/// The longest reason that is passed on, bytes.
const DETAIL_MAX: usize = 500;

impl Api {
    pub(super) async fn test_resource(
        &self,
        asked: TestResourceRequest,
    ) -> Result<TestResourceResponse, Problem> {
        let group = self.find_group(&asked.group).await?;
        let name: Name = asked.name.parse()?;
        let view = self.seen(&group).await?;
        if !view.resources.contains_key(&name) {
            return Err(Problem::unknown("resource", name.as_str()));
        }
        let mut looks: BTreeMap<_, _> =
            self.context.registry.look(group.id, &name).await.into_iter().collect();
        let trials = view.members.iter().map(|(id, member)| {
            let (member, member_name) = (id.to_string(), member.name.clone());
            let Some(found) = looks.remove(id) else {
                let detail = "the agent is not connected to this gateway".to_owned();
                return Trial { member, member_name, result: NO_TUNNEL.to_owned(), detail, took_us: 0 };
            };
            // An agent may say anything.
            let is_word = found.result.len() <= 20
                && found.result.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
            let result = if is_word { found.result } else { "unknown".to_owned() };
            let detail = cut_short(&found.detail, DETAIL_MAX).into();
            Trial { member, member_name, result, detail, took_us: found.duration_us }
        });
        Ok(TestResourceResponse { trials: trials.collect() })
    }
}
