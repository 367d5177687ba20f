//! Output of `warren callers`. Only `create` and `rotate` include the token.

use std::net::IpAddr;

use serde::Serialize;
use warren_api::enums::ApiEnum;
use warren_api::v1;

use super::{Moment, some};
use crate::output::{Page, Row, View};

#[derive(Debug, Serialize)]
pub(crate) struct Caller {
    id: String,
    pub(crate) name: String,
    allow: Vec<String>,
    created: Moment,
    created_by: String,
    pub(crate) expires: Moment,
}

#[derive(Debug, Serialize)]
pub(crate) struct NewCaller {
    #[serde(flatten)]
    pub(crate) caller: Caller,
    pub(crate) token: String,
    pub(crate) endpoints: Vec<Endpoint>,
}

/// A resource that the caller may use, and how to connect to it.
#[derive(Debug, Serialize)]
pub(crate) struct Endpoint {
    pub(crate) resource: String,
    host: Option<String>,
    port: Option<u32>,
    /// The database name to connect with, if the resource is a database.
    database: Option<String>,
    /// The user name for logging in at the gateway. `None` if the caller logs in to the target itself.
    user: Option<String>,
    password: Option<String>,
    url: Option<String>,
    /// `token` if the port requires a token, otherwise `none`.
    auth: String,
}

impl From<v1::Caller> for Caller {
    fn from(caller: v1::Caller) -> Self {
        Self {
            id: caller.id,
            name: caller.name,
            allow: caller.allow,
            created: Moment::from(caller.create_time),
            created_by: caller.created_by,
            expires: Moment::from(caller.expire_time),
        }
    }
}

impl From<v1::CallerToken> for NewCaller {
    fn from(new: v1::CallerToken) -> Self {
        let caller = Caller::from(new.caller.unwrap_or_default());
        let endpoints =
            new.endpoints.into_iter().map(|endpoint| Endpoint::new(endpoint, &new.token)).collect();
        Self { endpoints, caller, token: new.token }
    }
}

impl Endpoint {
    fn new(endpoint: v1::Endpoint, token: &str) -> Self {
        let auth = endpoint.auth().json_name();
        let v1::Endpoint { resource, host, port, user, database, url, .. } = endpoint;
        Self {
            resource,
            port: (!host.is_empty()).then_some(port),
            host: some(host),
            database: some(database),
            password: (!user.is_empty()).then(|| token.to_owned()),
            user: some(user),
            url: some(url),
            auth,
        }
    }
}

impl Endpoint {
    /// Returns the URL without credentials, if the resource has its own host name under the gateway's domain.
    pub(crate) fn place_by_name(&self) -> Option<String> {
        let host =
            self.host.as_deref().filter(|host| host.parse::<IpAddr>().is_err() && host.contains("--"))?;
        let port = self.port?;
        let scheme = self.url.as_deref()?.split("://").next()?;
        let default = if scheme == "https" { 443 } else { 0 };
        Some(if port == default { format!("{scheme}://{host}") } else { format!("{scheme}://{host}:{port}") })
    }
}

impl Row for Caller {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "ALLOWED RESOURCES", "CREATED BY", "EXPIRES"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.name.clone(),
            self.allow.join(", "),
            self.created_by.clone(),
            self.expires.ago(),
        ]
    }
}

impl View for Caller {
    fn page(&self, page: &mut Page) {
        page.field("caller", format!("{} ({})", self.name, self.id));
        page.field("allowed resources", self.allow.join(", "));
        page.field("created", self.created.full());
        page.field("created by", &self.created_by);
        page.field("expires", self.expires.full());
    }
}
