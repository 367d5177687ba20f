//! Output of `warren groups`.

use serde::Serialize;
use warren_api::enum_names::{ApiEnum, label};
use warren_api::v1;

use super::{
    ConditionView, DisplayTime, ResourceDetails, condition::render_conditions, member::MemberView,
    metadata::MetadataView, non_empty, tunnel::TunnelView,
};
use crate::output::{TableRow, TextPage, View};

#[derive(Debug, Serialize)]
pub(crate) struct GroupView {
    id: String,
    name: String,
    customer: Option<String>,
    state: String,
    reason: String,
    message: String,
    agents: u32,
    expected_agents: Option<u32>,
    #[serde(flatten)]
    metadata: MetadataView,
    created: DisplayTime,
}

/// The output of `groups status`. Scripts depend on these field names.
#[derive(Debug, Serialize)]
pub(crate) struct GroupStatusView {
    group: String,
    group_id: String,
    state: String,
    /// A machine-readable reason code.
    reason: String,
    message: String,
    since: DisplayTime,
    leader: Option<String>,
    revision: u64,
    quorum: bool,
    term: u64,
    bandwidth: Option<String>,
    expected_agents: Option<u32>,
    #[serde(flatten)]
    metadata: MetadataView,
    members: Vec<MemberView>,
    resources: Vec<ResourceDetails>,
    conditions: Vec<ConditionView>,
    gateway_conditions: Vec<ConditionView>,
}

impl From<v1::Group> for GroupView {
    fn from(group: v1::Group) -> Self {
        let state = group.state().json_name();
        let v1::Group {
            id,
            name,
            customer,
            create_time,
            agents,
            reason,
            message,
            ..
        } = group;
        let created = DisplayTime::from(create_time);
        let expected_agents = Some(group.expected_agents).filter(|count| *count > 0);
        let metadata = MetadataView::new(group.display_name, group.external_id, group.labels);
        Self {
            id,
            name,
            customer: non_empty(customer),
            state,
            reason,
            message,
            agents,
            expected_agents,
            metadata,
            created,
        }
    }
}

impl From<v1::GroupStatus> for GroupStatusView {
    fn from(status: v1::GroupStatus) -> Self {
        // The name alone is ambiguous if several customers use it.
        let group = status
            .resources
            .first()
            .map_or(&status.group_id, |resource| &resource.group)
            .clone();
        Self {
            state: status.state().json_name(),
            conditions: ConditionView::list(&status.conditions, &group, ""),
            gateway_conditions: ConditionView::list(&status.gateway_conditions, &group, ""),
            group: status.group,
            group_id: status.group_id,
            reason: status.reason,
            message: status.message,
            since: DisplayTime::from(status.since_time),
            leader: non_empty(status.leader),
            revision: status.revision,
            quorum: status.quorum,
            term: status.term,
            bandwidth: status.bandwidth,
            expected_agents: Some(status.expected_agents).filter(|count| *count > 0),
            metadata: MetadataView::new(status.display_name, status.external_id, status.labels),
            members: status
                .members
                .into_iter()
                .map(|member| MemberView::new(member, &group))
                .collect(),
            resources: status
                .resources
                .into_iter()
                .map(ResourceDetails::from)
                .collect(),
        }
    }
}

impl GroupView {
    fn describe_agents(&self) -> String {
        self.expected_agents.map_or_else(
            || self.agents.to_string(),
            |expected| format!("{} of {expected}", self.agents),
        )
    }
}

impl TableRow for GroupView {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "NAME",
        "CUSTOMER",
        "STATE",
        "AGENTS",
        "CREATED",
        "DISPLAY NAME",
        "EXTERNAL ID",
        "LABELS",
    ];

    fn cells(&self) -> Vec<String> {
        self.metadata.append_cells(vec![
            self.id.clone(),
            self.name.clone(),
            self.customer.clone().unwrap_or_default(),
            label(&self.state),
            self.describe_agents(),
            self.created.relative(),
        ])
    }
}

impl View for GroupView {
    fn render(&self, page: &mut TextPage) {
        page.field("id", &self.id);
        page.field("name", &self.name);
        self.metadata.render(page);
        page.field("customer", self.customer.as_deref().unwrap_or("none"));
        page.field(
            "state",
            state_with_reason(&label(&self.state), &self.message),
        );
        page.field("agents", self.describe_agents());
        page.field("created", self.created.absolute_and_relative());
    }
}

impl View for GroupStatusView {
    fn render(&self, page: &mut TextPage) {
        page.field("group", format!("{} ({})", self.group, self.group_id));
        self.metadata.render(page);
        page.field(
            "state",
            state_with_reason(&label(&self.state), &self.message),
        );
        page.field("since", self.since.absolute_and_relative());
        page.field("leader", self.leader_name());
        page.field("revision", self.revision);
        let quorum = match self.quorum {
            true => "yes",
            false if self.members.is_empty() => {
                "no (the group cannot be configured until an agent enrolls)"
            }
            false if self.state == v1::GroupState::Down.json_name() => "no",
            false => "no (sessions continue, but the configuration cannot be changed)",
        };
        page.field("quorum", quorum);
        page.field(
            "expected agents",
            self.expected_agents
                .map(|count| count.to_string())
                .unwrap_or_default(),
        );
        let of_agents = self.members.iter().filter_map(|member| {
            member
                .bandwidth
                .as_ref()
                .map(|limit| format!("{limit} for agent {}", member.name))
        });
        let limits: Vec<_> = self.bandwidth.iter().cloned().chain(of_agents).collect();
        if !limits.is_empty() {
            page.field("bandwidth", limits.join("; "));
        }
        page.table(
            MemberView::COLUMNS,
            self.members.iter().map(MemberView::cells),
        );
        if !self.resources.is_empty() {
            page.table(
                ResourceDetails::COLUMNS,
                self.resources.iter().map(TableRow::cells),
            );
        }
        let tunnels = self.members.iter().flat_map(|member| {
            member
                .tunnel_stats
                .iter()
                .map(|tunnel| tunnel.cells(&member.name))
        });
        let tunnels: Vec<_> = tunnels.collect();
        if !tunnels.is_empty() {
            page.table(TunnelView::COLUMNS, tunnels);
        }
        let problems: Vec<_> = self
            .members
            .iter()
            .flat_map(MemberView::problem_rows)
            .collect();
        if !problems.is_empty() {
            page.table(&["AGENT", "CHECK", "STATUS", "SINCE", "DETAIL"], problems);
        }
        render_conditions(page, "gateway", &self.gateway_conditions);
        render_conditions(page, "group", &self.conditions);
        for member in &self.members {
            render_conditions(
                page,
                &format!("agent {} ({})", member.name, member.id),
                &member.conditions,
            );
        }
        // A group that cannot serve would repeat its condition for every resource.
        if self.state != v1::GroupState::Down.json_name() {
            self.resources
                .iter()
                .for_each(|resource| resource.render_notes(page));
        }
    }
}

fn state_with_reason(state: &str, reason: &str) -> String {
    if reason.is_empty() {
        state.to_owned()
    } else {
        format!("{state}: {reason}")
    }
}

impl GroupStatusView {
    fn leader_name(&self) -> String {
        let Some(id) = &self.leader else {
            return "none".into();
        };
        let name = self
            .members
            .iter()
            .find(|member| member.id == *id)
            .map(|member| member.name.as_str());
        name.map_or_else(|| id.clone(), |name| format!("{name} ({id})"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn status() -> GroupStatusView {
        let health = v1::Health {
            status: v1::HealthStatus::Down.into(),
            since_time: warren_api::time::from_millis(5),
            message: "refused".into(),
        };
        let problem = v1::ResourceHealth {
            agent_id: "agt-1".into(),
            resource: "db".into(),
            health: Some(health),
        };
        let member = v1::GroupMember {
            id: "agt-1".into(),
            name: "site-a".into(),
            status: v1::AgentStatus::Active.into(),
            role: v1::MemberRole::Leader.into(),
            revision: 7,
            tunnels: 2,
            weight: 100,
            certificate_expire_time: warren_api::time::from_seconds(60),
            problems: vec![problem],
            ..Default::default()
        };
        let resource = v1::ResourceView {
            name: "db".into(),
            listen: "127.0.0.1:5".into(),
            ..Default::default()
        };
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
        GroupStatusView::from(status)
    }

    #[test]
    fn status_json_has_stable_fields() {
        let value = serde_json::to_value(status()).unwrap();
        for key in [
            "group",
            "state",
            "leader",
            "revision",
            "quorum",
            "members",
            "resources",
        ] {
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
    fn missing_leader_is_null_in_json_and_none_in_table() {
        let status = GroupStatusView {
            leader: None,
            ..status()
        };
        assert_eq!(
            serde_json::to_value(&status).unwrap()["leader"],
            Value::Null
        );
        let mut page = TextPage::new(false);
        status.render(&mut page);
        assert!(page.finish().contains("leader    none\n"));
    }

    #[test]
    fn lost_quorum_is_explained() {
        let render = |status: &GroupStatusView| {
            let mut page = TextPage::new(false);
            status.render(&mut page);
            page.finish()
        };
        let lost = GroupStatusView {
            quorum: false,
            ..status()
        };
        assert!(render(&lost).contains("quorum    no (sessions continue"));
        let empty = GroupStatusView {
            members: Vec::new(),
            ..lost
        };
        assert!(render(&empty).contains("until an agent enrolls"));
    }

    #[test]
    fn table_shows_leader_name_and_problems() {
        let mut page = TextPage::new(false);
        status().render(&mut page);
        let text = page.finish();
        assert!(text.contains("leader    site-a (agt-1)"), "{text}");
        assert!(text.contains("refused"), "{text}");
    }
}
