//! Output of `warren tokens`. Only `create` includes the token itself.

use serde::Serialize;
use warren_api::{enum_names::ApiEnum, v1};

use super::{DisplayTime, non_empty};
use crate::output::TableRow;

#[derive(Debug, Serialize)]
pub(crate) struct RegistrationTokenView {
    id: String,
    group: String,
    customer: Option<String>,
    state: String,
    uses: u32,
    max_uses: Option<u32>,
    generation: u32,
    /// Whether agents that enroll with this token need an operator's approval.
    require_approval: bool,
    ephemeral: bool,
    allow_relay: bool,
    created: DisplayTime,
    created_by: String,
    pub(crate) expires: DisplayTime,
}

#[derive(Debug, Serialize)]
pub(crate) struct NewTokenView {
    pub(crate) token: String,
    #[serde(flatten)]
    pub(crate) info: RegistrationTokenView,
    pub(crate) install: InstallCommandsView,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum InstallPlatform {
    Linux,
    Docker,
    Helm,
    Windows,
}

#[derive(Debug, Serialize)]
pub(crate) struct InstallCommandsView {
    gateway_url: String,
    linux: InstallCommandView,
    docker: InstallCommandView,
    helm: InstallCommandView,
    windows: InstallCommandView,
}

#[derive(Debug, Serialize)]
pub(crate) struct InstallCommandView {
    pub(crate) command: String,
    pub(crate) instructions: String,
}

impl InstallCommandsView {
    pub(crate) const fn for_platform(&self, platform: InstallPlatform) -> &InstallCommandView {
        match platform {
            InstallPlatform::Linux => &self.linux,
            InstallPlatform::Docker => &self.docker,
            InstallPlatform::Helm => &self.helm,
            InstallPlatform::Windows => &self.windows,
        }
    }
}

impl From<v1::InstallCommands> for InstallCommandsView {
    fn from(all: v1::InstallCommands) -> Self {
        let [linux, docker, helm, windows] =
            [all.linux, all.docker, all.helm, all.windows].map(|one| {
                let v1::InstallCommand {
                    command,
                    instructions,
                } = one.unwrap_or_default();
                InstallCommandView {
                    command,
                    instructions,
                }
            });
        Self {
            gateway_url: all.gateway_url,
            linux,
            docker,
            helm,
            windows,
        }
    }
}

impl RegistrationTokenView {
    /// Describes how many agents can enroll with the token.
    pub(crate) fn describe_max_uses(&self) -> String {
        match self.max_uses {
            None => "any number of agents".into(),
            Some(1) => "one agent".into(),
            Some(count) => format!("{count} agents"),
        }
    }

    pub(crate) fn id(&self) -> &str {
        &self.id
    }
}

impl From<v1::Token> for RegistrationTokenView {
    fn from(token: v1::Token) -> Self {
        Self {
            state: token.state().json_name(),
            id: token.id,
            group: token.group,
            customer: non_empty(token.customer),

            uses: token.uses,
            max_uses: Some(token.max_uses).filter(|max| *max != 0),
            generation: token.generation,
            require_approval: token.require_approval,
            ephemeral: token.ephemeral,
            allow_relay: token.allow_relay,
            created: DisplayTime::from(token.create_time),
            created_by: token.created_by,
            expires: DisplayTime::from(token.expire_time),
        }
    }
}

impl TableRow for RegistrationTokenView {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "GROUP",
        "CUSTOMER",
        "STATE",
        "USES",
        "APPROVAL",
        "OPTIONS",
        "GENERATION",
        "CREATED",
        "EXPIRES",
    ];

    fn cells(&self) -> Vec<String> {
        let uses = match self.max_uses {
            Some(max) => format!("{} of {max}", self.uses),
            None => self.uses.to_string(),
        };
        let options = [
            self.ephemeral.then_some("ephemeral"),
            self.allow_relay.then_some("allow-relay"),
        ];
        vec![
            self.id.clone(),
            self.group.clone(),
            self.customer.clone().unwrap_or_default(),
            self.state.clone(),
            uses,
            if self.require_approval {
                "required"
            } else {
                ""
            }
            .to_owned(),
            options.into_iter().flatten().collect::<Vec<_>>().join(","),
            self.generation.to_string(),
            self.created.relative(),
            self.expires.relative(),
        ]
    }
}
