//! Looks up a resource's group and open sessions before a command acts on it.

use std::io::{IsTerminal, stdin};

use warren_api::v1;

use crate::{
    client::{Api, answer},
    exit::Failure,
    output::confirmed,
};

/// Maximum number of open sessions counted for the confirmation prompt.
const COUNTED_MAX: u32 = 1_000;

/// Returns whether to proceed with deleting a resource. Prompts only if stdin is a terminal and the resource
/// has open sessions.
pub(super) async fn is_given_up(api: &Api, group: &str, resource: &str) -> anyhow::Result<bool> {
    let request = v1::ListSessionsRequest {
        group: group.to_owned(),
        resource: resource.to_owned(),
        page_size: COUNTED_MAX,
        ..Default::default()
    };
    let used = match stdin().is_terminal() {
        true => answer(api.sessions().list(request)).await?.sessions.len(),
        false => 0,
    };
    let told = format_args!(
        "Open sessions: {used}. These sessions will continue, but new connections will be refused."
    );
    Ok(used == 0 || confirmed(format_args!("{told}\nDelete resource {resource}? Type yes to confirm"), true)?)
}

/// Returns `explicit`, or else the only group that has a resource with this name.
pub(super) async fn group_of(api: &Api, given: Option<String>, resource: &str) -> anyhow::Result<String> {
    if let Some(group) = given {
        return Ok(group);
    }
    let found = answer(api.resources().list(v1::ListResourcesRequest::default())).await?.resources;
    let groups: Vec<_> = found.into_iter().filter(|one| one.name == resource).map(|one| one.group).collect();
    match <[String; 1]>::try_from(groups) {
        Ok([group]) => Ok(group),
        Err(groups) if groups.is_empty() => Err(Failure::not_found(format!(
            "resource `{resource}` not found in any group; run `warren resources list` to see all resources"
        ))
        .into()),
        Err(groups) => {
            let told = format!(
                "resource `{resource}` exists in several groups ({}); specify one with --group",
                groups.join(", ")
            );
            Err(Failure::usage(told).into())
        }
    }
}
