//! Output of `warren groups`.

use serde::Serialize;
use warren_api::enums::{ApiEnum, label};
use warren_api::v1;

use super::{Moment, Resource, member::Member, some};
use crate::output::{Page, Row, View};

#[derive(Debug, Serialize)]
pub(crate) struct Group {
    id: String,
    name: String,
    customer: Option<String>,
    state: String,
    reason: String,
    message: String,
    agents: u32,
    created: Moment,
}

/// The output of `groups status`. Scripts depend on these field names.
#[derive(Debug, Serialize)]
pub(crate) struct GroupStatus {
    group: String,
    group_id: String,
    state: String,
    /// A machine-readable reason code.
    reason: String,
    message: String,
    since: Moment,
    leader: Option<String>,
    revision: u64,
    quorum: bool,
    term: u64,
    members: Vec<Member>,
    resources: Vec<Resource>,
}

impl From<v1::Group> for Group {
    fn from(group: v1::Group) -> Self {
        let state = group.state().json_name();
        let v1::Group { id, name, customer, create_time, agents, reason, message, .. } = group;
        let created = Moment::from(create_time);
        Self { id, name, customer: some(customer), state, reason, message, agents, created }
    }
}

impl From<v1::GroupStatus> for GroupStatus {
    fn from(status: v1::GroupStatus) -> Self {
        Self {
            state: status.state().json_name(),
            group: status.group,
            group_id: status.group_id,
            reason: status.reason,
            message: status.message,
            since: Moment::from(status.since_time),
            leader: some(status.leader),
            revision: status.revision,
            quorum: status.quorum,
            term: status.term,
            members: status.members.into_iter().map(Member::from).collect(),
            resources: status.resources.into_iter().map(Resource::from).collect(),
        }
    }
}

impl Row for Group {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "CUSTOMER", "STATE", "AGENTS", "CREATED"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.name.clone(),
            self.customer.clone().unwrap_or_default(),
            label(&self.state),
            self.agents.to_string(),
            self.created.ago(),
        ]
    }
}

impl View for Group {
    fn page(&self, page: &mut Page) {
        page.field("id", &self.id);
        page.field("name", &self.name);
        page.field("customer", self.customer.as_deref().unwrap_or("none"));
        page.field("state", told(&label(&self.state), &self.message));
        page.field("agents", self.agents);
        page.field("created", self.created.full());
    }
}

impl View for GroupStatus {
    fn page(&self, page: &mut Page) {
        page.field("group", format!("{} ({})", self.group, self.group_id));
        page.field("state", told(&label(&self.state), &self.message));
        page.field("since", self.since.full());
        page.field("leader", self.leader_name());
        page.field("revision", self.revision);
        let quorum = match self.quorum {
            true => "yes",
            false if self.members.is_empty() => "no (the group cannot be configured until an agent enrolls)",
            false => "no (sessions continue, but the configuration cannot be changed)",
        };
        page.field("quorum", quorum);
        page.table(Member::COLUMNS, self.members.iter().map(Member::cells));
        if !self.resources.is_empty() {
            page.table(Resource::COLUMNS, self.resources.iter().map(Row::cells));
        }
        let troubles: Vec<_> = self.members.iter().flat_map(Member::told_troubles).collect();
        if !troubles.is_empty() {
            page.table(&["AGENT", "CHECK", "STATUS", "SINCE", "DETAIL"], troubles);
        }
    }
}

fn told(state: &str, reason: &str) -> String {
    if reason.is_empty() { state.to_owned() } else { format!("{state}: {reason}") }
}

impl GroupStatus {
    fn leader_name(&self) -> String {
        let Some(id) = &self.leader else { return "none".into() };
        let name = self.members.iter().find(|member| member.id == *id).map(|member| member.name.as_str());
        name.map_or_else(|| id.clone(), |name| format!("{name} ({id})"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn status() -> GroupStatus {
        let judged = v1::Health {
            status: v1::HealthStatus::Down.into(),
            since_time: warren_api::time::from_millis(5),
            message: "refused".into(),
        };
        let trouble =
            v1::ResourceHealth { agent_id: "agt-1".into(), resource: "db".into(), health: Some(judged) };
        let member = v1::GroupMember {
            id: "agt-1".into(),
            name: "site-a".into(),
            status: v1::AgentStatus::Active.into(),
            role: v1::MemberRole::Leader.into(),
            revision: 7,
            tunnels: 2,
            weight: 100,
            certificate_expire_time: warren_api::time::from_seconds(60),
            problems: vec![trouble],
            ..Default::default()
        };
        let resource =
            v1::ResourceView { name: "db".into(), listen: "127.0.0.1:5".into(), ..Default::default() };
        let status = v1::GroupStatus {
            group: "demo".into(),
            state: v1::GroupState::Healthy.into(),
            leader: "agt-1".into(),
            revision: 7,
            quorum: true,
            members: vec![member],
            resources: vec![resource],
            ..Default::default()
        };
        GroupStatus::from(status)
    }

    #[test]
    fn status_has_the_shape_of_the_contract() {
        let value = serde_json::to_value(status()).unwrap();
        for key in ["group", "state", "leader", "revision", "quorum", "members", "resources"] {
            assert!(!value[key].is_null(), "{key}");
        }
        let member = value["members"][0].as_object().unwrap();
        let contract = json!({"id": "agt-1", "name": "site-a", "status": "active", "role": "leader", "revision": 7,
            "tunnels": 2, "sessions": 0, "weight": 100, "certificate_expires": "1970-01-01T00:01:00Z"});
        for (key, expected) in contract.as_object().unwrap() {
            assert_eq!(member.get(key), Some(expected), "{key}");
        }
        assert_eq!(value["members"][0]["problems"][0]["status"], "down");
    }

    #[test]
    fn an_unknown_leader_is_null_for_programs_and_none_for_people() {
        let status = GroupStatus { leader: None, ..status() };
        assert_eq!(serde_json::to_value(&status).unwrap()["leader"], Value::Null);
        let mut page = Page::new(false);
        status.page(&mut page);
        assert!(page.finish().contains("leader    none\n"));
    }

    #[test]
    fn people_are_told_what_a_lost_quorum_means() {
        let told = |status: &GroupStatus| {
            let mut page = Page::new(false);
            status.page(&mut page);
            page.finish()
        };
        let lost = GroupStatus { quorum: false, ..status() };
        assert!(told(&lost).contains("quorum    no (sessions continue"));
        let empty = GroupStatus { members: Vec::new(), ..lost };
        assert!(told(&empty).contains("until an agent enrolls"));
    }

    #[test]
    fn people_see_names_and_troubles() {
        let mut page = Page::new(false);
        status().page(&mut page);
        let text = page.finish();
        assert!(text.contains("leader    site-a (agt-1)"), "{text}");
        assert!(text.contains("refused"), "{text}");
    }
}
