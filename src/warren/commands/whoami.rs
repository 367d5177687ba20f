//! `warren whoami`: shows the user that the configured token belongs to.

use clap::Args;
use serde::Serialize;
use warren_api::{enums::ApiEnum, v1};

use crate::{
    client::{Access, Api, ApiArgs, answer},
    output::{Format, Page, View},
    views::Moment,
};

#[derive(Debug, Args)]
pub(crate) struct WhoamiArgs {
    #[command(flatten)]
    api: ApiArgs,
}

/// The user that a token authenticates, and the gateway that accepted it.
#[derive(Debug, Serialize)]
pub(super) struct Identity {
    pub(super) user: String,
    user_id: String,
    pub(super) role: String,
    /// The customer or group that the user is limited to. Both are `None` for global scope.
    customer: Option<String>,
    group: Option<String>,
    sso: bool,
    token_expires: Moment,
    pub(super) gateway: Gateway,
}

#[derive(Debug, Serialize)]
pub(super) struct Gateway {
    pub(super) url: String,
    id: String,
    pub(super) version: String,
}

pub(crate) async fn run(args: WhoamiArgs, format: Format) -> anyhow::Result<()> {
    let access = args.api.access()?;
    format.show(&Identity::fetch(&Api::connect(&access).await?, &access).await?)
}

impl Identity {
    pub(super) async fn fetch(api: &Api, access: &Access) -> anyhow::Result<Self> {
        let response = answer(api.users().whoami(v1::WhoamiRequest {})).await?;
        let user = response.user.unwrap_or_default();
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        Ok(Self {
            role: user.role().json_name(),
            user: user.name,
            user_id: user.id,
            customer: non_empty(user.customer),
            group: non_empty(user.group),
            sso: response.sso,
            token_expires: Moment::from(response.token_expire_time),
            gateway: Gateway {
                url: access.api.clone(),
                id: response.gateway_id,
                version: response.gateway_version,
            },
        })
    }

    pub(super) fn scope(&self) -> String {
        match (&self.group, &self.customer) {
            (Some(group), _) => format!("group {group}"),
            (None, Some(customer)) => format!("customer {customer}"),
            (None, None) => "global".to_owned(),
        }
    }
}

impl Gateway {
    pub(super) fn summary(&self) -> String {
        format!("{} (version {})", self.url, self.version)
    }
}

impl View for Identity {
    fn page(&self, page: &mut Page) {
        page.field("user", format_args!("{}{}", self.user, if self.sso { " (SSO)" } else { "" }));
        page.field("role", &self.role);
        page.field("scope", self.scope());
        let expires = self.token_expires;
        page.field("token expires", if expires.is_known() { expires.full() } else { "never".to_owned() });
        page.field("gateway", self.gateway.summary());
    }
}
