//! The configuration that the members of a group share: resources, and the allowed destinations.

use std::{collections::BTreeMap, fmt, net::IpAddr, str::FromStr};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use thiserror::Error;

use crate::{
    destination::{Rules, Target},
    fields::{ConfigError, Fields, Problems, parse_yaml},
    id::Name,
};

mod admits;
mod document;
mod http;
mod login;
mod oauth;
mod options;

pub use admits::{Admits, AdmitsError};
pub use document::{Document, Listen, ListenError};
pub use http::{Credentials, Host, Http, HttpError, HttpTls};
pub use login::{Login, LoginError, SecretRef, Speaks, TargetTls};
pub use oauth::{OAuth, TokenUrl, TokenUrlError};
pub use options::{Probe, ProbeError, WhenDown, WhenDownError};

/// The most resources in one group. The whole state fits in one snapshot, and each gateway watches it.
pub const RESOURCES_MAX: usize = 1_000;

/// The replicated configuration of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupConfig {
    #[serde(default)]
    pub resources: BTreeMap<Name, Resource>,
    /// Applies to each connection to a target, in addition to the site's own rules.
    #[serde(default, skip_serializing_if = "Rules::is_empty")]
    pub destinations: Rules,
}

/// A named service behind the firewall.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resource {
    pub target: Target,
    #[serde(default)]
    pub policy: Policy,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    #[serde(default, skip_serializing_if = "Probe::is_usual")]
    pub probe: Probe,
    #[serde(default, skip_serializing_if = "WhenDown::is_refuse")]
    pub when_down: WhenDown,
    /// Sends the caller's address to the target first, by the PROXY protocol, version 2. The target must
    /// expect that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub proxy_protocol: bool,
    /// Who may connect to the resource's port.
    #[serde(default, skip_serializing_if = "Admits::is_open")]
    pub callers: Admits,
    /// The target is a PostgreSQL server. Callers log in with their tokens, and agents with this account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub postgres: Option<Box<Login>>,
    /// The same for a server of MySQL or MariaDB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mysql: Option<Box<Login>>,
    /// The same for a SQL Server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sqlserver: Option<Box<Login>>,
    /// The target is an HTTP application. Each request is a session. A resource has one of the four at most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<Box<Http>>,
}

/// How the sessions of a resource are distributed over the members.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Policy {
    /// Draws two members at random and takes the better one.
    #[default]
    P2c,
    RoundRobin,
    LeastSessions,
    /// Sends the same caller to the same member.
    Sticky,
}

impl Policy {
    pub const ALL: [Self; 4] = [Self::P2c, Self::RoundRobin, Self::LeastSessions, Self::Sticky];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::P2c => "p2c",
            Self::RoundRobin => "round-robin",
            Self::LeastSessions => "least-sessions",
            Self::Sticky => "sticky",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not a policy, expected p2c, round-robin, least-sessions or sticky")]
pub struct PolicyError(String);

impl FromStr for Policy {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        Self::ALL
            .into_iter()
            .find(|policy| policy.as_str() == text)
            .ok_or_else(|| PolicyError(text.to_owned()))
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl GroupConfig {
    /// Reads a document written by people (YAML or JSON). Reports all mistakes at once.
    pub fn parse(origin: &str, text: &str) -> Result<Self, ConfigError> {
        read(origin, text, &mut NoPorts)
    }

    /// Writes the document that [`Self::parse`] can read.
    pub fn to_yaml(&self) -> String {
        serde_saphyr::to_string(self).unwrap_or_else(|error| format!("# cannot be shown: {error}\n"))
    }

    /// One readable line for each difference: `+ resource db ...`.
    pub fn diff(&self, newer: &Self) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, old) in &self.resources {
            match newer.resources.get(name) {
                None => lines.push(format!("- resource {name} {old}")),
                Some(new) if new != old => {
                    lines.push(format!("- resource {name} {old}"));
                    lines.push(format!("+ resource {name} {new}"));
                }
                Some(_) => {}
            }
        }
        for (name, new) in newer.resources.iter().filter(|(name, _)| !self.resources.contains_key(name)) {
            lines.push(format!("+ resource {name} {new}"));
        }
        let rules = |rules: &Rules| {
            let allow = rules.allow.iter().map(|pattern| format!("allow {pattern}"));
            allow.chain(rules.deny.iter().map(|pattern| format!("deny {pattern}"))).collect::<Vec<_>>()
        };
        let (old, new) = (rules(&self.destinations), rules(&newer.destinations));
        lines.extend(old.iter().filter(|line| !new.contains(line)).map(|line| format!("- {line}")));
        lines.extend(new.iter().filter(|line| !old.contains(line)).map(|line| format!("+ {line}")));
        lines
    }
}

impl Resource {
    /// A resource with the default settings.
    pub fn new(target: Target) -> Self {
        Self {
            target,
            policy: Policy::default(),
            description: String::new(),
            probe: Probe::default(),
            when_down: WhenDown::default(),
            proxy_protocol: false,
            callers: Admits::default(),
            postgres: None,
            mysql: None,
            sqlserver: None,
            http: None,
        }
    }

    /// The site's account at the target, if the gateway takes callers' logins.
    pub fn login(&self) -> Option<&Login> {
        self.postgres.as_deref().or(self.mysql.as_deref()).or(self.sqlserver.as_deref())
    }

    /// The protocol that the gateway speaks with callers. `None` if it passes their bytes on unread.
    pub fn speaks(&self) -> Option<Speaks> {
        let mysql = self.mysql.as_ref().map(|_| Speaks::Mysql);
        let sqlserver = self.sqlserver.as_ref().map(|_| Speaks::Sqlserver);
        let http = self.http.as_ref().map(|_| Speaks::Http);
        self.postgres.as_ref().map(|_| Speaks::Postgres).or(mysql).or(sqlserver).or(http)
    }

    /// Whether callers at the resource's port must show a token. The site's own secrets, programs and folders are for known callers only.
    pub fn wants_token(&self) -> bool {
        let has_credentials = self.http.as_ref().is_some_and(|http| http.secrets().next().is_some());
        let is_sites_own = self.login().is_some() || has_credentials || self.target.offer().is_some();
        self.callers == Admits::Token || is_sites_own
    }

    /// Who may connect to the resource's port. Where the gateway takes tokens there, `token` closes no port.
    pub fn port_lets_in(&self, from: IpAddr) -> bool {
        (self.callers == Admits::Token && self.speaks().is_some()) || self.callers.lets_in(from)
    }

    /// Whether somebody from this address may use the resource by its host name, without a token. Strangers reach the gateway's own
    /// port, so `open` lets nobody in there.
    pub fn name_lets_in(&self, from: IpAddr) -> bool {
        matches!(self.callers, Admits::Networks(_)) && self.callers.lets_in(from) && !self.wants_token()
    }

    /// Whether the resource's port refuses everybody.
    pub fn has_no_port(&self) -> bool {
        self.callers == Admits::Token && self.speaks().is_none()
    }

    /// Checks what no single setting can show.
    pub fn check(&self) -> Result<(), HttpError> {
        let logins = [&self.postgres, &self.mysql, &self.sqlserver].map(|login| login.is_some());
        let protocols = logins.into_iter().chain([self.http.is_some()]);
        if protocols.filter(|is_spoken| *is_spoken).count() > 1 {
            return Err(LoginError::Several.into());
        }
        if self.http.is_some() && self.proxy_protocol {
            return Err(HttpError::ProxyProtocol);
        }
        if self.http.is_none() && self.target.offer().is_some() {
            return Err(HttpError::Offer);
        }
        if let Some(http) = &self.http
            && http.certificate.is_some()
            && http.tls_at(&self.target) == HttpTls::Off
        {
            return Err(HttpError::Certificate);
        }
        Ok(())
    }

    /// Whether the resource uses settings of feature level 3.
    pub fn has_options(&self) -> bool {
        !self.probe.is_usual() || !self.when_down.is_refuse() || self.proxy_protocol
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "target={} policy={}", self.target, self.policy)?;
        if !self.probe.is_usual() {
            write!(f, " probe={}", self.probe)?;
        }
        if !self.when_down.is_refuse() {
            write!(f, " when_down={}", self.when_down)?;
        }
        if self.proxy_protocol {
            f.write_str(" proxy_protocol=true")?;
        }
        if !self.callers.is_open() {
            write!(f, " callers={}", self.callers)?;
        }
        if let (Some(login), Some(speaks)) = (self.login(), self.speaks()) {
            write!(f, " {}={login}", speaks.as_str())?;
        }
        if let Some(http) = &self.http {
            write!(f, " http={http}")?;
        }
        if self.description.is_empty() { Ok(()) } else { write!(f, " description={:?}", self.description) }
    }
}

/// What to do with the listening ports that a document contains.
trait Ports {
    fn read(&mut self, name: &Name, fields: &mut Fields<'_>);
}

/// Reads no ports: a group's config has none.
struct NoPorts;

impl Ports for NoPorts {
    fn read(&mut self, _: &Name, _: &mut Fields<'_>) {}
}

impl Ports for BTreeMap<Name, Listen> {
    fn read(&mut self, name: &Name, fields: &mut Fields<'_>) {
        if let Some(listen) = fields.parse("listen") {
            self.insert(name.clone(), listen);
        }
    }
}

fn read(origin: &str, text: &str, ports: &mut impl Ports) -> Result<GroupConfig, ConfigError> {
    let problems = Problems::default();
    let mut root = Fields::root(parse_yaml(origin, text)?, &problems);
    let resources = root.section("resources").entries();
    if resources.len() > RESOURCES_MAX {
        problems.note("resources", format!("{} resources, at most {RESOURCES_MAX} fit", resources.len()));
    }
    let resources =
        resources.into_iter().filter_map(|(name, value)| read_resource(&name, value, ports, &problems));
    let resources = resources.collect();
    let mut destinations = root.section("destinations");
    let rules = Rules {
        allow: destinations.list("allow").unwrap_or_default(),
        deny: destinations.list("deny").unwrap_or_default(),
    };
    destinations.finish();
    root.finish();
    problems.into_result(origin, GroupConfig { resources, destinations: rules })
}

fn read_resource(
    name: &str,
    value: Value,
    ports: &mut impl Ports,
    problems: &Problems,
) -> Option<(Name, Resource)> {
    let path = format!("resources.{name}");
    let mut fields = Fields::at(path.clone(), value, problems);
    let name = name.parse::<Name>().map_err(|error| problems.note(path, error)).ok();
    if !fields.has("target") {
        fields.note("target", "missing, expected HOST:PORT");
    }
    let target = fields.parse("target");
    let policy = fields.parse("policy").unwrap_or_default();
    let description = fields.text("description").unwrap_or_default();
    // Many YAML readers take `off` for false, and write false back.
    let probe = if fields.is_false("probe") { Probe::Off } else { fields.parse("probe").unwrap_or_default() };
    let when_down = fields.parse("when_down").unwrap_or_default();
    let proxy_protocol = fields.flag("proxy_protocol").unwrap_or_default();
    let callers = fields.parse("callers").unwrap_or_default();
    let [postgres, mysql, sqlserver] = ["postgres", "mysql", "sqlserver"].map(|key| login(&mut fields, key));
    let http = http(&mut fields);
    if let Some(name) = &name {
        ports.read(name, &mut fields);
    }
    let resource = target.map(|target| Resource {
        policy,
        description,
        probe,
        when_down,
        proxy_protocol,
        callers,
        postgres,
        mysql,
        sqlserver,
        http,
        ..Resource::new(target)
    });
    if let Some(Err(error)) = resource.as_ref().map(Resource::check) {
        fields.note("http", error);
    }
    fields.finish();
    Some((name?, resource?))
}

/// `on`, a text such as `tls=ca:corp-ca`, or a section.
fn http(fields: &mut Fields<'_>) -> Option<Box<Http>> {
    let read = match fields.take("http")? {
        // Many YAML readers take `on` for true.
        Value::Bool(true) => Ok(Http::default()),
        Value::String(text) => text.parse().map_err(|error: HttpError| error.to_string()),
        section => serde_json::from_value(section).map_err(|error| error.to_string()),
    };
    read.map_err(|error| fields.note("http", error)).ok().map(Box::new)
}

fn login(fields: &mut Fields<'_>, key: &'static str) -> Option<Box<Login>> {
    let read = match fields.take(key)? {
        Value::String(text) => text.parse().map_err(|error: LoginError| error.to_string()),
        section => serde_json::from_value(section).map_err(|error| error.to_string()),
    };
    read.map_err(|error| fields.note(key, error)).ok().map(Box::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENT: &str = "resources:\n  db:\n    target: db.corp:5432\n  web:\n    target: 10.0.0.2:80\n    \
                            policy: round-robin\n    description: intranet\n    \
                            postgres:\n      user: app\n      password: {secret: web}\n    \
                            probe: off\n    when_down: accept\n    proxy_protocol: true\ndestinations:\n  deny: [10.9.0.0/16]\n";

    #[test]
    fn a_document_reads_back_what_it_shows() {
        let config = GroupConfig::parse("t", DOCUMENT).unwrap();
        assert_eq!(config.resources.len(), 2);
        assert_eq!(GroupConfig::parse("t", &config.to_yaml()).unwrap(), config);
        let json = serde_json::to_string(&config).unwrap();
        assert_eq!(GroupConfig::parse("t", &json).unwrap(), config);
        assert_eq!(serde_json::from_str::<GroupConfig>(&json).unwrap(), config);
        // Some older YAML writers turn `off` into `false`. That must still be read.
        let older = config.to_yaml().replace("\"off\"", "false");
        assert!(older.contains("probe: false"), "{older}");
        assert_eq!(GroupConfig::parse("t", &older).unwrap(), config);
    }

    #[test]
    fn every_mistake_is_named() {
        let text = "resources:\n  DB: {target: 'x:1'}\n  web: {policy: best}\n  ok: {target: 'a:1', tarket: 2}\nextra: 1\n";
        let error = GroupConfig::parse("site.yaml", text).unwrap_err().to_string();
        for part in [
            "resources.DB: `DB` is not a name",
            "resources.web.target: missing",
            "`best` is not a policy",
            "resources.ok.tarket: unknown key, did you mean `target`?",
            "extra: unknown key",
        ] {
            assert!(error.contains(part), "{part} in {error}");
        }
        assert!(error.starts_with("site.yaml: 5 mistakes"), "{error}");
    }

    #[test]
    fn a_diff_names_what_changed() {
        let old = GroupConfig::parse("t", DOCUMENT).unwrap();
        let mut new = old.clone();
        new.resources.remove("db".parse::<Name>().as_ref().unwrap());
        new.destinations.deny.clear();
        assert_eq!(old.diff(&new), ["- resource db target=db.corp:5432 policy=p2c", "- deny 10.9.0.0/16"]);
        assert!(old.diff(&old).is_empty());
    }
}
