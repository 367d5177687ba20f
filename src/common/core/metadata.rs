//! Display names, external IDs and labels of customers, groups, agents and resources.
//!
//! Metadata is kept only in the gateway's store. Agents can neither read nor report it, and routing
//! never depends on it. The labels by which resources select agents are
//! [`AgentLabel`](crate::config::AgentLabel)s.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::message_formatting::diff_lines;

/// Maximum length of a display name, in characters.
pub const MAX_DISPLAY_NAME_CHARS: usize = 128;
/// Maximum length of an external ID or a label's value, in characters.
pub const MAX_VALUE_CHARS: usize = 255;
/// Maximum number of labels of one object, or in one filter.
pub const MAX_LABELS: usize = 32;
/// The regular expression for label keys.
pub const LABEL_KEY_PATTERN: &str = "^[A-Za-z0-9][A-Za-z0-9._/-]{0,62}$";
const MAX_LABEL_KEY_BYTES: usize = 63;
/// Maximum size of the keys and values of one object's labels together.
const MAX_LABELS_BYTES: usize = 2_048;

/// An object's metadata. An empty string means that the value is not set. Lifecycle events
/// contain its serialized form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    pub display_name: String,
    /// The object's ID in the system that manages it.
    pub external_id: String,
    pub labels: BTreeMap<String, String>,
}

/// A partial update. An empty string removes a value, and everything that is omitted is kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataUpdate {
    pub display_name: Option<String>,
    pub external_id: Option<String>,
    pub labels: BTreeMap<String, String>,
}

/// Selects objects in a list. The default selects all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataFilter {
    /// In lowercase.
    pub search: String,
    pub external_id: String,
    /// Required keys, each with its value unless any value matches.
    pub labels: Vec<(String, Option<String>)>,
}

/// An invalid value. It is never quoted, because it may contain control characters.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{field}: {message}")]
pub struct MetadataError {
    /// The path of the field, such as `labels.plan`.
    pub field: String,
    pub message: String,
}

impl Metadata {
    /// Returns the metadata after `update`.
    ///
    /// # Errors
    ///
    /// Fails if a value is too long or has control characters, a key is invalid, or the labels
    /// exceed their limits.
    pub fn updated(&self, update: &MetadataUpdate) -> Result<Self, MetadataError> {
        let mut new = self.clone();
        if let Some(name) = &update.display_name {
            check_text("display_name", name, MAX_DISPLAY_NAME_CHARS)?;
            new.display_name.clone_from(name);
        }
        if let Some(id) = &update.external_id {
            check_text("external_id", id, MAX_VALUE_CHARS)?;
            new.external_id.clone_from(id);
        }

        for (key, value) in &update.labels {
            check_label_key("labels", key)?;
            check_text(&format!("labels.{key}"), value, MAX_VALUE_CHARS)?;
            new.labels.insert(key.clone(), value.clone());
        }
        new.labels.retain(|_, value| !value.is_empty());

        check_label_count(new.labels.len())?;
        let labels_len: usize = new
            .labels
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum();
        if labels_len > MAX_LABELS_BYTES {
            return Err(invalid(
                "labels",
                format!("must be at most {MAX_LABELS_BYTES} bytes in total"),
            ));
        }

        Ok(new)
    }

    /// Returns the update that turns `self` into `new`.
    pub fn update_to(&self, new: &Self) -> MetadataUpdate {
        let removed = self.labels.keys().map(|key| (key.clone(), String::new()));
        MetadataUpdate {
            display_name: Some(new.display_name.clone()),
            external_id: Some(new.external_id.clone()),
            labels: removed.chain(new.labels.clone()).collect(),
        }
    }

    /// Returns one line for each old and each new value, such as `+ label plan=gold`.
    pub fn diff(&self, new: &Self) -> Vec<String> {
        diff_lines(&self.describe(), &new.describe())
    }

    fn describe(&self) -> Vec<String> {
        let texts = [
            ("display_name", &self.display_name),
            ("external_id", &self.external_id),
        ];
        let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
        let labels = self
            .labels
            .iter()
            .map(|(key, value)| format!("label {key}={value}"));
        texts
            .map(|(field, text)| format!("{field} {text}"))
            .chain(labels)
            .collect()
    }
}

impl MetadataUpdate {
    /// Creates an update from the fields of a request.
    pub fn new<'a>(
        display_name: Option<&str>,
        external_id: Option<&str>,
        labels: impl IntoIterator<Item = (&'a String, &'a String)>,
    ) -> Self {
        Self {
            display_name: display_name.map(str::to_owned),
            external_id: external_id.map(str::to_owned),
            labels: labels
                .into_iter()
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
        }
    }

    /// Returns the metadata of a new object.
    ///
    /// # Errors
    ///
    /// Fails like [`Metadata::updated`].
    pub fn to_metadata(&self) -> Result<Metadata, MetadataError> {
        Metadata::default().updated(self)
    }
}

impl MetadataFilter {
    /// Parses a filter. Each of `labels` is `KEY=VALUE` or `KEY`. Empty strings select everything.
    ///
    /// # Errors
    ///
    /// Fails if there are too many labels, one has an invalid key, or a value is too long or has
    /// control characters.
    pub fn parse(
        search: &str,
        external_id: &str,
        labels: &[String],
    ) -> Result<Self, MetadataError> {
        check_text("search", search, MAX_VALUE_CHARS)?;
        check_text("external_id", external_id, MAX_VALUE_CHARS)?;
        check_label_count(labels.len())?;

        let mut parsed_labels = Vec::new();
        for (index, text) in labels.iter().enumerate() {
            let (key, value) = match text.split_once('=') {
                Some((key, value)) => (key, Some(value)),
                None => (text.as_str(), None),
            };
            let field = format!("labels[{index}]");
            check_label_key(&field, key)?;
            check_text(&field, value.unwrap_or_default(), MAX_VALUE_CHARS)?;
            parsed_labels.push((key.to_owned(), value.map(str::to_owned)));
        }

        Ok(Self {
            search: search.to_lowercase(),
            external_id: external_id.to_owned(),
            labels: parsed_labels,
        })
    }

    /// Returns whether the filter selects the object with this `name`, which is in lowercase.
    pub fn matches(&self, name: &str, metadata: &Metadata) -> bool {
        if !self.external_id.is_empty() && self.external_id != metadata.external_id {
            return false;
        }

        let has_labels = self.labels.iter().all(|(key, wanted)| {
            metadata
                .labels
                .get(key)
                .is_some_and(|value| wanted.as_ref().is_none_or(|wanted| wanted == value))
        });
        if !has_labels {
            return false;
        }

        name.contains(&self.search) || metadata.display_name.to_lowercase().contains(&self.search)
    }
}

fn check_text(field: &str, text: &str, max_chars: usize) -> Result<(), MetadataError> {
    if text.chars().nth(max_chars).is_some() {
        return Err(invalid(
            field,
            format!("must be at most {max_chars} characters long"),
        ));
    }

    // Line separators and bidirectional overrides could make one name look like another.
    if text.contains(|c: char| {
        c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    }) {
        return Err(invalid(
            field,
            "must not contain control characters".to_owned(),
        ));
    }

    Ok(())
}

fn check_label_key(field: &str, key: &str) -> Result<(), MetadataError> {
    if key.len() <= MAX_LABEL_KEY_BYTES
        && key.starts_with(|first: char| first.is_ascii_alphanumeric())
        && key
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._/-".contains(&byte))
    {
        return Ok(());
    }
    let message = format!(
        "a key must be 1 to {MAX_LABEL_KEY_BYTES} letters, digits, periods, underscores, slashes or hyphens, \
         starting with a letter or digit"
    );
    Err(invalid(field, message))
}

fn check_label_count(count: usize) -> Result<(), MetadataError> {
    if count > MAX_LABELS {
        return Err(invalid(
            "labels",
            format!("must have at most {MAX_LABELS} entries"),
        ));
    }
    Ok(())
}

fn invalid(field: &str, message: String) -> MetadataError {
    MetadataError {
        field: field.to_owned(),
        message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_labels(labels: &[(&str, &str)]) -> MetadataUpdate {
        let labels = labels
            .iter()
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        MetadataUpdate {
            labels,
            ..MetadataUpdate::default()
        }
    }

    fn acme() -> Metadata {
        let display_name = Some("Äcme Corp".into());
        let external_id = Some("Org:1".into());
        let labels = with_labels(&[("plan", "gold"), ("a.io/query", "x=1")]).labels;
        MetadataUpdate {
            display_name,
            external_id,
            labels,
        }
        .to_metadata()
        .unwrap()
    }

    #[test]
    fn update_keeps_omitted_values_and_removes_empty_ones() {
        let update = MetadataUpdate {
            external_id: Some(String::new()),
            ..with_labels(&[("plan", ""), ("eu", "1")])
        };
        let new = acme().updated(&update).unwrap();
        assert_eq!(
            acme().diff(&new),
            ["- external_id Org:1", "- label plan=gold", "+ label eu=1"]
        );
        assert_eq!(new.updated(&new.update_to(&acme())), Ok(acme()));
    }

    #[test]
    fn invalid_value_names_its_field() {
        let field = |update: MetadataUpdate| update.to_metadata().err().map(|error| error.field);
        let named = |text: &str| MetadataUpdate {
            display_name: Some(text.into()),
            ..Default::default()
        };
        assert_eq!(field(named(&"é".repeat(128))), None);
        for text in [
            &*"e".repeat(129),
            "a\nb",
            "a\0",
            "\u{1b}[2J",
            "\u{9b}",
            "a\u{202e}b",
            "a\u{2028}",
        ] {
            assert_eq!(
                field(named(text)).as_deref(),
                Some("display_name"),
                "{text:?}"
            );
        }
        for key in ["", "-a", "a b", "a=b", "é", &"k".repeat(64)] {
            assert_eq!(
                field(with_labels(&[(key, "v")])).as_deref(),
                Some("labels"),
                "{key}"
            );
        }
        assert_eq!(
            field(with_labels(&[("plan", "a\tb")])).as_deref(),
            Some("labels.plan")
        );
    }

    #[test]
    fn label_limits_apply_to_the_result_of_an_update() {
        let numbered = |count: usize, value: &str| MetadataUpdate {
            labels: (0..count)
                .map(|key| (key.to_string(), value.to_owned()))
                .collect(),
            ..MetadataUpdate::default()
        };
        let full = numbered(MAX_LABELS, "v").to_metadata().unwrap();
        assert!(full.updated(&with_labels(&[("new", "v")])).is_err());
        assert!(
            full.updated(&with_labels(&[("new", "v"), ("0", "")]))
                .is_ok()
        );
        assert!(
            numbered(9, &"v".repeat(255))
                .to_metadata()
                .unwrap_err()
                .message
                .contains("in total")
        );
    }

    #[test]
    fn filter_requires_every_part() {
        let matches = |search, external_id, labels: &[&str]| {
            let labels: Vec<_> = labels.iter().map(|&label| label.to_owned()).collect();
            MetadataFilter::parse(search, external_id, &labels)
                .unwrap()
                .matches("c-17", &acme())
        };
        assert!(matches("", "", &[]) && matches("c-1", "Org:1", &["plan", "a.io/query=x=1"]));
        assert!(matches("äCME", "", &["plan=gold"]));
        assert!(
            !matches("zulu", "", &[]) && !matches("", "org:1", &[]) && !matches("", "Org", &[])
        );
        assert!(!matches("", "", &["plan", "region"]) && !matches("", "", &["plan=go"]));
        assert_eq!(
            MetadataFilter::parse("", "", &["=a".into()])
                .unwrap_err()
                .field,
            "labels[0]"
        );
    }
}
