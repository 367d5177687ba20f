//! Reads the secrets that the agent's config file defines, each with its usage policy.

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use warren_core::{
    config_reader::SectionReader,
    id::Name,
    secret_policy::{AccountLimits, PolicyError, SecretPolicy, ValueKind},
};
use warren_secrets::{LocalSecret, SecretSource, SecretsConfig};

const MISSING_POLICY_MESSAGE: &str = "a secret needs a source and the servers that may receive it, such as \
    {source: \"file:/etc/warren/orders.password\", for: [\"db.corp:5432\"]}";

pub(super) fn read_secrets(section: SectionReader<'_>) -> BTreeMap<Name, LocalSecret> {
    let problems = section.problems();
    let mut secrets = BTreeMap::new();
    for (key, value) in section.entries() {
        let path = format!("secrets.{key}");
        let name = key.parse::<Name>().map_err(|error| problems.report(path.clone(), error)).ok();
        if !value.is_object() {
            // The value may be the secret itself, so the error does not quote it.
            problems.report(path, MISSING_POLICY_MESSAGE);
            continue;
        }
        match read_secret(SectionReader::at_path(path.clone(), value, problems)) {
            Ok(secret) => secrets.extend(name.zip(secret)),
            Err(error) => problems.report(path, error),
        }
    }
    secrets
}

/// Serializes the settings in the form that the config file uses.
pub(super) fn serialize<S: Serializer>(config: &SecretsConfig, serializer: S) -> Result<S::Ok, S::Error> {
    let describe = |secret: &LocalSecret| {
        let mut fields = json!(secret.policy);
        fields["source"] = json!(secret.source.to_string());
        if let (true, Some(fields)) = (secret.policy.uses.is_empty(), fields.as_object_mut()) {
            fields.remove("use");
        }
        // The file has the limits next to the other keys.
        if let Some(fields) = fields.as_object_mut()
            && let Some(Value::Object(limits)) = fields.remove("limits")
        {
            fields.extend(limits);
        }
        if let Some(path) = &secret.server_ca_path {
            fields["server_ca"] = json!(path);
        }
        fields
    };
    let secrets: Value =
        config.local.iter().map(|(name, secret)| (name.to_string(), describe(secret))).collect();
    json!({"secrets": secrets, "vault": config.vault.as_deref().map(super::vault::dump)})
        .serialize(serializer)
}

/// Parses one secret's definition. If a required key is missing or the source is invalid, reports the problem
/// and returns `None`.
fn read_secret(mut fields: SectionReader<'_>) -> Result<Option<LocalSecret>, PolicyError> {
    let is_complete = fields.has("source") && fields.has("for");
    if !is_complete {
        fields.report(if fields.has("source") { "for" } else { "source" }, MISSING_POLICY_MESSAGE);
    }
    let source = fields.parse::<SecretSource>("source");
    let server_ca_path = fields.string("server_ca").map(PathBuf::from);
    let server_ca = server_ca_path.as_deref().map(super::ca_file::read_pem).transpose();
    fields.reject_empty_list("use", "list at least one use, or remove the key to allow the default uses");
    fields.reject_empty_list("server_pin", "list at least one fingerprint, or remove the key");
    let policy = SecretPolicy {
        servers: fields.list("for").unwrap_or_default(),
        uses: fields.list("use").unwrap_or_default(),
        virtual_hosts: fields.list("virtual_hosts").unwrap_or_default(),
        token_url: fields.parse("token_url"),
        min_tls: fields.parse("min_tls"),
        server_ca: server_ca.map_err(|problem| fields.report("server_ca", problem)).ok().flatten(),
        server_pins: fields.list("server_pin").unwrap_or_default(),
        allow_weak_auth: fields.boolean("allow_weak_auth").unwrap_or_default(),
        limits: AccountLimits {
            users: read_limit(&mut fields, "users"),
            methods: read_limit(&mut fields, "methods"),
            paths: read_limit(&mut fields, "paths"),
            read_only: fields.boolean("read_only").unwrap_or_default(),
        },
    };
    fields.finish();
    if !is_complete {
        return Ok(None);
    }
    // The default uses depend on the value, which is not read yet.
    let mut complete = policy.clone();
    if complete.uses.is_empty() {
        complete.uses = ValueKind::Opaque.default_uses(complete.token_url.is_some());
    }
    complete.validate()?;
    Ok(source.map(|source| LocalSecret { source, policy, server_ca_path }))
}

fn read_limit(fields: &mut SectionReader<'_>, key: &'static str) -> Vec<String> {
    fields.reject_empty_list(key, "list at least one value, or remove the key to allow all");
    fields.list(key).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use warren_core::config_reader::{ProblemCollector, parse_yaml};

    use super::*;

    fn parse(value: Value) -> Result<BTreeMap<Name, LocalSecret>, String> {
        let problems = ProblemCollector::default();
        let secrets = read_secrets(SectionReader::root(value, &problems));
        problems.into_result("test", secrets).map_err(|error| error.to_string())
    }

    #[test]
    fn secret_policy_round_trips_through_dump() {
        let yaml = "a: {source: 'env:A', for: ['db:1'], users: [app]}\n\
            b: {source: 'env:B', for: 'erp:443', use: ['header:X-Key'], min_tls: none, virtual_hosts: [x.corp]}";
        let secrets = parse(parse_yaml("test", yaml).unwrap()).unwrap();
        assert_eq!(secrets.len(), 2);
        let config = SecretsConfig { local: secrets, ..SecretsConfig::default() };
        let mut dump = serialize(&config, serde_json::value::Serializer).unwrap();
        assert_eq!(parse(dump["secrets"].take()).unwrap(), config.local);
    }

    #[test]
    fn secret_without_valid_policy_is_rejected() {
        for (secret, expected) in [
            (json!("hunter2"), "needs a source and the servers"),
            (json!({"source": "env:A"}), "needs a source and the servers"),
            (json!({"source": "env:A", "for": ["db"]}), "needs a port"),
            (json!({"source": "env:A", "for": ["db:1"], "use": ["oauth-client"]}), "requires a token URL"),
            (json!({"source": "env:A", "for": ["db:1"], "use": []}), "a.use: must not be empty"),
            (
                json!({"source": "env:A", "for": ["db:1"], "server_pin": null}),
                "a.server_pin: must not be empty",
            ),
            (json!({"source": "hunter2", "for": ["db:1"]}), "invalid secret source"),
        ] {
            let error = parse(json!({ "a": secret })).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
