//! Output of `warren callers`. Only `create` and `rotate` include the token.

use std::{fmt, net::IpAddr};

use serde::Serialize;
use warren_api::{enum_names::ApiEnum, v1};

use super::{DisplayTime, non_empty};
use crate::output::{TableRow, TextPage, View};

#[derive(Debug, Serialize)]
pub(crate) struct CallerView {
    id: String,
    pub(crate) name: String,
    allow: Vec<String>,
    created: DisplayTime,
    created_by: String,
    pub(crate) expires: DisplayTime,
    dedicated_port: bool,
    allowed_networks: Vec<String>,
    pub(crate) dedicated_ports: Vec<DedicatedPortView>,
}

#[derive(Debug, Serialize)]
pub(crate) struct DedicatedPortView {
    resource: String,
    host: String,
    port: u32,
}

impl fmt::Display for DedicatedPortView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            resource,
            host,
            port,
        } = self;
        let (open, close) = if host.contains(':') {
            ("[", "]")
        } else {
            ("", "")
        };
        write!(f, "{open}{host}{close}:{port} -> {resource}")
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct NewCallerView {
    #[serde(flatten)]
    pub(crate) caller: CallerView,
    pub(crate) token: String,
    pub(crate) endpoints: Vec<EndpointView>,
}

/// A resource that the caller may use, and how to connect to it.
#[derive(Debug, Serialize)]
pub(crate) struct EndpointView {
    pub(crate) resource: String,
    host: Option<String>,
    port: Option<u32>,
    /// The database name to connect with, if the resource is a database.
    database: Option<String>,
    /// The user name for logging in at the gateway. `None` if the caller logs in to the target
    /// itself.
    user: Option<String>,
    password: Option<String>,
    url: Option<String>,
    /// How the endpoint is protected: `token`, `dedicated_port`, `source_network` or `none`.
    auth: String,
}

impl From<v1::Caller> for CallerView {
    fn from(caller: v1::Caller) -> Self {
        Self {
            id: caller.id,
            name: caller.name,
            allow: caller.allow,
            created: DisplayTime::from(caller.create_time),
            created_by: caller.created_by,
            expires: DisplayTime::from(caller.expire_time),
            dedicated_port: caller.dedicated_port,
            allowed_networks: caller.allowed_networks,
            dedicated_ports: caller
                .dedicated_ports
                .into_iter()
                .map(
                    |v1::DedicatedPort {
                         resource,
                         host,
                         port,
                     }| DedicatedPortView {
                        resource,
                        host,
                        port,
                    },
                )
                .collect(),
        }
    }
}

impl From<v1::CallerToken> for NewCallerView {
    fn from(new: v1::CallerToken) -> Self {
        let caller = CallerView::from(new.caller.unwrap_or_default());
        let endpoints = new
            .endpoints
            .into_iter()
            .map(|endpoint| EndpointView::new(endpoint, &new.token))
            .collect();
        Self {
            endpoints,
            caller,
            token: new.token,
        }
    }
}

impl EndpointView {
    fn new(endpoint: v1::Endpoint, token: &str) -> Self {
        let auth = endpoint.auth().json_name();
        let v1::Endpoint {
            resource,
            host,
            port,
            user,
            database,
            url,
            ..
        } = endpoint;
        Self {
            resource,
            port: (!host.is_empty()).then_some(port),
            host: non_empty(host),
            database: non_empty(database),
            password: (!user.is_empty()).then(|| token.to_owned()),
            user: non_empty(user),
            url: non_empty(url),
            auth,
        }
    }

    /// Returns the URL without credentials, if the resource has its own host name under the
    /// gateway's domain.
    pub(crate) fn hostname_url(&self) -> Option<String> {
        let host = self
            .host
            .as_deref()
            .filter(|host| host.parse::<IpAddr>().is_err() && host.contains("--"))?;
        let port = self.port?;
        let scheme = self.url.as_deref()?.split("://").next()?;
        let default = if scheme == "https" { 443 } else { 0 };
        Some(if port == default {
            format!("{scheme}://{host}")
        } else {
            format!("{scheme}://{host}:{port}")
        })
    }
}

impl TableRow for CallerView {
    const COLUMNS: &'static [&'static str] =
        &["ID", "NAME", "ALLOWED RESOURCES", "CREATED BY", "EXPIRES"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.name.clone(),
            self.allow.join(", "),
            self.created_by.clone(),
            self.expires.relative(),
        ]
    }
}

impl View for CallerView {
    fn render(&self, page: &mut TextPage) {
        page.field("caller", format!("{} ({})", self.name, self.id));
        page.field("allowed resources", self.allow.join(", "));
        let ports: Vec<_> = self
            .dedicated_ports
            .iter()
            .map(ToString::to_string)
            .collect();
        let is_hidden = self.dedicated_port && ports.is_empty();
        page.field(
            "dedicated ports",
            if is_hidden {
                "yes".to_owned()
            } else {
                ports.join(", ")
            },
        );
        page.field("allowed networks", self.allowed_networks.join(", "));
        page.field("created", self.created.absolute_and_relative());
        page.field("created by", &self.created_by);
        page.field("expires", self.expires.absolute_and_relative());
    }
}
