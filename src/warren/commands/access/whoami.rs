//! `warren whoami`: shows the user that the configured token belongs to.

use serde::Serialize;
use warren_api::{enum_names::ApiEnum, v1};
use warren_client::{AdminClient, ConnectionArgs, ConnectionConfig, with_deadline};
use warren_terminal::{
    output::{OutputFormat, TextPage, View},
    timestamp::long_time,
};

/// The user that a token authenticates, and the gateway that accepted it.
#[derive(Debug, Serialize)]
pub(crate) struct CurrentUser {
    #[serde(flatten)]
    response: v1::WhoamiResponse,
    #[serde(skip)]
    gateway_url: String,
}

pub(crate) async fn run(args: ConnectionArgs, format: OutputFormat) -> anyhow::Result<()> {
    let connection = args.connection_config()?;
    let api = AdminClient::connect(&connection).await?;
    format.show(&CurrentUser::fetch(&api, &connection).await?)
}

impl CurrentUser {
    pub(crate) async fn fetch(
        api: &AdminClient,
        connection: &ConnectionConfig,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            response: with_deadline(api.users().whoami(v1::WhoamiRequest {})).await?,
            gateway_url: connection.api.clone(),
        })
    }

    pub(crate) fn user(&self) -> v1::User {
        self.response.user.clone().unwrap_or_default()
    }

    pub(crate) fn scope(&self) -> String {
        let user = self.user();
        match (user.group.as_str(), user.customer.as_str()) {
            ("", "") => "global".to_owned(),
            ("", customer) => format!("customer {customer}"),
            (group, _) => format!("group {group}"),
        }
    }

    pub(crate) fn gateway(&self) -> GatewayInfo {
        GatewayInfo {
            url: self.gateway_url.clone(),
            id: self.response.gateway_id.clone(),
            version: self.response.gateway_version.clone(),
        }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct GatewayInfo {
    url: String,
    id: String,
    pub(crate) version: String,
}

impl GatewayInfo {
    pub(crate) fn summary(&self) -> String {
        format!("{} (version {})", self.url, self.version)
    }
}

impl View for CurrentUser {
    fn render(&self, page: &mut TextPage) {
        let user = self.user();
        let sso = if self.response.sso { " (SSO)" } else { "" };
        page.field("user", format_args!("{}{sso}", user.name));
        page.field("role", user.role().json_name());
        page.field("scope", self.scope());
        match self.response.token_expire_time {
            None => page.field("token expires", "never"),
            time => page.field("token expires", long_time(time)),
        }
        page.field("gateway", self.gateway().summary());
    }
}
