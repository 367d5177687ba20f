//! Callers. Only the answers to `callers create` and `rotate` contain the token.

use std::net::IpAddr;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use warren_wire::v1;

use super::Moment;
use crate::output::{Page, Row, View};

#[derive(Debug, Serialize)]
pub(crate) struct Caller {
    id: String,
    pub(crate) name: String,
    allow: Vec<String>,
    created: Moment,
    pub(crate) expires: Moment,
}

#[derive(Debug, Serialize)]
pub(crate) struct NewCaller {
    #[serde(flatten)]
    pub(crate) caller: Caller,
    pub(crate) token: String,
    pub(crate) ways: Vec<Way>,
}

/// A resource that the caller may use, with the address of its port.
#[derive(Debug, Serialize)]
pub(crate) struct Way {
    pub(crate) resource: String,
    host: Option<String>,
    port: Option<u32>,
    /// The database to name. Absent if there is none.
    database: Option<String>,
    /// The user for a login at the gateway. Absent if the target's own login is used.
    user: Option<String>,
    password: Option<String>,
    url: Option<String>,
}

impl From<v1::Caller> for Caller {
    fn from(caller: v1::Caller) -> Self {
        Self {
            id: caller.id,
            name: caller.name,
            allow: caller.allow,
            created: Moment::from_seconds(caller.created_s),
            expires: Moment::from_seconds(caller.expires_s),
        }
    }
}

impl From<v1::CallerToken> for NewCaller {
    fn from(new: v1::CallerToken) -> Self {
        let caller = Caller::from(new.caller.unwrap_or_default());
        // Drivers want a user. The token alone says who it is.
        let user = caller.name.rsplit('/').next().unwrap_or_default();
        let ways = new.ways.into_iter().map(|way| Way::new(way, user, &new.token)).collect();
        Self { ways, caller, token: new.token }
    }
}

impl Way {
    fn new(way: v1::Way, name: &str, token: &str) -> Self {
        let v1::Way { resource, host, port, protocol, database } = way;
        let (is_known, has_login) = (!host.is_empty(), !protocol.is_empty());
        let place = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let path = utf8_percent_encode(&database, NON_ALPHANUMERIC);
        let url = match protocol.as_str() {
            "" => format!("tcp://{place}"),
            "http" => format!("https://{name}:{token}@{place}/"),
            "postgres" => format!("postgresql://{name}:{token}@{place}/{path}?sslmode=verify-full"),
            "sqlserver" => format!("sqlserver://{name}:{token}@{place}?database={path}&encrypt=true"),
            // Each driver has a word of its own for TLS.
            other => format!("{other}://{name}:{token}@{place}/{path}"),
        };
        Self {
            resource,
            host: is_known.then_some(host),
            port: is_known.then_some(port),
            database: (!database.is_empty()).then_some(database),
            user: has_login.then(|| name.to_owned()),
            password: has_login.then(|| token.to_owned()),
            url: is_known.then_some(url),
        }
    }
}

impl Way {
    /// Where the resource is, without a secret, if that is the same from everywhere.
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
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "ALLOWED RESOURCES", "EXPIRES"];

    fn cells(&self) -> Vec<String> {
        vec![self.id.clone(), self.name.clone(), self.allow.join(", "), self.expires.ago()]
    }
}

impl View for Caller {
    fn page(&self, page: &mut Page) {
        page.field("caller", format!("{} ({})", self.name, self.id));
        page.field("allowed resources", self.allow.join(", "));
        page.field("created", self.created.full());
        page.field("expires", self.expires.full());
    }
}
