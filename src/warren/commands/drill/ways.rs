//! Selects the resources that a drill opens test sessions to.

use std::sync::Arc;

use warren_api::{convert::read_type, v1};
use warren_core::config::{ResourceType, Speaks};

use crate::exit::Failure;

/// MySQL blocks a host after 100 connections that do not log in.
const MYSQL: &str = ":3306";

#[derive(Debug)]
pub(super) struct Ways {
    pub(super) used: Arc<[Way]>,
    /// The name of each skipped resource, with the reason.
    pub(super) spared: Vec<(String, &'static str)>,
}

#[derive(Debug)]
pub(super) struct Way {
    pub(super) name: String,
    /// `GROUP_ID/NAME`, as used to open a session.
    pub(super) path: String,
    /// Whether the test must send a request. For HTTP, opening a session does not involve an agent.
    pub(super) is_http: bool,
}

impl Ways {
    pub(super) fn of(status: &v1::GroupStatus, named: &[String]) -> Result<Self, Failure> {
        let all = &status.resources;
        if let Some(name) = named.iter().find(|name| !all.iter().any(|resource| resource.name == **name)) {
            return Err(Failure::not_found(format!("resource `{name}` not found in group {}", status.group)));
        }
        let (mut used, mut spared) = (Vec::new(), Vec::new());
        for resource in all.iter().filter(|resource| named.is_empty() || named.contains(&resource.name)) {
            match unfit(resource, !named.is_empty()) {
                Some(why) => spared.push((resource.name.clone(), why)),
                None => used.push(Way {
                    name: resource.name.clone(),
                    path: format!("{}/{}", status.group_id, resource.name),
                    is_http: protocol_of(resource) == Some(Speaks::Http),
                }),
            }
        }
        if used.is_empty() {
            let why: Vec<_> = spared.iter().map(|(name, why)| format!("{name}: {why}")).collect();
            let why = if why.is_empty() { "the group has no resources".to_owned() } else { why.join("; ") };
            let message = format!("no resource in group {} can be used for a drill ({why})", status.group);
            return Err(Failure::usage(message));
        }
        Ok(Self { used: used.into(), spared })
    }
}

fn protocol_of(resource: &v1::ResourceView) -> Option<Speaks> {
    read_type(resource.r#type).ok().flatten().and_then(ResourceType::protocol)
}

fn unfit(resource: &v1::ResourceView, is_named: bool) -> Option<&'static str> {
    if matches!(protocol_of(resource), Some(Speaks::Login(_))) {
        Some("requires a database login")
    } else if resource.healthy_agents == 0 {
        Some("not reachable from any agent")
    } else if resource.target.ends_with(MYSQL) && !is_named {
        Some("MySQL blocks hosts that repeatedly connect without logging in")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Exit;

    #[test]
    fn targets_that_a_drill_would_harm_are_spared_unless_they_are_named() {
        let resource = |name: &str, target: &str| v1::ResourceView {
            name: name.into(),
            target: target.into(),
            healthy_agents: 2,
            ..Default::default()
        };
        let login =
            v1::ResourceView { r#type: v1::ResourceType::Postgres.into(), ..resource("orders", "db:5432") };
        let away = v1::ResourceView { healthy_agents: 0, ..resource("old", "x:1") };
        let resources = vec![resource("files", "nas:22"), resource("shop", "db:3306"), login, away];
        let status = v1::GroupStatus { group: "site".into(), resources, ..Default::default() };
        let ways =
            |named: &[&str]| Ways::of(&status, &named.iter().map(ToString::to_string).collect::<Vec<_>>());
        let names = |ways: &Ways| ways.used.iter().map(|way| way.name.clone()).collect::<Vec<_>>();
        let all = ways(&[]).unwrap();
        assert_eq!((names(&all), all.spared.len()), (vec!["files".to_owned()], 3));
        assert_eq!(names(&ways(&["shop"]).unwrap()), ["shop"]);
        assert_eq!(ways(&["nothing"]).unwrap_err().exit(), Exit::Failed);
        for wrong in ["orders", "old"] {
            assert_eq!(ways(&[wrong]).unwrap_err().exit(), Exit::Usage);
        }
    }
}
