//! The configuration that the members of a group share: resources, allowed destinations and
//! bandwidth.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    bandwidth::BandwidthLimit, id::Name, message_formatting::diff_lines,
    net::destination::EgressRules, settings::config_schema::to_yaml,
};

mod agent_selector;
mod allowed_origin;
mod application_check;
mod document;
pub mod feature_level;
mod flag_syntax;
mod health_options;
mod http;
mod keyword_enum;
mod login;
mod login_protocol;
mod oauth;
mod resource;
pub mod resource_hostname;
mod resource_kind;
mod source_acl;
pub mod spec;

pub use agent_selector::{
    AgentAttributes, AgentLabel, AgentLabelError, AgentRef, AgentSelector, MAX_LABELS,
    MAX_SELECTED_AGENTS, QuickStartDeclaration,
};
pub use allowed_origin::{AllowedOrigin, AllowedOriginError};
pub use application_check::{
    ApplicationCheck, ApplicationCheckError, CheckBytes, CheckPath, HttpCheck, SendExpectCheck,
    StatusRange,
};
pub use document::{GroupDocument, ListenAddress, ListenError};
pub use flag_syntax::SettingsError;
pub use health_options::{HealthCheckMode, HealthCheckModeError, WhenDown};
pub(crate) use http::parse_header_name;
pub use http::{HostHeader, HttpConfig, HttpCredentials, HttpTls};
pub use keyword_enum::KeywordError;
use keyword_enum::keywords;
pub(crate) use login::parse_sha256_hex;
pub use login::{LoginConfig, TargetTls};
pub use login_protocol::{DatabaseUse, LoginProtocol, Protocol, ProtocolInfo, resource_in_user};
pub use oauth::{OAuthConfig, TokenUrl, TokenUrlError};
pub use resource::{Compression, MAX_RESUME_TIMEOUT, Resource, ResourceSpec};
pub use resource_kind::{LoginTarget, ResourceKind, ResourceType};
pub use source_acl::{SourceAcl, SourceAclError};

/// Maximum number of resources in a group. The whole state must fit in one snapshot.
pub const MAX_RESOURCES: usize = 1_000;
/// Maximum number of targets of one resource, including the first.
pub const MAX_TARGETS: usize = 8;

/// The replicated configuration of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupConfig {
    #[serde(default)]
    pub resources: BTreeMap<Name, Resource>,
    /// The group's egress rules. Each connection to a target must pass both these and the site's
    /// own rules.
    #[serde(default, skip_serializing_if = "EgressRules::is_empty")]
    pub destinations: EgressRules,
    /// The limit on the sessions of all agents together.
    #[serde(default, skip_serializing_if = "BandwidthLimit::is_unlimited")]
    pub bandwidth: BandwidthLimit,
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
        /// Sends all sessions to the most preferred agent that is available.
        ActiveStandby = "active_standby",
    }
}

impl Policy {
    /// The policies that spread sessions over several agents.
    pub const BALANCING: [Self; 4] = [
        Self::P2c,
        Self::RoundRobin,
        Self::LeastSessions,
        Self::Sticky,
    ];
}

impl GroupConfig {
    /// Serializes the config in the form that [`GroupDocument::parse`] reads.
    pub fn to_yaml(&self) -> String {
        to_yaml(self)
    }

    /// One readable line for each difference: `+ resource db ...`.
    pub fn diff(&self, newer: &Self) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, old) in &self.resources {
            let new = newer.resources.get(name);
            if new != Some(old) {
                lines.push(format!("- resource {name} {old}"));
                lines.extend(new.map(|new| format!("+ resource {name} {new}")));
            }
        }

        for (name, new) in &newer.resources {
            if !self.resources.contains_key(name) {
                lines.push(format!("+ resource {name} {new}"));
            }
        }

        lines.extend(diff_lines(&self.describe_rules(), &newer.describe_rules()));
        lines
    }

    /// Returns one line for each destination rule, and one for the bandwidth limit if there is one.
    fn describe_rules(&self) -> Vec<String> {
        let rules = &self.destinations;
        let bandwidth = self.bandwidth.to_optional_string();
        let allow = rules.allow.iter().map(|pattern| format!("allow {pattern}"));
        let deny = rules.deny.iter().map(|pattern| format!("deny {pattern}"));
        allow
            .chain(deny)
            .chain(bandwidth.map(|limit| format!("bandwidth {limit}")))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENT: &str = "resources:\n  db:\n    target: db.corp:5432\n  web:\n    target: 10.0.0.2:80\n    \
                            policy: round_robin\n    description: intranet\n    \
                            postgres:\n      user: app\n      password: {secret: web}\n    \
                            health_check: {disabled: true}\n    when_down: accept\n    proxy_protocol: true\ndestinations:\n  deny: [10.9.0.0/16]\n";

    #[test]
    fn config_round_trips_through_yaml_and_json() {
        let config = GroupDocument::parse("t", DOCUMENT).unwrap().config;
        assert_eq!(config.resources.len(), 2);
        assert_eq!(
            GroupDocument::parse("t", &config.to_yaml()).unwrap().config,
            config
        );
        let json = serde_json::to_string(&config).unwrap();
        assert_eq!(GroupDocument::parse("t", &json).unwrap().config, config);
        assert_eq!(serde_json::from_str::<GroupConfig>(&json).unwrap(), config);
    }

    #[test]
    fn bandwidth_limits_are_part_of_the_config() {
        let text = "resources: {db: {target: 'db:1', description: \"a\\nbandwidth: 1Gbit\\n\", bandwidth: 5Mbps}}\n\
                    bandwidth: outbound=20Mbit,inbound=0.1Gbit\n";
        let config = GroupDocument::parse("t", text).unwrap().config;
        assert_eq!(
            GroupDocument::parse("t", &config.to_yaml()).unwrap().config,
            config
        );
        assert_eq!(
            config
                .resources
                .values()
                .next()
                .unwrap()
                .bandwidth
                .to_string(),
            "5Mbit"
        );
        let settings = GroupConfig {
            resources: Default::default(),
            ..config
        };
        assert_eq!(
            GroupConfig::default().diff(&settings),
            ["+ bandwidth outbound=20Mbit,inbound=100Mbit"]
        );
    }

    #[test]
    fn all_errors_are_reported_with_their_paths() {
        let text = "resources:\n  DB: {target: 'x:1'}\n  web: {}\n  app: {policy: best}\n  ok: {target: 'a:1', tarket: 2}\nextra: 1\n";
        let error = GroupDocument::parse("site.yaml", text)
            .unwrap_err()
            .to_string();
        for part in [
            "resources.DB: invalid name `DB`",
            "resources.web.target: required",
            "resources.app.policy: invalid value `best`",
            "resources.ok.tarket: unknown key, did you mean `target`?",
            "extra: unknown key",
        ] {
            assert!(error.contains(part), "{part} in {error}");
        }
        assert!(error.starts_with("site.yaml: 5 errors"), "{error}");
    }

    #[test]
    fn diff_lists_changed_resources_and_rules() {
        let old = GroupDocument::parse("t", DOCUMENT).unwrap().config;
        let mut new = old.clone();
        new.resources.remove("db".parse::<Name>().as_ref().unwrap());
        new.destinations.deny.clear();
        assert_eq!(
            old.diff(&new),
            [
                "- resource db {type: tcp, target: db.corp:5432, policy: p2c}",
                "- deny 10.9.0.0/16"
            ]
        );
        assert!(old.diff(&old).is_empty());
        let folder = r#"resources: {f: {folder: invoices, description: "a, \"b\"\nc"}}"#;
        assert_eq!(
            GroupConfig::default().diff(&GroupDocument::parse("t", folder).unwrap().config),
            [
                r#"+ resource f {type: folder, folder: {name: invoices}, policy: active_standby, description: "a, \"b\"\nc"}"#
            ]
        );
    }
}
