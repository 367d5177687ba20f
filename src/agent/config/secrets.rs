//! Reads the secrets that the agent's config file defines, each with its usage policy.

use std::{collections::BTreeMap, path::PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_core::{
    config::TokenUrl,
    id::Name,
    net::destination::DestinationPattern,
    secret_policy::{
        AccountLimits, MinTls, SecretPolicy, SecretUse, ServerPin, ValueKind, VirtualHost,
    },
    settings::config_reader::SectionReader,
};
use warren_fs::text_file;
use warren_secrets::{LocalSecret, SecretSource};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "a source and the servers that may receive the secret, such as \
        {source: \"file:/etc/warren/orders.password\", for: [\"db.corp:5432\"]}"
)]
pub struct SecretSection {
    /// Source of a [secret](../guides/secrets.md): `file:PATH`, `env:NAME`, `exec:PROGRAM` or
    /// `vault:PATH#FIELD`. The arguments of `exec:` are separated by spaces and cannot be
    /// quoted.
    #[schemars(extend("format" = "secret-source"))]
    source: SecretSource,
    /// Servers that may receive the secret or anything derived from it. Uses the same patterns
    /// as `egress.allow`, each with a port. Patterns match a resource's target as written, not
    /// the address that it resolves to.
    #[serde(rename = "for")]
    servers: Vec<DestinationPattern>,
    /// Allowed uses: `database`, `authorization`, `header:NAME`, `oauth-client`,
    /// `client-certificate` or `ca-bundle`. The default is `client-certificate` for a private
    /// key, `ca-bundle` for certificates, `oauth-client` if `token_url` is set, and otherwise
    /// `database` and `authorization`. Default: Depends on the value.
    #[serde(rename = "use", default)]
    uses: Vec<SecretUse>,
    /// Allowed `Host` headers and TLS server names of HTTP resources. Default: The target's
    /// host.
    #[serde(default)]
    virtual_hosts: Vec<VirtualHost>,
    /// The OAuth token endpoint that may receive the secret.
    token_url: Option<TokenUrl>,
    /// `none`, `require` (any TLS) or `verify`. By default, methods that send the value itself
    /// need `verify`, and challenge-response methods need `none` unless `server_ca` or `server_pin`
    /// is set. Default: Depends on the method.
    #[schemars(extend("enum" = ["none", "require", "verify"]))]
    min_tls: Option<MinTls>,
    /// CA certificate file for `verify`. A resource's own CA or pin does not count. Default:
    /// System trust store.
    #[schemars(extend("format" = "path"))]
    server_ca: Option<PathBuf>,
    /// Server certificates that satisfy `verify`, as `sha256:FINGERPRINT`.
    #[serde(default)]
    server_pin: Vec<ServerPin>,
    /// Allow PostgreSQL's MD5 authentication, and SCRAM with fewer than 4,096 iterations.
    #[serde(default)]
    allow_weak_auth: bool,
    /// Most consecutive failed logins before agents pause for 31 minutes. Default: `7`.
    #[schemars(range(min = 1, max = 7))]
    max_failed_logins: Option<u8>,
    /// Never suspend logins, because the account has no lockout.
    #[serde(default)]
    no_lockout: bool,
    /// User names that a resource may log in with. Default: Any.
    #[serde(default)]
    users: Vec<String>,
    /// HTTP methods that requests with the secret may have. Default: Any.
    #[serde(default)]
    methods: Vec<String>,
    /// Paths that HTTP requests with the secret may have or be below. Default: Any.
    #[serde(default)]
    paths: Vec<String>,
    /// Allow only LDAP operations that change nothing.
    #[serde(default)]
    read_only: bool,
}

impl SecretSection {
    fn build_policy(&self, section: &SectionReader<'_>) -> SecretPolicy {
        section.reject_empty_list(
            "use",
            "list at least one use, or remove the key to allow the default uses",
        );
        section.reject_empty_list(
            "server_pin",
            "list at least one fingerprint, or remove the key",
        );
        for key in ["min_tls", "server_ca", "read_only"] {
            section.reject_null(key);
        }
        for key in ["users", "methods", "paths"] {
            section.reject_empty_list(
                key,
                "list at least one value, or remove the key to allow all",
            );
        }

        let Self {
            servers,
            uses,
            virtual_hosts,
            token_url,
            min_tls,
            server_pin,
            users,
            methods,
            paths,
            ..
        } = self.clone();
        let policy = SecretPolicy {
            servers,
            uses,
            virtual_hosts,
            token_url,
            min_tls,
            server_ca: self.read_server_ca(section),
            server_pins: server_pin,
            allow_weak_auth: self.allow_weak_auth,
            max_failed_logins: self.max_failed_logins,
            no_lockout: self.no_lockout,
            limits: AccountLimits {
                users,
                methods,
                paths,
                read_only: self.read_only,
            },
        };

        // The default uses depend on the value, which is not read yet.
        let mut complete = policy.clone();
        if complete.uses.is_empty() {
            complete.uses = ValueKind::Opaque.default_uses(complete.token_url.is_some());
        }
        if let Err(error) = complete.validate() {
            section.report_section(error);
        }
        policy
    }

    fn read_server_ca(&self, section: &SectionReader<'_>) -> Option<String> {
        let path = self.server_ca.as_ref()?;
        text_file::read(path)
            .map_err(|error| {
                section.report(
                    "server_ca",
                    format!("failed to read `{}`: {error}", path.display()),
                )
            })
            .ok()
    }
}

pub(super) fn build_secrets(
    root: &SectionReader<'_>,
    sections: &BTreeMap<Name, SecretSection>,
) -> BTreeMap<Name, LocalSecret> {
    let all_secrets = root.section("secrets");
    let mut secrets = BTreeMap::new();
    for (name, section) in sections {
        let secret = LocalSecret {
            source: section.source.clone(),
            policy: section.build_policy(&all_secrets.section(name.as_str())),
            server_ca_path: section.server_ca.clone(),
        };
        secrets.insert(name.clone(), secret);
    }
    secrets
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use warren_core::settings::config_reader::parse_yaml;

    use super::*;
    use crate::{AgentConfig, ConfigOverrides};

    fn parse(secrets: Value) -> Result<AgentConfig, String> {
        let keys = json!({"gateways": ["https://a"], "secrets": secrets});
        AgentConfig::load(None, ConfigOverrides::default().with(keys))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn secret_policy_round_trips_through_dump() {
        let yaml = "a: {source: 'env:A', for: ['db:1'], users: [app]}\n\
            b: {source: 'env:B', for: 'erp:443', use: ['header:X-Key'], min_tls: none, virtual_hosts: [x.corp]}";
        let config = parse(parse_yaml("test", yaml).unwrap()).unwrap();
        let secrets = &config.reloadable.secrets.local;
        assert_eq!(
            secrets[&"a".parse::<Name>().unwrap()].policy.limits.users,
            ["app"]
        );
        assert_eq!(secrets.len(), 2);
        let reloaded = parse(config.dump_keys()["secrets"].take()).unwrap();
        assert_eq!(reloaded.reloadable.secrets.local, *secrets);
    }

    #[test]
    fn secret_without_valid_policy_is_rejected() {
        for (secret, expected) in [
            (json!("hunter2"), "expected a source and the servers"),
            (
                json!({"source": "env:A"}),
                "expected a source and the servers",
            ),
            (json!({"source": "env:A", "for": ["db"]}), "needs a port"),
            (
                json!({"source": "env:A", "for": ["db:1"], "use": ["oauth-client"]}),
                "requires a token URL",
            ),
            (
                json!({"source": "env:A", "for": ["db:1"], "use": []}),
                "a.use: must not be empty",
            ),
            (
                json!({"source": "env:A", "for": ["db:1"], "server_pin": null}),
                "a.server_pin: must not be empty",
            ),
            (
                json!({"source": "hunter2", "for": ["db:1"]}),
                "invalid secret source",
            ),
        ] {
            let error = parse(json!({ "a": secret })).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
