//! Selects the resources that a drill opens test sessions to.

use std::sync::Arc;

use warren_api::{enum_names::ApiEnum, v1};
use warren_core::config::{Protocol, ResourceType};

use crate::exit::CliError;

/// Targets on this port are skipped, because MySQL blocks a host after 100 connections that do not
/// log in.
const MYSQL_PORT_SUFFIX: &str = ":3306";

#[derive(Debug)]
pub(super) struct DrillTargets {
    pub(super) used: Arc<[DrillTarget]>,
    /// The name of each skipped resource, with the reason.
    pub(super) skipped: Vec<(String, &'static str)>,
}

#[derive(Debug)]
pub(super) struct DrillTarget {
    pub(super) name: String,
    /// `GROUP_ID/NAME`, as used to open a session.
    pub(super) path: String,
    /// Whether this is an HTTP resource. If so, the test must send a request, because only a
    /// request reaches an agent.
    pub(super) is_http: bool,
}

impl DrillTargets {
    pub(super) fn select(status: &v1::GroupStatus, requested: &[String]) -> Result<Self, CliError> {
        let all = &status.resources;
        if let Some(name) = requested
            .iter()
            .find(|name| !all.iter().any(|view| view.name == **name))
        {
            let message = format!("resource `{name}` not found in group {}", status.group);
            return Err(CliError::not_found(message));
        }
        let mut used = Vec::new();
        let mut skipped = Vec::new();
        for resource in all
            .iter()
            .filter(|view| requested.is_empty() || requested.contains(&view.name))
        {
            match skip_reason(resource, !requested.is_empty()) {
                Some(reason) => skipped.push((resource.name.clone(), reason)),
                None => used.push(DrillTarget {
                    name: resource.name.clone(),
                    path: format!("{}/{}", status.group_id, resource.name),
                    is_http: protocol_of(resource) == Some(Protocol::Http),
                }),
            }
        }
        if used.is_empty() {
            let reason: Vec<_> = skipped
                .iter()
                .map(|(name, reason)| format!("{name}: {reason}"))
                .collect();
            let reason = if reason.is_empty() {
                "the group has no resources".to_owned()
            } else {
                reason.join("; ")
            };
            let message = format!(
                "no resource in group {} can be used for a drill ({reason})",
                status.group
            );
            return Err(CliError::usage(message));
        }
        Ok(Self {
            used: used.into(),
            skipped,
        })
    }
}

fn protocol_of(resource: &v1::Resource) -> Option<Protocol> {
    let kind: ResourceType = resource.r#type().json_name().parse().ok()?;
    kind.protocol()
}

fn skip_reason(resource: &v1::Resource, is_requested: bool) -> Option<&'static str> {
    if matches!(protocol_of(resource), Some(Protocol::Login(_))) {
        Some("requires a database login")
    } else if resource.healthy_agents == 0 {
        Some("not reachable from any agent")
    } else if resource.max_sessions.is_some() {
        Some("test sessions would use up its session limit")
    } else if resource.resume_timeout.as_deref() == Some("0s") && !is_requested {
        Some("its sessions are reset by design when a tunnel breaks")
    } else if resource.target().ends_with(MYSQL_PORT_SUFFIX) && !is_requested {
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
    fn unsafe_targets_are_skipped_unless_requested() {
        let resource = |name: &str, target: &str| v1::Resource {
            name: name.into(),
            target: Some(target.into()),
            healthy_agents: 2,
            ..Default::default()
        };
        let login = v1::Resource {
            r#type: v1::ResourceType::Postgres.into(),
            ..resource("orders", "db:5432")
        };
        let unreachable = v1::Resource {
            healthy_agents: 0,
            ..resource("old", "x:1")
        };
        let resources = vec![
            resource("files", "nas:22"),
            resource("shop", "db:3306"),
            login,
            unreachable,
        ];
        let status = v1::GroupStatus {
            group: "site".into(),
            resources,
            ..Default::default()
        };
        let targets = |requested: &[&str]| {
            DrillTargets::select(
                &status,
                &requested
                    .iter()
                    .map(ToString::to_string)
                    .collect::<Vec<_>>(),
            )
        };
        let names = |targets: &DrillTargets| {
            targets
                .used
                .iter()
                .map(|target| target.name.clone())
                .collect::<Vec<_>>()
        };
        let all = targets(&[]).unwrap();
        assert_eq!(
            (names(&all), all.skipped.len()),
            (vec!["files".to_owned()], 3)
        );
        assert_eq!(names(&targets(&["shop"]).unwrap()), ["shop"]);
        assert_eq!(targets(&["nothing"]).unwrap_err().exit_code(), Exit::Failed);
        for unusable in ["orders", "old"] {
            assert_eq!(targets(&[unusable]).unwrap_err().exit_code(), Exit::Usage);
        }
    }
}
