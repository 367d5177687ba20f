//! Reads the secrets that the agent's config file defines, each with its usage policy.

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use warren_core::{
    fields::Fields,
    id::Name,
    secret_policy::{PolicyError, SecretPolicy, ValueKind},
};
use warren_secrets::{LocalSecret, Place, SecretsConfig};

const NEEDS_POLICY: &str = "a secret needs a source and the servers that may receive it, such as \
    {source: \"file:/etc/warren/orders.password\", for: [\"db.corp:5432\"]}";

pub(super) fn read(section: Fields<'_>) -> BTreeMap<Name, LocalSecret> {
    let problems = section.problems();
    let mut secrets = BTreeMap::new();
    for (key, value) in section.entries() {
        let path = format!("secrets.{key}");
        let name = key.parse::<Name>().map_err(|error| problems.note(path.clone(), error)).ok();
        if !value.is_object() {
            // The value may be the secret itself, so the error does not quote it.
            problems.note(path, NEEDS_POLICY);
            continue;
        }
        match read_secret(Fields::at(path.clone(), value, problems)) {
            Ok(secret) => secrets.extend(name.zip(secret)),
            Err(error) => problems.note(path, error),
        }
    }
    secrets
}

/// Serializes the settings in the form that the config file uses.
pub(super) fn serialize<S: Serializer>(config: &SecretsConfig, serializer: S) -> Result<S::Ok, S::Error> {
    let describe = |secret: &LocalSecret| {
        let mut fields = json!(secret.policy);
        fields["source"] = json!(secret.source.to_string());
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

/// Returns `None`, after reporting the problem, if a key is missing or the source is invalid.
fn read_secret(mut fields: Fields<'_>) -> Result<Option<LocalSecret>, PolicyError> {
    let is_complete = fields.has("source") && fields.has("for");
    if !is_complete {
        fields.note(if fields.has("source") { "for" } else { "source" }, NEEDS_POLICY);
    }
    let source = fields.parse::<Place>("source");
    let server_ca_path = fields.text("server_ca").map(PathBuf::from);
    let server_ca = server_ca_path.as_deref().map(super::ca_file::read_pem).transpose();
    let policy = SecretPolicy {
        servers: fields.list("for").unwrap_or_default(),
        uses: fields.list("use").unwrap_or_default(),
        virtual_hosts: fields.list("virtual_hosts").unwrap_or_default(),
        token_url: fields.parse("token_url"),
        min_tls: fields.parse("min_tls"),
        server_ca: server_ca.map_err(|problem| fields.note("server_ca", problem)).ok().flatten(),
        server_pins: fields.list("server_pin").unwrap_or_default(),
        allow_weak_auth: fields.flag("allow_weak_auth").unwrap_or_default(),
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

#[cfg(test)]
mod tests {
    use warren_core::fields::{Problems, parse_yaml};

    use super::*;

    fn parse(value: Value) -> Result<BTreeMap<Name, LocalSecret>, String> {
        let problems = Problems::default();
        let secrets = read(Fields::root(value, &problems));
        problems.into_result("test", secrets).map_err(|error| error.to_string())
    }

    #[test]
    fn a_policy_is_read_back_from_its_dump() {
        let yaml = "a: {source: 'env:A', for: ['db:1']}\n\
            b: {source: 'env:B', for: 'erp:443', use: ['header:X-Key'], min_tls: none, virtual_hosts: [x.corp]}";
        let secrets = parse(parse_yaml("test", yaml).unwrap()).unwrap();
        assert_eq!(secrets.len(), 2);
        let config = SecretsConfig { local: secrets, ..SecretsConfig::default() };
        let mut dump = serialize(&config, serde_json::value::Serializer).unwrap();
        assert_eq!(parse(dump["secrets"].take()).unwrap(), config.local);
    }

    #[test]
    fn a_secret_without_a_valid_policy_is_an_error() {
        for (secret, expected) in [
            (json!("hunter2"), "needs a source and the servers"),
            (json!({"source": "env:A"}), "needs a source and the servers"),
            (json!({"source": "env:A", "for": ["db"]}), "needs a port"),
            (json!({"source": "env:A", "for": ["db:1"], "use": ["oauth-client"]}), "requires a token URL"),
            (json!({"source": "hunter2", "for": ["db:1"]}), "invalid secret source"),
        ] {
            let error = parse(json!({ "a": secret })).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
