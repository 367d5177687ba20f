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
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use warren_core::{id::Name, settings::config_reader::SectionReader, text_value};
use warren_identity::tls::check_ca_file;

mod smtp_server;

pub use smtp_server::{SmtpServer, SmtpTlsMode};

/// Maximum number of receivers.
const MAX_RECEIVERS: usize = 32;

/// A destination for alert notifications.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiverConfig {
    pub name: Name,
    pub transport: ReceiverTransport,
    /// Groups to notify about, as `GROUP` or `CUSTOMER/GROUP`. An alert is sent if it matches
    /// `groups` or `customers`, or if both are empty.
    pub groups: Vec<String>,
    pub customers: Vec<Name>,
    /// PEM file with CA certificates to trust instead of the system's.
    pub ca: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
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

/// A receiver as the config file has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "a receiver such as {name: ops, webhook: {url: URL}}"
)]
pub struct ReceiverSection {
    /// Unique name of a [webhook or email receiver](../guides/notifications.md). A receiver has
    /// either `webhook` or `email`.
    name: Name,
    /// Groups whose alerts are sent, as `GROUP` or `CUSTOMER/GROUP`. Default: All, unless
    /// `customers` is set.
    #[serde(default)]
    groups: Vec<String>,
    /// Customers whose alerts are sent. Default: All, unless `groups` is set.
    #[serde(default)]
    customers: Vec<Name>,
    /// CA certificate file for verifying the server. Default: System trust store.
    #[schemars(extend("format" = "path"))]
    ca: Option<PathBuf>,
    webhook: Option<WebhookSection>,
    email: Option<EmailConfig>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct WebhookSection {
    /// The webhook's `https://` or `http://` URL. Default: Required unless `url_file` is set.
    url: Option<WebhookUrl>,
    /// File containing the URL, for a URL that is a credential.
    #[schemars(extend("format" = "path"))]
    url_file: Option<PathBuf>,
    /// File containing the secret that signs requests.
    #[schemars(extend("format" = "path"))]
    secret_file: Option<PathBuf>,
    /// `cloudevents` or `slack`.
    format: WebhookFormat,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "{server: smtps://USER@HOST, from: ADDRESS, to: [ADDRESS]}"
)]
pub struct EmailConfig {
    /// `smtps://[USER@]HOST[:PORT]` for implicit TLS, or `smtp://` for STARTTLS.
    pub server: SmtpServer,
    /// If `false`, the gateway connects to the server without TLS.
    #[serde(default = "uses_tls_by_default")]
    tls: bool,
    /// File containing the password of the user in `server`.
    #[schemars(extend("format" = "path"))]
    pub password_file: Option<PathBuf>,
    /// The sender's address.
    pub from: EmailAddress,
    /// The recipients' addresses.
    pub to: Vec<EmailAddress>,
}

text_value!(SmtpServer);
text_value!(EmailAddress => |address| address.as_str());
text_value!(WebhookUrl => |url| url.0.to_string());

/// Where a webhook's URL comes from. It can be kept in a file because the URL is often the only
/// credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WebhookUrlSource {
    Inline(WebhookUrl),
    File(PathBuf),
}

/// An `http://` or `https://` URL. Its `Debug` output omits the path and query, which may be
/// secret.
#[derive(Clone, PartialEq, Eq)]
pub struct WebhookUrl(Uri);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum WebhookFormat {
    #[default]
    CloudEvents,
    /// Slack's message format, `{"text": …}`, which Mattermost and Rocket.Chat also accept.
    Slack,
}

/// An email address of the form `NAME@HOST`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EmailAddress(lettre::Address);

/// An invalid value in the `notify` section. Messages omit values that may contain a secret.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ReceiverConfigError {
    #[error(
        "invalid webhook URL: expected https://HOST/PATH or http://HOST/PATH, without credentials"
    )]
    Url,
    #[error("invalid email address `{0}`: expected NAME@HOST")]
    Address(String),
    #[error(
        "invalid SMTP server URL: expected smtps://[USER@]HOST[:PORT], or smtp:// for STARTTLS; put the password in password_file"
    )]
    Server,
}

/// Turns off TLS for the SMTP servers of the receivers that have `tls: false`.
pub(super) fn resolve_tls_modes(sections: &mut [ReceiverSection]) {
    for section in sections {
        if let Some(email) = &mut section.email
            && !email.tls
        {
            email.server.tls = SmtpTlsMode::Off;
        }
    }
}

/// Removes the URLs that a dump must omit. Unless requests are signed, the URL may be the webhook's
/// only credential. Call this after [`collect_receivers`], which needs them.
pub(super) fn redact_unsigned_urls(sections: &mut [ReceiverSection]) {
    for section in sections {
        if let Some(webhook) = &mut section.webhook
            && webhook.secret_file.is_none()
        {
            webhook.url = None;
        }
    }
}

/// Returns the valid receivers, and records the errors of the others.
pub(super) fn collect_receivers(
    root: &SectionReader<'_>,
    sections: &[ReceiverSection],
) -> Vec<ReceiverConfig> {
    if sections.len() > MAX_RECEIVERS {
        root.report(
            "notify",
            format!(
                "too many receivers ({}); the limit is {MAX_RECEIVERS}",
                sections.len()
            ),
        );
    }

    let mut names = BTreeSet::new();
    let mut receivers = Vec::new();
    for (index, section) in sections.iter().enumerate() {
        let name = &section.name;
        if !names.insert(name.clone()) {
            root.report("notify", format!("duplicate receiver name `{name}`"));
        }
        receivers.extend(section.validate(&root.item("notify", index)));
    }
    receivers
}

fn uses_tls_by_default() -> bool {
    true
}

impl ReceiverSection {
    fn validate(&self, section: &SectionReader<'_>) -> Option<ReceiverConfig> {
        section.check("ca", check_ca_file);

        // The receiver would get the alerts of every customer.
        if self.groups.is_empty() && self.customers.is_empty() {
            for key in ["groups", "customers"] {
                section.reject_empty_list(
                    key,
                    "list at least one name, or remove the key to send all alerts",
                );
            }
        }

        let transport = match (&self.webhook, &self.email) {
            (Some(webhook), None) => {
                ReceiverTransport::Webhook(webhook.validate(&section.section("webhook"))?)
            }
            (None, Some(email)) => {
                email.validate(&section.section("email"));
                ReceiverTransport::Email(email.clone())
            }
            _ => {
                section.report("webhook", "set exactly one of `webhook` and `email`");
                return None;
            }
        };

        Some(ReceiverConfig {
            name: self.name.clone(),
            transport,
            groups: self.groups.clone(),
            customers: self.customers.clone(),
            ca: self.ca.clone(),
        })
    }
}

impl WebhookSection {
    fn validate(&self, section: &SectionReader<'_>) -> Option<WebhookConfig> {
        let url = match (self.url.clone(), self.url_file.clone()) {
            (Some(url), None) => WebhookUrlSource::Inline(url),
            (None, Some(file)) => WebhookUrlSource::File(file),
            (Some(_), Some(_)) => {
                section.report("url_file", "set either url or url_file, not both");
                return None;
            }
            (None, None) => {
                section.report("url", "required unless url_file is set");
                return None;
            }
        };

        Some(WebhookConfig {
            url,
            secret_file: self.secret_file.clone(),
            format: self.format,
        })
    }
}

impl EmailConfig {
    fn validate(&self, section: &SectionReader<'_>) {
        section.reject_empty_list("to", "list at least one address");

        match (&self.server.user, &self.password_file) {
            (Some(_), None) => section.report(
                "password_file",
                "required when the server URL includes a username",
            ),
            (None, Some(_)) => section.report(
                "server",
                "must include a username when password_file is set, as in smtps://USER@HOST",
            ),
            (Some(_), Some(_)) if !self.tls && !self.server.is_loopback() => {
                section.report(
                    "tls",
                    "TLS is required to send a password to a remote SMTP server",
                );
            }
            _ => {}
        }
    }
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
        let host = uri
            .authority()
            .filter(|authority| !authority.as_str().contains('@'));
        if is_http && host.is_some_and(|host| !host.host().is_empty()) {
            Ok(Self(uri))
        } else {
            Err(ReceiverConfigError::Url)
        }
    }
}

impl EmailAddress {
    pub fn as_str(&self) -> &str {
        self.0.as_ref()
    }

    /// Returns the address in the form that the SMTP client takes.
    pub fn to_smtp(&self) -> lettre::Address {
        self.0.clone()
    }
}

impl FromStr for EmailAddress {
    type Err = ReceiverConfigError;

    fn from_str(text: &str) -> Result<Self, ReceiverConfigError> {
        match text.parse::<lettre::Address>() {
            Ok(address)
                if is_plain_address_part(address.user())
                    && is_plain_address_part(address.domain()) =>
            {
                Ok(Self(address))
            }
            _ => Err(ReceiverConfigError::Address(text.to_owned())),
        }
    }
}

/// Whether `part` can stand on either side of the `@` without quoting.
fn is_plain_address_part(part: &str) -> bool {
    !part.is_empty()
        && part
            .chars()
            .all(|c| c.is_ascii_graphic() && !"<>()[],;:\\\"@".contains(c))
}

#[cfg(test)]
mod tests;
