//! `warren whoami`: shows the user that the configured token belongs to.

use clap::Args;
use serde::Serialize;
use warren_api::{enum_names::ApiEnum, v1};

use crate::{
    client::{AdminClient, ConnectionArgs, ConnectionConfig, with_deadline},
    output::{OutputFormat, TextPage, View},
    views::{DisplayTime, non_empty},
};

#[derive(Debug, Args)]
pub(crate) struct WhoamiArgs {
    #[command(flatten)]
    api: ConnectionArgs,
}

/// The user that a token authenticates, and the gateway that accepted it.
#[derive(Debug, Serialize)]
pub(crate) struct CurrentUser {
    pub(crate) user: String,
    user_id: String,
    pub(crate) role: String,
    /// The customer or group that the user is limited to. Both are `None` for global scope.
    customer: Option<String>,
    group: Option<String>,
    sso: bool,
    token_expires: DisplayTime,
    pub(crate) gateway: GatewayInfo,
}

#[derive(Debug, Serialize)]
pub(crate) struct GatewayInfo {
    pub(crate) url: String,
    id: String,
    pub(crate) version: String,
}

pub(crate) async fn run(args: WhoamiArgs, format: OutputFormat) -> anyhow::Result<()> {
    let connection = args.api.connection_config()?;
    format.show(&CurrentUser::fetch(&AdminClient::connect(&connection).await?, &connection).await?)
}

impl CurrentUser {
    pub(crate) async fn fetch(
        api: &AdminClient,
        connection: &ConnectionConfig,
    ) -> anyhow::Result<Self> {
        let response = with_deadline(api.users().whoami(v1::WhoamiRequest {})).await?;
        let user = response.user.unwrap_or_default();
        Ok(Self {
            role: user.role().json_name(),
            user: user.name,
            user_id: user.id,
            customer: non_empty(user.customer),
            group: non_empty(user.group),
            sso: response.sso,
            token_expires: DisplayTime::from(response.token_expire_time),
            gateway: GatewayInfo {
                url: connection.api.clone(),
                id: response.gateway_id,
                version: response.gateway_version,
            },
        })
    }

    pub(crate) fn scope(&self) -> String {
        match (&self.group, &self.customer) {
            (Some(group), _) => format!("group {group}"),
            (None, Some(customer)) => format!("customer {customer}"),
            (None, None) => "global".to_owned(),
        }
    }
}

impl GatewayInfo {
    pub(crate) fn summary(&self) -> String {
        format!("{} (version {})", self.url, self.version)
    }
}

impl View for CurrentUser {
    fn render(&self, page: &mut TextPage) {
        page.field(
            "user",
            format_args!("{}{}", self.user, if self.sso { " (SSO)" } else { "" }),
        );
        page.field("role", &self.role);
        page.field("scope", self.scope());
        let expires = self.token_expires;
        let expires = if expires.is_known() {
            expires.absolute_and_relative()
        } else {
            "never".to_owned()
        };
        page.field("token expires", expires);
        page.field("gateway", self.gateway.summary());
    }
}
