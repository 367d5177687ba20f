//! Reads the fields of a [`Spec`] from YAML or JSON, reporting unknown keys and values of the wrong
//! type.
//!
//! Most keys count as absent if they have no value. Those that restrict access do not, because
//! commenting out their contents would lift the restriction.

use std::{collections::BTreeMap, fmt::Display, str::FromStr};

use serde_json::Value;

use super::{AgentsSpec, Interval, LoginSpec, NameSpec, SecretSpec, Spec, TlsMode, TlsSpec};
use crate::{config::LoginProtocol, settings::config_reader::SectionReader};

type Fields<'p> = SectionReader<'p>;
type Key = &'static str;

pub(crate) fn string(fields: &mut Fields<'_>, key: Key) -> Option<String> {
    fields.string(key)
}

pub(crate) fn non_null_string(fields: &mut Fields<'_>, key: Key) -> Option<String> {
    fields.reject_null(key);
    fields.string(key)
}

pub(crate) fn boolean(fields: &mut Fields<'_>, key: Key) -> Option<bool> {
    fields.boolean(key)
}

pub(crate) fn flag(fields: &mut Fields<'_>, key: Key) -> bool {
    fields.boolean(key).unwrap_or_default()
}

pub(crate) fn count(fields: &mut Fields<'_>, key: Key) -> Option<u32> {
    fields.integer(key, 0..=u32::MAX.into())?.try_into().ok()
}

pub(crate) fn interval(fields: &mut Fields<'_>, key: Key) -> Option<Interval> {
    fields.duration(key).map(Interval)
}

pub(crate) fn keyword<T: FromStr<Err: Display>>(fields: &mut Fields<'_>, key: Key) -> Option<T> {
    fields.parse(key)
}

pub(crate) fn non_null_keyword<T: FromStr<Err: Display>>(
    fields: &mut Fields<'_>,
    key: Key,
) -> Option<T> {
    fields.reject_null(key);
    fields.parse(key)
}

pub(crate) fn list(fields: &mut Fields<'_>, key: Key) -> Vec<String> {
    fields.list(key).unwrap_or_default()
}

/// An empty list looks like "allow nobody", but would leave the port open.
pub(crate) fn networks(fields: &mut Fields<'_>, key: Key) -> Vec<String> {
    fields.reject_empty_list(key, "list at least one network or remove the key");
    list(fields, key)
}

pub(crate) fn block<T: Spec>(fields: &mut Fields<'_>, key: Key) -> Option<T> {
    let value = fields.take(key)?;
    let mut inner = SectionReader::at_path(fields.path_of(key), value, fields.problems());
    let spec = T::read(&mut inner);
    inner.finish();
    Some(spec)
}

pub(crate) fn non_null_block<T: Spec>(fields: &mut Fields<'_>, key: Key) -> Option<T> {
    fields.reject_null(key);
    block(fields, key)
}

/// Reads the blocks that are named after login protocols.
pub(crate) fn logins(fields: &mut Fields<'_>, _: Key) -> BTreeMap<LoginProtocol, LoginSpec> {
    let mut logins = BTreeMap::new();
    for protocol in LoginProtocol::ALL {
        if let Some(login) = non_null_block(fields, protocol.as_str()) {
            logins.insert(protocol, login);
        }
    }
    logins
}

/// Reads `{names: [..], labels: ..}`, or just the names.
pub(crate) fn agents(fields: &mut Fields<'_>, key: Key) -> Option<AgentsSpec> {
    if fields.has_mapping(key) {
        return block(fields, key);
    }
    let names = agent_names(fields, key);
    (!names.is_empty()).then(|| AgentsSpec {
        names,
        ..AgentsSpec::default()
    })
}

/// An empty list looks like "no agents", but would select all of them.
pub(crate) fn agent_names(fields: &mut Fields<'_>, key: Key) -> Vec<String> {
    fields.reject_empty_list(key, "set a value or remove the key");
    list(fields, key)
}

/// Like [`agent_names`], for a list of `KEY=VALUE` or a mapping.
pub(crate) fn agent_labels(fields: &mut Fields<'_>, key: Key) -> Vec<String> {
    fields.reject_null(key);
    let labels = fields.key_value_list(key);
    if labels.as_ref().is_some_and(Vec::is_empty) {
        fields.report(key, "must not be empty; set a value or remove the key");
    }
    labels.unwrap_or_default()
}

/// Reads `{name: NAME}`, or just the name.
pub(crate) fn name(fields: &mut Fields<'_>, key: Key) -> Option<NameSpec> {
    if !is_string(fields, key) {
        return block(fields, key);
    }
    let name = fields.string(key);
    Some(NameSpec { name })
}

/// Reads `{mode: MODE, ..}`, or just the mode.
pub(crate) fn tls(fields: &mut Fields<'_>, key: Key) -> Option<TlsSpec> {
    if !is_string(fields, key) {
        return block(fields, key);
    }
    fields.parse::<TlsMode>(key).map(TlsSpec::from)
}

/// Reads `{secret: NAME}`. Any other value is discarded, because it may be the secret itself.
/// Validation later reports the field as invalid.
pub(crate) fn secret(fields: &mut Fields<'_>, key: Key) -> Option<SecretSpec> {
    if fields.has_mapping(key) {
        return block(fields, key);
    }
    fields.take(key).map(|_| SecretSpec::default())
}

pub(crate) fn non_null_secret(fields: &mut Fields<'_>, key: Key) -> Option<SecretSpec> {
    fields.reject_null(key);
    secret(fields, key)
}

pub(crate) fn secret_name(fields: &mut Fields<'_>, key: Key) -> String {
    fields.string(key).unwrap_or_default()
}

fn is_string(fields: &mut Fields<'_>, key: Key) -> bool {
    matches!(fields.value(key).value, Value::String(_))
}
