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

use std::{collections::BTreeSet, fmt, fs, path::PathBuf, str::FromStr};

use hyper::http::Uri;
use serde::{Serialize, Serializer, ser::SerializeMap};
use serde_json::Value;
use thiserror::Error;
use warren_core::{fields::Fields, id::Name};
use warren_identity::tls::roots_from_pem;

mod server;

pub use server::{MailServer, MailTls};

/// Maximum number of receivers. Each one has its own task and queue.
const RECEIVERS_MAX: usize = 32;

/// A destination for alert notifications.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Receiver {
    pub name: Name,
    #[serde(flatten)]
    pub way: Way,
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
pub enum Way {
    #[serde(rename = "webhook")]
    Webhook(Webhook),
    #[serde(rename = "email")]
    Mail(Mail),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Webhook {
    pub url: UrlSource,
    /// File with the secret that signs requests.
    pub secret_file: Option<PathBuf>,
    pub format: WebhookFormat,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Mail {
    #[serde(flatten, serialize_with = "serialize_server")]
    pub server: MailServer,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    pub from: MailAddress,
    pub to: Vec<MailAddress>,
}

/// Where a webhook's URL comes from. It can be kept in a file because the URL is often the only credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UrlSource {
    Text(HookUrl),
    File(PathBuf),
}

/// An `http://` or `https://` URL. Its `Debug` output omits the path and query, which may be secret.
#[derive(Clone, PartialEq, Eq)]
pub struct HookUrl(Uri);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WebhookFormat {
    CloudEvents,
    /// `{"text": …}`, which Mattermost and Rocket.Chat also accept.
    Slack,
}

/// An email address of the form `NAME@HOST`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct MailAddress(String);

/// An invalid value in the `notify` section. Messages omit values that may contain a secret.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NotifyError {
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

pub(super) fn read(root: &mut Fields<'_>) -> Vec<Receiver> {
    let problems = root.problems();
    let items = match root.take("notify") {
        None => return Vec::new(),
        Some(Value::Array(items)) => items,
        Some(_) => {
            root.note(
                "notify",
                "expected a list of receivers, each with `name` and either `webhook` or `email`",
            );
            return Vec::new();
        }
    };
    if items.len() > RECEIVERS_MAX {
        root.note("notify", format!("too many receivers ({}); the limit is {RECEIVERS_MAX}", items.len()));
    }
    let mut names = BTreeSet::new();
    let mut receivers = Vec::new();
    for (index, item) in items.into_iter().enumerate() {
        let fields = Fields::at(format!("notify[{index}]"), item, problems);
        receivers.extend(receiver(fields, &mut names));
    }
    receivers
}

fn receiver(mut fields: Fields<'_>, names: &mut BTreeSet<Name>) -> Option<Receiver> {
    let problems = fields.problems();
    let has_name = fields.has("name");
    let name: Option<Name> = fields.parse("name");
    match &name {
        Some(name) if !names.insert(name.clone()) => {
            fields.note("name", format!("duplicate receiver name `{name}`"))
        }
        None if !has_name => fields.note("name", "is required; give the receiver a name, such as `ops`"),
        _ => {}
    }
    let groups = fields.list("groups").unwrap_or_default();
    let customers = fields.list("customers").unwrap_or_default();
    let ca = fields.text("ca").map(PathBuf::from);
    if let Some(path) = &ca {
        let read = fs::read_to_string(path).map_err(|error| error.to_string());
        if let Err(error) = read.and_then(|pem| roots_from_pem(&pem).map_err(|error| error.to_string())) {
            fields.note("ca", format!("failed to load CA certificate `{}`: {error}", path.display()));
        }
    }
    let way = match (fields.has("webhook"), fields.has("email")) {
        (true, false) => webhook(fields.section("webhook")).map(Way::Webhook),
        (false, true) => mail(fields.section("email")).map(Way::Mail),
        _ => {
            problems.note(fields.path_of("webhook"), "set exactly one of `webhook` and `email`");
            fields.take("webhook");
            fields.take("email");
            None
        }
    };
    fields.finish();
    Some(Receiver { name: name?, way: way?, groups, customers, ca })
}

fn webhook(mut fields: Fields<'_>) -> Option<Webhook> {
    let (text, file) = (fields.parse("url"), fields.text("url_file").map(PathBuf::from));
    let url = match (text, file) {
        (Some(url), None) => Some(UrlSource::Text(url)),
        (None, Some(file)) => Some(UrlSource::File(file)),
        (Some(_), Some(_)) => {
            fields.note("url_file", "set either url or url_file, not both");
            None
        }
        (None, None) => {
            fields.note("url", "required unless url_file is set");
            None
        }
    };
    let secret_file = fields.text("secret_file").map(PathBuf::from);
    let format = fields.parse("format").unwrap_or(WebhookFormat::CloudEvents);
    fields.finish();
    Some(Webhook { url: url?, secret_file, format })
}

fn mail(mut fields: Fields<'_>) -> Option<Mail> {
    let needed = |fields: &Fields<'_>, key: &str| {
        if !fields.has(key) {
            fields.note(key, "required");
        }
    };
    ["server", "from", "to"].iter().for_each(|key| needed(&fields, key));
    let server: Option<MailServer> = fields.parse("server");
    let from = fields.parse("from");
    let to: Vec<MailAddress> = fields.list("to").unwrap_or_default();
    let password_file = fields.text("password_file").map(PathBuf::from);
    let server = match fields.flag("tls") {
        Some(false) => server.map(MailServer::without_tls),
        _ => server,
    };
    if let Some(server) = &server {
        match (&server.user, &password_file) {
            (Some(_), None) => {
                fields.note("password_file", "required when the server URL includes a username")
            }
            (None, Some(_)) => fields
                .note("server", "must include a username when password_file is set, as in smtps://USER@HOST"),
            (Some(_), Some(_)) if server.tls == MailTls::Off && !server.is_on_this_machine() => {
                fields.note("tls", "TLS is required to send a password to a remote SMTP server");
            }
            _ => {}
        }
    }
    fields.finish();
    (!to.is_empty()).then_some(())?;
    Some(Mail { server: server?, password_file, from: from?, to })
}

/// Omits an inline URL unless the messages are signed, because the URL may be the webhook's only credential.
impl Serialize for Webhook {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("format", self.format.as_str())?;
        if let UrlSource::File(path) = &self.url {
            map.serialize_entry("url_file", path)?;
        }
        if let Some(path) = &self.secret_file {
            map.serialize_entry("secret_file", path)?;
            if let UrlSource::Text(url) = &self.url {
                map.serialize_entry("url", &url.0.to_string())?;
            }
        }
        map.end()
    }
}

fn serialize_server<S: Serializer>(server: &MailServer, serializer: S) -> Result<S::Ok, S::Error> {
    let tls = (server.tls == MailTls::Off).then_some(("tls", Value::Bool(false)));
    serializer.collect_map(tls.into_iter().chain([("server", Value::String(server.to_string()))]))
}

impl HookUrl {
    pub fn uri(&self) -> &Uri {
        &self.0
    }

    /// Returns the scheme and authority, which are safe to log.
    pub fn place(&self) -> String {
        format!(
            "{}://{}",
            self.0.scheme_str().unwrap_or_default(),
            self.0.authority().map_or("", |a| a.as_str())
        )
    }
}

impl fmt::Debug for HookUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/…", self.place())
    }
}

impl FromStr for HookUrl {
    type Err = NotifyError;

    fn from_str(text: &str) -> Result<Self, NotifyError> {
        let uri: Uri = text.trim().parse().map_err(|_| NotifyError::Url)?;
        let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
        let host = uri.authority().filter(|authority| !authority.as_str().contains('@'));
        if is_http && host.is_some_and(|host| !host.host().is_empty()) {
            Ok(Self(uri))
        } else {
            Err(NotifyError::Url)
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
    type Err = NotifyError;

    fn from_str(text: &str) -> Result<Self, NotifyError> {
        match text {
            "cloudevents" => Ok(Self::CloudEvents),
            "slack" => Ok(Self::Slack),
            _ => Err(NotifyError::Format(text.to_owned())),
        }
    }
}

impl MailAddress {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for MailAddress {
    type Err = NotifyError;

    fn from_str(text: &str) -> Result<Self, NotifyError> {
        let refused = || NotifyError::Address(text.to_owned());
        let (name, host) = text.rsplit_once('@').ok_or_else(refused)?;
        let is_plain = |part: &str| {
            !part.is_empty() && part.chars().all(|c| c.is_ascii_graphic() && !"<>()[],;:\\\"@".contains(c))
        };
        if is_plain(name) && is_plain(host) { Ok(Self(text.to_owned())) } else { Err(refused()) }
    }
}

#[cfg(test)]
mod tests;
