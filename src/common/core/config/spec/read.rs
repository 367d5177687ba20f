//! Reads a [`ResourceSpec`] as users write it. Unlike the stored form, that has short forms, and
//! may have keys without a value.

use serde_json::{Value, json};

use crate::{
    config::{LoginProtocol, ResourceSpec},
    settings::config_reader::SectionReader,
};

impl ResourceSpec {
    /// Reads a resource's keys from `fields`. Returns `None` if one has a value of the wrong type.
    pub fn read(fields: &mut SectionReader<'_>) -> Option<Self> {
        fields.expand_labels("agents.labels");
        reject_empty_restrictions(fields);
        expand_short_forms(fields);
        let mut spec = fields.read_keys::<Self>(&Self::plain_keys());
        // Serde would read these flattened keys without the paths for their errors.
        for protocol in LoginProtocol::ALL {
            let login = fields.read_key(protocol.as_str());
            match (&mut spec, login) {
                (Some(spec), Some(login)) => spec.logins.extend([(protocol, login)]),
                _ if fields.has(protocol.as_str()) => spec = None,
                _ => {}
            }
        }
        spec
    }

    /// Returns the keys, except those that are named after login protocols.
    pub fn plain_keys() -> Vec<&'static str> {
        let fields = Self::FIELDS.iter().filter(|field| **field != "logins");
        fields.map(|field| field.trim_start_matches("r#")).collect()
    }
}

/// Most keys count as absent if they have no value. Those that restrict access do not, because
/// commenting out their contents would lift the restriction.
fn reject_empty_restrictions(fields: &SectionReader<'_>) {
    for key in [
        "callers",
        "agents.quick_start",
        "http.auth",
        "http.client_certificate",
    ] {
        fields.reject_null(key);
    }
    for protocol in LoginProtocol::ALL {
        fields.reject_null(protocol.as_str());
    }

    // The default mode may not verify the target, or not use TLS at all.
    for section in LoginProtocol::ALL
        .map(LoginProtocol::as_str)
        .iter()
        .chain(&["http"])
    {
        for key in ["tls", "tls.mode", "tls.ca", "tls.pin"] {
            fields.reject_null(&format!("{section}.{key}"));
        }
    }

    // An empty list looks like "nobody" or "no agents", but would mean all of them.
    fields.reject_empty_list(
        "allowed_networks",
        "list at least one network or remove the key",
    );
    for key in ["agents", "agents.names", "agents.labels"] {
        fields.reject_empty_list(key, "set a value or remove the key");
    }
}

fn expand_short_forms(fields: &mut SectionReader<'_>) {
    fields.expand_short_form("folder", "name");
    fields.expand_short_form("commands", "name");
    fields.expand_short_form("http.tls", "mode");
    for protocol in LoginProtocol::ALL {
        fields.expand_short_form(&format!("{protocol}.tls"), "mode");
    }
    if let Some(names @ (Value::String(_) | Value::Array(_))) = fields.get_mut("agents") {
        *names = json!({"names": names});
    }
}
