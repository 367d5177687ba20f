//! The `notify` section: webhook and email receivers for alerts.
//!
//! ```yaml
//! notify:
//!   - name: ops
//!     webhook: {url: https://hooks.example.com/warren, secret_file: /etc/warren/webhook.secret}
//!   - name: acme-night
//!     customers: [acme]
//!     email: {server: smtps://warren@mail.example.com, password_file: /etc/warren/mail.password,
//!            from: warren@example.com, to: [night@example.com]}
//! ```

use std::{collections::BTreeSet, fmt, path::PathBuf, str::FromStr};

use hyper::http::Uri;
use serde::{Serialize, Serializer, ser::SerializeMap};
use serde_json::Value;
use thiserror::Error;
use warren_core::{config_reader::SectionReader, id::Name};

use super::values::parse_ca_file;

mod smtp_server;

pub use smtp_server::{SmtpServer, SmtpTlsMode};

/// Maximum number of receivers. Each one has its own task and queue.
const MAX_RECEIVERS: usize = 32;

/// A destination for alert notifications.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ReceiverConfig {
    pub name: Name,
    #[serde(flatten)]
    pub transport: ReceiverTransport,
    /// Groups to notify about, as `GROUP` or `CUSTOMER/GROUP`. An alert is sent if it matches `groups` or
    /// `customers`, or if both are empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub customers: Vec<Name>,
    /// PEM file with CA certificates to trust instead of the system's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ReceiverTransport {
    Webhook(WebhookConfig),
    Email(EmailConfig),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookConfig {
    pub url: WebhookUrlSource,
    /// File with the secret that signs requests.
    pub secret_file: Option<PathBuf>,
    pub format: WebhookFormat,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct EmailConfig {
    #[serde(flatten, serialize_with = "serialize_server")]
    pub server: SmtpServer,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    pub from: EmailAddress,
    pub to: Vec<EmailAddress>,
}

/// Where a webhook's URL comes from. It can be kept in a file because the URL is often the only credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WebhookUrlSource {
    Inline(WebhookUrl),
    File(PathBuf),
}

/// An `http://` or `https://` URL. Its `Debug` output omits the path and query, which may be secret.
#[derive(Clone, PartialEq, Eq)]
pub struct WebhookUrl(Uri);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WebhookFormat {
    CloudEvents,
    /// Slack's message format, `{"text": …}`, which Mattermost and Rocket.Chat also accept.
    Slack,
}

/// An email address of the form `NAME@HOST`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct EmailAddress(String);

/// An invalid value in the `notify` section. Messages omit values that may contain a secret.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ReceiverConfigError {
    #[error("invalid webhook URL: expected https://HOST/PATH or http://HOST/PATH, without credentials")]
    Url,
    #[error("invalid webhook format `{0}`: expected cloudevents or slack")]
    Format(String),
    #[error("invalid email address `{0}`: expected NAME@HOST")]
    Address(String),
    #[error(
        "invalid SMTP server URL: expected smtps://[USER@]HOST[:PORT], or smtp:// for STARTTLS; put the password in password_file"
    )]
    Server,
}

pub(super) fn parse_receivers(root: &mut SectionReader<'_>) -> Vec<ReceiverConfig> {
    let problems = root.problems();
    let items = match root.take("notify") {
        None => return Vec::new(),
        Some(Value::Array(items)) => items,
        Some(_) => {
            root.report(
                "notify",
                "expected a list of receivers, each with `name` and either `webhook` or `email`",
            );
            return Vec::new();
        }
    };
    if items.len() > MAX_RECEIVERS {
        root.report("notify", format!("too many receivers ({}); the limit is {MAX_RECEIVERS}", items.len()));
    }
    let mut names = BTreeSet::new();
    let mut receivers = Vec::new();
    for (index, item) in items.into_iter().enumerate() {
        let fields = SectionReader::at_path(format!("notify[{index}]"), item, problems);
        receivers.extend(parse_receiver(fields, &mut names));
    }
    receivers
}

fn parse_receiver(mut fields: SectionReader<'_>, names: &mut BTreeSet<Name>) -> Option<ReceiverConfig> {
    let problems = fields.problems();
    let has_name = fields.has("name");
    let name: Option<Name> = fields.parse("name");
    match &name {
        Some(name) if !names.insert(name.clone()) => {
            fields.report("name", format!("duplicate receiver name `{name}`"))
        }
        None if !has_name => fields.report("name", "is required; give the receiver a name, such as `ops`"),
        _ => {}
    }
    let empty_filter = ["groups", "customers"].into_iter().find(|key| fields.has_empty_list(key));
    let groups: Vec<String> = fields.list("groups").unwrap_or_default();
    let customers: Vec<Name> = fields.list("customers").unwrap_or_default();
    // The receiver would get the alerts of every customer.
    if let Some(key) = empty_filter.filter(|_| groups.is_empty() && customers.is_empty()) {
        fields.report(key, "must not be empty; list at least one name, or remove the key to send all alerts");
    }
    let ca = parse_ca_file(&mut fields);
    let transport = match (fields.has("webhook"), fields.has("email")) {
        (true, false) => parse_webhook(fields.section("webhook")).map(ReceiverTransport::Webhook),
        (false, true) => parse_email(fields.section("email")).map(ReceiverTransport::Email),
        _ => {
            problems.report(fields.path_of("webhook"), "set exactly one of `webhook` and `email`");
            fields.take("webhook");
            fields.take("email");
            None
        }
    };
    fields.finish();
    Some(ReceiverConfig { name: name?, transport: transport?, groups, customers, ca })
}

fn parse_webhook(mut fields: SectionReader<'_>) -> Option<WebhookConfig> {
    let (text, file) = (fields.parse("url"), fields.string("url_file").map(PathBuf::from));
    let url = match (text, file) {
        (Some(url), None) => Some(WebhookUrlSource::Inline(url)),
        (None, Some(file)) => Some(WebhookUrlSource::File(file)),
        (Some(_), Some(_)) => {
            fields.report("url_file", "set either url or url_file, not both");
            None
        }
        (None, None) => {
            fields.report("url", "required unless url_file is set");
            None
        }
    };
    let secret_file = fields.string("secret_file").map(PathBuf::from);
    let format = fields.parse("format").unwrap_or(WebhookFormat::CloudEvents);
    fields.finish();
    Some(WebhookConfig { url: url?, secret_file, format })
}

fn parse_email(mut fields: SectionReader<'_>) -> Option<EmailConfig> {
    for key in ["server", "from", "to"] {
        if !fields.has(key) {
            fields.report(key, "required");
        }
    }
    let server: Option<SmtpServer> = fields.parse("server");
    let from = fields.parse("from");
    let to: Vec<EmailAddress> = fields.list("to").unwrap_or_default();
    let password_file = fields.string("password_file").map(PathBuf::from);
    let server = match fields.boolean("tls") {
        Some(false) => server.map(SmtpServer::without_tls),
        _ => server,
    };
    if let Some(server) = &server {
        match (&server.user, &password_file) {
            (Some(_), None) => {
                fields.report("password_file", "required when the server URL includes a username")
            }
            (None, Some(_)) => fields.report(
                "server",
                "must include a username when password_file is set, as in smtps://USER@HOST",
            ),
            (Some(_), Some(_)) if server.tls == SmtpTlsMode::Off && !server.is_loopback() => {
                fields.report("tls", "TLS is required to send a password to a remote SMTP server");
            }
            _ => {}
        }
    }
    fields.finish();
    (!to.is_empty()).then_some(())?;
    Some(EmailConfig { server: server?, password_file, from: from?, to })
}

/// Serializes the config. An inline URL is included only if requests are signed, because otherwise the URL
/// may be the webhook's only credential.
impl Serialize for WebhookConfig {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("format", self.format.as_str())?;
        if let WebhookUrlSource::File(path) = &self.url {
            map.serialize_entry("url_file", path)?;
        }
        if let Some(path) = &self.secret_file {
            map.serialize_entry("secret_file", path)?;
            if let WebhookUrlSource::Inline(url) = &self.url {
                map.serialize_entry("url", &url.0.to_string())?;
            }
        }
        map.end()
    }
}

fn serialize_server<S: Serializer>(server: &SmtpServer, serializer: S) -> Result<S::Ok, S::Error> {
    let tls = (server.tls == SmtpTlsMode::Off).then_some(("tls", Value::Bool(false)));
    serializer.collect_map(tls.into_iter().chain([("server", Value::String(server.to_string()))]))
}

impl WebhookUrl {
    pub fn uri(&self) -> &Uri {
        &self.0
    }

    /// Returns the scheme and authority, which are safe to log.
    pub fn origin(&self) -> String {
        format!(
            "{}://{}",
            self.0.scheme_str().unwrap_or_default(),
            self.0.authority().map_or("", |a| a.as_str())
        )
    }
}

impl fmt::Debug for WebhookUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/…", self.origin())
    }
}

impl FromStr for WebhookUrl {
    type Err = ReceiverConfigError;

    fn from_str(text: &str) -> Result<Self, ReceiverConfigError> {
        let uri: Uri = text.trim().parse().map_err(|_| ReceiverConfigError::Url)?;
        let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
        let host = uri.authority().filter(|authority| !authority.as_str().contains('@'));
        if is_http && host.is_some_and(|host| !host.host().is_empty()) {
            Ok(Self(uri))
        } else {
            Err(ReceiverConfigError::Url)
        }
    }
}

impl WebhookFormat {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::CloudEvents => "cloudevents",
            Self::Slack => "slack",
        }
    }
}

impl FromStr for WebhookFormat {
    type Err = ReceiverConfigError;

    fn from_str(text: &str) -> Result<Self, ReceiverConfigError> {
        match text {
            "cloudevents" => Ok(Self::CloudEvents),
            "slack" => Ok(Self::Slack),
            _ => Err(ReceiverConfigError::Format(text.to_owned())),
        }
    }
}

impl EmailAddress {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for EmailAddress {
    type Err = ReceiverConfigError;

    fn from_str(text: &str) -> Result<Self, ReceiverConfigError> {
        let invalid = || ReceiverConfigError::Address(text.to_owned());
        let (name, host) = text.rsplit_once('@').ok_or_else(invalid)?;
        let is_plain = |part: &str| {
            !part.is_empty() && part.chars().all(|c| c.is_ascii_graphic() && !"<>()[],;:\\\"@".contains(c))
        };
        if is_plain(name) && is_plain(host) { Ok(Self(text.to_owned())) } else { Err(invalid()) }
    }
}

#[cfg(test)]
mod tests;
