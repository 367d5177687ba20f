//! The configuration that the members of a group share: resources, and the allowed destinations.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

use crate::{
    destination::{Rules, Target},
    fields::{ConfigError, Fields, Problems, parse_yaml},
    id::Name,
};

mod admits;
mod document;
mod flags;
mod http;
mod keyword;
mod kind;
mod login;
mod oauth;
mod options;
mod protocol;
pub mod spec;

pub use admits::{Admits, AdmitsError};
pub use document::{Document, Listen, ListenError};
pub use flags::SettingsError;
pub(crate) use http::header_name;
pub use http::{Credentials, Host, Http, HttpTls};
pub use keyword::KeywordError;
use keyword::keywords;
pub use kind::{Database, Offer, ResourceKind, ResourceType};
pub(crate) use login::read_digest;
pub use login::{Login, SecretRef, TargetTls};
pub use oauth::{OAuth, TokenUrl, TokenUrlError};
pub use options::{Probe, ProbeError, WhenDown};
pub use protocol::{DatabaseUse, Engine, ProtocolInfo, Speaks};
use spec::{ResourceSpec, SpecError};

/// Maximum number of resources in a group. The whole state must fit in one snapshot.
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

/// A named service behind the firewall. [`ResourceSpec`] is its serialized form.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
#[serde(try_from = "ResourceSpec")]
pub struct Resource {
    pub kind: ResourceKind,
    pub policy: Policy,
    pub description: String,
    pub probe: Probe,
    pub when_down: WhenDown,
    /// Whether agents send the caller's address in a PROXY protocol v2 header, which the target must expect.
    pub proxy_protocol: bool,
    /// Who may connect to the resource's port.
    pub callers: Admits,
}

keywords! {
    /// How the sessions of a resource are distributed over the agents.
    #[derive(Default)]
    Policy {
        /// Power of two choices: picks two agents at random and uses the better one.
        #[default]
        P2c = "p2c",
        RoundRobin = "round_robin",
        LeastSessions = "least_sessions",
        /// Sends the same caller to the same agent.
        Sticky = "sticky",
    }
}

impl GroupConfig {
    /// Parses a YAML or JSON config. `origin` names the source in error messages.
    ///
    /// # Errors
    ///
    /// Returns all syntax and validation errors at once.
    pub fn parse(origin: &str, text: &str) -> Result<Self, ConfigError> {
        read(origin, text, &mut NoPorts)
    }

    /// Serializes the config in the form that [`Self::parse`] reads.
    pub fn to_yaml(&self) -> String {
        serde_saphyr::to_string(self)
            .unwrap_or_else(|error| format!("# failed to serialize the config: {error}\n"))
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
    /// A TCP resource with the default settings.
    pub fn new(target: Target) -> Self {
        Self {
            kind: ResourceKind::Tcp(target),
            policy: Policy::default(),
            description: String::new(),
            probe: Probe::default(),
            when_down: WhenDown::default(),
            proxy_protocol: false,
            callers: Admits::default(),
        }
    }

    pub fn resource_type(&self) -> ResourceType {
        self.kind.resource_type()
    }

    /// The address that agents connect to. `None` for folders and commands.
    pub fn target(&self) -> Option<&Target> {
        self.kind.target()
    }

    /// The target and the site's account, if the resource uses a login protocol.
    pub fn database(&self) -> Option<&Database> {
        match &self.kind {
            ResourceKind::Database(database) => Some(database),
            ResourceKind::Tcp(_)
            | ResourceKind::Http(..)
            | ResourceKind::Folder(_)
            | ResourceKind::Commands(_) => None,
        }
    }

    /// The protocol between callers and the gateway, or `None` if bytes are forwarded without inspection.
    pub fn speaks(&self) -> Option<Speaks> {
        self.resource_type().protocol()
    }

    /// Whether every caller needs a token. This is always true if the resource uses the site's credentials,
    /// files or commands.
    pub fn wants_token(&self) -> bool {
        self.is_privileged() || self.callers == Admits::Token
    }

    /// Returns whether the resource uses the site's credentials, files or commands.
    pub fn is_privileged(&self) -> bool {
        match &self.kind {
            ResourceKind::Tcp(_) => false,
            ResourceKind::Http(_, http) => http.secrets().next().is_some(),
            ResourceKind::Database(_) | ResourceKind::Folder(_) | ResourceKind::Commands(_) => true,
        }
    }

    /// Whether `from` may connect to the resource's port. With `callers: token`, the port stays open if its
    /// protocol can carry a token.
    pub fn port_lets_in(&self, from: IpAddr) -> bool {
        (self.callers == Admits::Token && self.speaks().is_some()) || self.callers.lets_in(from)
    }

    /// Whether `from` may reach the resource by host name without a token. The gateway's main port is public,
    /// so this requires an explicit list of networks.
    pub fn name_lets_in(&self, from: IpAddr) -> bool {
        matches!(self.callers, Admits::Networks(_)) && self.callers.lets_in(from) && !self.wants_token()
    }

    /// Whether the resource's port refuses all connections.
    pub fn has_no_port(&self) -> bool {
        self.callers == Admits::Token && self.speaks().is_none()
    }

    /// Whether the resource uses settings of feature level 3.
    pub fn has_options(&self) -> bool {
        !self.probe.is_usual() || !self.when_down.is_refuse() || self.proxy_protocol
    }
}

impl Serialize for Resource {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        ResourceSpec::from(self).serialize(serializer)
    }
}

impl fmt::Display for Resource {
    /// One line in the style of a YAML flow mapping: `{type: tcp, target: db:5432, policy: p2c}`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Unlike `Value`, JSON text keeps the order of the fields.
        let json = serde_json::to_string(self).map_err(|_| fmt::Error)?;
        let mut rest = json.as_str();
        while let Some((structure, string)) = rest.find('"').map(|at| rest.split_at(at)) {
            f.write_str(&structure.replace(':', ": ").replace(',', ", "))?;
            let mut strings = serde_json::Deserializer::from_str(string).into_iter::<String>();
            let text = strings.next().and_then(Result::ok).ok_or(fmt::Error)?;
            let quoted;
            (quoted, rest) = string.split_at(strings.byte_offset());
            let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte));
            f.write_str(if is_plain { &text } else { quoted })?;
        }
        f.write_str(&rest.replace(':', ": "))
    }
}

/// Handles the `listen` key of each resource in a document.
trait Ports {
    fn read(&mut self, name: &Name, fields: &mut Fields<'_>);
}

/// Leaves `listen` unread, so it is reported as an unknown key. A group's own config has no listen addresses.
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
        problems.note(
            "resources",
            format!("too many resources: {} (the limit is {RESOURCES_MAX})", resources.len()),
        );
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
    problems
        .into_result(origin, GroupConfig { resources, destinations: rules })
        .map_err(|error| error.locate(text))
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
    let resource = Resource::try_from(spec::read_spec(&mut fields)).map_err(|SpecError(errors)| {
        errors.iter().for_each(|error| fields.note(&error.field, &error.message));
    });
    if let Some(name) = &name {
        ports.read(name, &mut fields);
    }
    fields.finish();
    Some((name?, resource.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENT: &str = "resources:\n  db:\n    target: db.corp:5432\n  web:\n    target: 10.0.0.2:80\n    \
                            policy: round_robin\n    description: intranet\n    \
                            postgres:\n      user: app\n      password: {secret: web}\n    \
                            health_check: {disabled: true}\n    when_down: accept\n    proxy_protocol: true\ndestinations:\n  deny: [10.9.0.0/16]\n";

    #[test]
    fn a_document_reads_back_what_it_shows() {
        let config = GroupConfig::parse("t", DOCUMENT).unwrap();
        assert_eq!(config.resources.len(), 2);
        assert_eq!(GroupConfig::parse("t", &config.to_yaml()).unwrap(), config);
        let json = serde_json::to_string(&config).unwrap();
        assert_eq!(GroupConfig::parse("t", &json).unwrap(), config);
        assert_eq!(serde_json::from_str::<GroupConfig>(&json).unwrap(), config);
    }

    #[test]
    fn every_mistake_is_named() {
        let text = "resources:\n  DB: {target: 'x:1'}\n  web: {policy: best}\n  ok: {target: 'a:1', tarket: 2}\nextra: 1\n";
        let error = GroupConfig::parse("site.yaml", text).unwrap_err().to_string();
        for part in [
            "resources.DB: invalid name `DB`",
            "resources.web.target: required",
            "resources.web.policy: invalid value `best`",
            "resources.ok.tarket: unknown key, did you mean `target`?",
            "extra: unknown key",
        ] {
            assert!(error.contains(part), "{part} in {error}");
        }
        assert!(error.starts_with("site.yaml: 5 errors"), "{error}");
    }

    #[test]
    fn a_diff_names_what_changed() {
        let old = GroupConfig::parse("t", DOCUMENT).unwrap();
        let mut new = old.clone();
        new.resources.remove("db".parse::<Name>().as_ref().unwrap());
        new.destinations.deny.clear();
        assert_eq!(
            old.diff(&new),
            ["- resource db {type: tcp, target: db.corp:5432, policy: p2c}", "- deny 10.9.0.0/16"]
        );
        assert!(old.diff(&old).is_empty());
        let folder = r#"resources: {f: {folder: invoices, description: "a, \"b\"\nc"}}"#;
        assert_eq!(
            GroupConfig::default().diff(&GroupConfig::parse("t", folder).unwrap()),
            [
                r#"+ resource f {type: folder, folder: {name: invoices}, policy: p2c, description: "a, \"b\"\nc"}"#
            ]
        );
    }
}
