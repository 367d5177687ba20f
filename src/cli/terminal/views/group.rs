//! Output of `warren groups`.

use warren_api::{enum_names::ApiEnum, v1};

use super::{
    condition::{AdviceSubject, render_conditions},
    format_labels,
    member::{TUNNEL_COLUMNS, problem_rows, tunnel_rows},
    or, render_metadata,
};
use crate::{
    output::{TableRow, TextPage, View, cells},
    timestamp::{long_time, short_time},
};

/// Returns `CUSTOMER/GROUP`, or only the name of a group that has no customer.
pub fn qualified_group_name(group: &v1::Group) -> String {
    if group.customer.is_empty() {
        group.name.clone()
    } else {
        format!("{}/{}", group.customer, group.name)
    }
}

impl TableRow for v1::Group {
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
        cells![
            self.id,
            self.name,
            self.customer,
            self.state().label(),
            describe_size(self),
            short_time(self.create_time),
            self.display_name,
            self.external_id,
            format_labels(&self.labels)
        ]
    }
}

impl View for v1::Group {
    fn render(&self, page: &mut TextPage) {
        page.field("id", &self.id);
        page.field("name", &self.name);
        render_metadata(page, &self.display_name, &self.external_id, &self.labels);
        page.field("customer", or(&self.customer, "none"));
        page.field("state", describe_state(self.state(), &self.message));
        page.field("agents", describe_size(self));
        page.field("created", long_time(self.create_time));
    }
}

impl View for v1::GroupStatus {
    fn render(&self, page: &mut TextPage) {
        page.field("group", format!("{} ({})", self.group, self.group_id));
        render_metadata(page, &self.display_name, &self.external_id, &self.labels);
        page.field("state", describe_state(self.state(), &self.message));
        page.field("since", long_time(self.since_time));
        page.field("leader", describe_leader(self));
        page.field("revision", self.revision);
        page.field("quorum", describe_quorum(self));
        if self.expected_agents > 0 {
            page.field("expected agents", self.expected_agents);
        }
        page.field("bandwidth", describe_bandwidth(self));

        page.rows(&self.members);
        if !self.resources.is_empty() {
            page.table(
                v1::Resource::COLUMNS,
                self.resources.iter().map(TableRow::cells),
            );
        }

        let tunnels: Vec<_> = self.members.iter().flat_map(tunnel_rows).collect();
        if !tunnels.is_empty() {
            page.table(TUNNEL_COLUMNS, tunnels);
        }

        let problems: Vec<_> = self.members.iter().flat_map(problem_rows).collect();
        if !problems.is_empty() {
            page.table(&["AGENT", "CHECK", "STATUS", "SINCE", "DETAIL"], problems);
        }

        render_group_conditions(page, self);
    }
}

fn render_group_conditions(page: &mut TextPage, status: &v1::GroupStatus) {
    // The name alone is ambiguous if several customers use it.
    let group = status
        .resources
        .first()
        .map_or(&status.group_id, |resource| &resource.group);

    render_conditions(
        page,
        "gateway",
        &status.gateway_conditions,
        AdviceSubject::Group(group),
    );
    render_conditions(
        page,
        "group",
        &status.conditions,
        AdviceSubject::Group(group),
    );
    for member in &status.members {
        let title = format!("agent {} ({})", member.name, member.id);
        let subject = AdviceSubject::Agent {
            group,
            id: &member.id,
        };
        render_conditions(page, &title, &member.conditions, subject);
    }

    // A resource that shares the group's state would repeat its condition.
    for resource in &status.resources {
        let has_own_condition = resource
            .conditions
            .iter()
            .any(|condition| !status.conditions.contains(condition));
        if has_own_condition {
            resource.render_notes(page);
        }
    }
}

fn describe_size(group: &v1::Group) -> String {
    match group.expected_agents {
        0 => group.agents.to_string(),
        expected => format!("{} of {expected}", group.agents),
    }
}

pub fn describe_state(state: v1::ServiceState, message: &str) -> String {
    match message {
        "" => state.label(),
        _ => format!("{}: {message}", state.label()),
    }
}

fn describe_leader(status: &v1::GroupStatus) -> String {
    match status
        .members
        .iter()
        .find(|member| member.id == status.leader)
    {
        Some(leader) => format!("{} ({})", leader.name, leader.id),
        None => or(&status.leader, "none").to_owned(),
    }
}

fn describe_quorum(status: &v1::GroupStatus) -> &'static str {
    match status.quorum {
        true => "yes",
        false if status.members.is_empty() => {
            "no (the group cannot be configured until an agent enrolls)"
        }
        false
            if matches!(
                status.state(),
                v1::ServiceState::Down
                    | v1::ServiceState::Paused
                    | v1::ServiceState::Locked
                    | v1::ServiceState::Disabled
                    | v1::ServiceState::Unknown
            ) =>
        {
            "no"
        }
        false => "no (sessions continue, but the configuration cannot be changed)",
    }
}

fn describe_bandwidth(status: &v1::GroupStatus) -> String {
    let mut limits = Vec::from_iter(status.bandwidth.clone());
    for member in &status.members {
        if let Some(limit) = &member.bandwidth {
            limits.push(format!("{limit} for agent {}", member.name));
        }
    }
    limits.join("; ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status() -> v1::GroupStatus {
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
        let resource = v1::Resource {
            name: "db".into(),
            listen: Some("127.0.0.1:5".into()),
            ..Default::default()
        };
        v1::GroupStatus {
            group: "demo".into(),
            state: v1::ServiceState::Healthy.into(),
            leader: "agt-1".into(),
            revision: 7,
            quorum: true,
            members: vec![member],
            resources: vec![resource],
            ..Default::default()
        }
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
            "tunnels": 2, "sessions": 0, "weight": 100, "certificate_expire_time": "1970-01-01T00:01:00Z"});
        for (key, expected) in contract.as_object().unwrap() {
            assert_eq!(member.get(key), Some(expected), "{key}");
        }
        assert_eq!(
            value["members"][0]["problems"][0]["health"]["status"],
            "down"
        );
    }

    #[test]
    fn missing_leader_is_empty_in_json_and_none_in_table() {
        let status = v1::GroupStatus {
            leader: String::new(),
            ..status()
        };
        assert_eq!(serde_json::to_value(&status).unwrap()["leader"], "");
        let mut page = TextPage::plain();
        status.render(&mut page);
        assert!(page.finish().contains("leader    none\n"));
    }

    #[test]
    fn lost_quorum_is_explained() {
        let render = |status: &v1::GroupStatus| {
            let mut page = TextPage::plain();
            status.render(&mut page);
            page.finish()
        };
        let lost = v1::GroupStatus {
            quorum: false,
            ..status()
        };
        assert!(render(&lost).contains("quorum    no (sessions continue"));
        let empty = v1::GroupStatus {
            members: Vec::new(),
            ..lost
        };
        assert!(render(&empty).contains("until an agent enrolls"));
    }

    #[test]
    fn table_shows_leader_name_and_problems() {
        let mut page = TextPage::plain();
        status().render(&mut page);
        let text = page.finish();
        assert!(text.contains("leader    site-a (agt-1)"), "{text}");
        assert!(text.contains("refused"), "{text}");
    }
}
