//! An HTTP application as a target. Groups know of it since level 6.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{
    login::{LoginError, SecretRef, SecretText, Text, read_digest, write_pin},
    oauth::{OAuth, TokenUrl, TokenUrlError},
};
use crate::{destination::Target, id::Name};

/// Ports at which applications speak TLS unless a resource says otherwise.
const TLS_PORTS: [u16; 2] = [443, 8443];
/// These headers belong to the connection or to the request's own form.
const HEADERS_TAKEN: [&str; 8] =
    ["connection", "content-length", "cookie", "host", "te", "trailer", "transfer-encoding", "upgrade"];

/// How agents speak with an HTTP application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "Section", into = "Section")]
pub struct Http {
    /// `None` for TLS at ports 443 and 8443, and none at others.
    pub tls: Option<HttpTls>,
    pub host: Host,
    /// The site's certificate and its key, which agents show in TLS. Groups know of it since level 10.
    pub certificate: Option<SecretRef>,
    /// What agents add to each request.
    pub credentials: Option<Credentials>,
}

/// How agents speak TLS with an application.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum HttpTls {
    Off,
    /// The certificate must have the application's name, and be signed by a root that the agent's machine trusts.
    On,
    /// The same with the roots in this secret.
    Ca(Name),
    /// Only the server with this certificate, by its SHA-256.
    Pin([u8; 32]),
}

/// The host name that the application gets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Host {
    /// The target's own, as the resource has it.
    #[default]
    Own,
    /// The one that the caller used.
    Keep,
    /// Another one. Several applications may share a server.
    Named(String),
}

/// The site's account at an application.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Credentials {
    Basic {
        user: Text,
        password: SecretRef,
    },
    Bearer(SecretRef),
    /// Proves that it knows the password, without showing it. Groups know of it since level 9.
    Ntlm {
        user: Text,
        password: SecretRef,
    },
    /// A header of the application's own, in small letters.
    Header {
        name: String,
        value: SecretRef,
    },
    /// A token that the site's login server gives. Groups know of it since level 7.
    OAuth(Box<OAuth>),
}

/// Why a text does not describe an HTTP application.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum HttpError {
    #[error(
        "`{0}` is not known here, expected tls, host, certificate, user, password, ntlm, bearer, header, value, oauth, client, client_secret or scope"
    )]
    Key(String),
    #[error("`{0}` is not a way to speak TLS, expected on, off, ca:SECRET or pin:SHA256")]
    Tls(String),
    #[error("`{0}` is neither on nor off")]
    Switch(String),
    #[error("`{0}` is not a host, expected own, keep, or a name such as shop.corp.internal")]
    Host(String),
    #[error("`{0}` is not a header that a request can have")]
    Header(String),
    #[error(
        "expected one of user with password, bearer, header with value, and oauth with client and client_secret"
    )]
    Credentials,
    #[error(transparent)]
    TokenUrl(#[from] TokenUrlError),
    #[error("`proxy_protocol` does not go with http: the application finds its caller in X-Forwarded-For")]
    ProxyProtocol,
    #[error("commands and folders are used over HTTP: add `http: on`")]
    Offer,
    #[error("a `certificate` is shown in TLS only: add `tls`")]
    Certificate,
    #[error(transparent)]
    Login(#[from] LoginError),
}

/// As a document has it.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Section {
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<HttpTls>,
    #[serde(skip_serializing_if = "Host::is_own")]
    host: Host,
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate: Option<SecretRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    password: Option<SecretRef>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    ntlm: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    bearer: Option<SecretRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<SecretRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    oauth: Option<TokenUrl>,
    #[serde(skip_serializing_if = "Option::is_none")]
    client: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    client_secret: Option<SecretRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    scope: Option<Text>,
}

impl Http {
    /// How agents speak TLS with `target`.
    pub fn tls_at(&self, target: &Target) -> HttpTls {
        let usual = if TLS_PORTS.contains(&target.port()) { HttpTls::On } else { HttpTls::Off };
        self.tls.clone().unwrap_or(usual)
    }

    /// The secrets by which the site proves who it is.
    pub fn secrets(&self) -> impl Iterator<Item = &Name> {
        let certificate = self.certificate.iter().map(|certificate| &certificate.secret);
        certificate.chain(self.credentials.iter().map(Credentials::secret))
    }

    pub fn has_oauth(&self) -> bool {
        matches!(self.credentials, Some(Credentials::OAuth(_)))
    }

    pub fn has_ntlm(&self) -> bool {
        matches!(self.credentials, Some(Credentials::Ntlm { .. }))
    }

    /// Host and port that the application goes by, for `host: keep` those of the target.
    pub fn authority_at(&self, target: &Target) -> String {
        let is_usual = match self.tls_at(target) {
            HttpTls::Off => target.port() == 80,
            _ => target.port() == 443,
        };
        match &self.host {
            Host::Named(name) => name.clone(),
            // Programs leave the usual port out, and some servers do not know themselves with it.
            Host::Own | Host::Keep if is_usual => {
                target.to_string().rsplit_once(':').map_or_else(String::new, |(host, _)| host.to_owned())
            }
            Host::Own | Host::Keep => target.to_string(),
        }
    }
}

impl Credentials {
    pub fn secret(&self) -> &Name {
        match self {
            Self::Basic { password: secret, .. }
            | Self::Ntlm { password: secret, .. }
            | Self::Bearer(secret)
            | Self::Header { value: secret, .. } => &secret.secret,
            Self::OAuth(account) => &account.secret.secret,
        }
    }
}

impl Host {
    fn is_own(&self) -> bool {
        *self == Self::Own
    }
}

impl TryFrom<Section> for Http {
    type Error = HttpError;

    fn try_from(section: Section) -> Result<Self, HttpError> {
        let Section { tls, host, certificate, user, password, ntlm, bearer, header, value, .. } = section;
        let Section { oauth, client, client_secret, scope, .. } = section;
        if let (Some(url), Some(client), Some(secret)) = (&oauth, &client, &client_secret)
            && (&user, &password, &bearer, &header, &value) == (&None, &None, &None, &None, &None)
            && !ntlm
        {
            let account = OAuth { url: url.clone(), client: client.clone(), secret: secret.clone(), scope };
            let credentials = Some(Credentials::OAuth(Box::new(account)));
            return Ok(Self { tls, host, certificate, credentials });
        }
        if oauth.is_some() || client.is_some() || client_secret.is_some() || scope.is_some() {
            return Err(HttpError::Credentials);
        }
        let credentials = match (user, password, bearer, header, value) {
            (Some(user), Some(password), None, None, None) if ntlm => {
                Some(Credentials::Ntlm { user, password })
            }
            _ if ntlm => return Err(HttpError::Credentials),
            (None, None, None, None, None) => None,
            (Some(user), Some(password), None, None, None) => Some(Credentials::Basic { user, password }),
            (None, None, Some(bearer), None, None) => Some(Credentials::Bearer(bearer)),
            (None, None, None, Some(name), Some(value)) => {
                Some(Credentials::Header { name: header_name(name)?, value })
            }
            _ => return Err(HttpError::Credentials),
        };
        Ok(Self { tls, host, certificate, credentials })
    }
}

impl From<Http> for Section {
    fn from(http: Http) -> Self {
        let section =
            Self { tls: http.tls, host: http.host, certificate: http.certificate, ..Self::default() };
        match http.credentials {
            None => section,
            Some(Credentials::Basic { user, password }) => {
                Self { user: Some(user), password: Some(password), ..section }
            }
            Some(Credentials::Ntlm { user, password }) => {
                Self { user: Some(user), password: Some(password), ntlm: true, ..section }
            }
            Some(Credentials::Bearer(bearer)) => Self { bearer: Some(bearer), ..section },
            Some(Credentials::Header { name, value }) => {
                Self { header: Some(name), value: Some(value), ..section }
            }
            Some(Credentials::OAuth(account)) => {
                let OAuth { url, client, secret, scope } = *account;
                Self { oauth: Some(url), client: Some(client), client_secret: Some(secret), scope, ..section }
            }
        }
    }
}

impl FromStr for Http {
    type Err = HttpError;

    /// `on`, or such as `tls=ca:corp-ca,bearer=secret:erp`.
    fn from_str(text: &str) -> Result<Self, HttpError> {
        let mut section = Section::default();
        let secret = |text: &str| SecretText::try_from(text.to_owned()).map(SecretRef::from);
        for part in text.split(',').filter(|_| text != "on") {
            let (key, value) = part.split_once('=').ok_or_else(|| HttpError::Key(part.to_owned()))?;
            match key.trim() {
                "tls" => section.tls = Some(value.to_owned().try_into()?),
                "host" => section.host = value.to_owned().try_into()?,
                "certificate" => section.certificate = Some(secret(value)?),
                "user" => section.user = Some(value.to_owned().try_into()?),
                "password" => section.password = Some(secret(value)?),
                "ntlm" => {
                    section.ntlm = match value {
                        "on" => true,
                        "off" => false,
                        other => return Err(HttpError::Switch(other.to_owned())),
                    }
                }
                "bearer" => section.bearer = Some(secret(value)?),
                "header" => section.header = Some(value.to_owned()),
                "value" => section.value = Some(secret(value)?),
                "oauth" => section.oauth = Some(value.parse()?),
                "client" => section.client = Some(value.to_owned().try_into()?),
                "client_secret" => section.client_secret = Some(secret(value)?),
                "scope" => section.scope = Some(value.to_owned().try_into()?),
                other => return Err(HttpError::Key(other.to_owned())),
            }
        }
        section.try_into()
    }
}

impl fmt::Display for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        parts.extend(self.tls.as_ref().map(|tls| format!("tls={tls}")));
        parts.extend((!self.host.is_own()).then(|| format!("host={}", self.host)));
        parts.extend(self.certificate.as_ref().map(|own| format!("certificate=secret:{}", own.secret)));
        parts.extend(self.credentials.as_ref().map(ToString::to_string));
        f.write_str(if parts.is_empty() { "on" } else { "" })?;
        f.write_str(&parts.join(","))
    }
}

impl fmt::Display for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secret = self.secret();
        match self {
            Self::Basic { user, .. } => write!(f, "user={},password=secret:{secret}", user.as_str()),
            Self::Ntlm { user, .. } => write!(f, "user={},password=secret:{secret},ntlm=on", user.as_str()),
            Self::Bearer(_) => write!(f, "bearer=secret:{secret}"),
            Self::Header { name, .. } => write!(f, "header={name},value=secret:{secret}"),
            Self::OAuth(account) => {
                let OAuth { url, client, scope, .. } = &**account;
                write!(f, "oauth={url},client={},client_secret=secret:{secret}", client.as_str())?;
                scope.as_ref().map_or(Ok(()), |scope| write!(f, ",scope={}", scope.as_str()))
            }
        }
    }
}

impl fmt::Display for HttpTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::On => f.write_str("on"),
            Self::Ca(secret) => write!(f, "ca:{secret}"),
            Self::Pin(digest) => write_pin(f, digest),
        }
    }
}

impl From<HttpTls> for String {
    fn from(tls: HttpTls) -> Self {
        tls.to_string()
    }
}

impl TryFrom<String> for HttpTls {
    type Error = HttpError;

    fn try_from(text: String) -> Result<Self, HttpError> {
        let read = match text.split_once(':') {
            None if text == "on" => Some(Self::On),
            None if text == "off" => Some(Self::Off),
            Some(("ca", secret)) => secret.parse().ok().map(Self::Ca),
            Some(("pin", digest)) => read_digest(digest).map(Self::Pin),
            _ => None,
        };
        read.ok_or(HttpError::Tls(text))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Own => "own",
            Self::Keep => "keep",
            Self::Named(name) => name,
        })
    }
}

impl From<Host> for String {
    fn from(host: Host) -> Self {
        host.to_string()
    }
}

impl TryFrom<String> for Host {
    type Error = HttpError;

    fn try_from(text: String) -> Result<Self, HttpError> {
        // A name with a port is a target.
        let as_target = if text.contains(':') { text.clone() } else { format!("{text}:80") };
        match text.as_str() {
            "own" => Ok(Self::Own),
            "keep" => Ok(Self::Keep),
            _ if as_target.parse::<Target>().is_ok() => Ok(Self::Named(text.to_ascii_lowercase())),
            _ => Err(HttpError::Host(text)),
        }
    }
}

fn header_name(name: String) -> Result<String, HttpError> {
    let lower = name.to_ascii_lowercase();
    let is_good = (1..=64).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        && !HEADERS_TAKEN.contains(&lower.as_str());
    if is_good { Ok(lower) } else { Err(HttpError::Header(name)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_application_reads_back_what_it_shows() {
        let pin = format!("tls=pin:{}", "0a".repeat(32));
        for text in [
            "on",
            "tls=off",
            &pin,
            "tls=ca:corp-ca,certificate=secret:site,bearer=secret:erp",
            "tls=ca:corp-ca,host=shop.corp,bearer=secret:erp",
            "host=keep,user=app,password=secret:erp",
            "user=CORP\\app,password=secret:erp,ntlm=on",
            "header=x-api-key,value=secret:erp",
            "oauth=https://login.corp/token,client=warren,client_secret=secret:erp",
            "tls=on,oauth=https://login.corp/token,client=warren,client_secret=secret:erp,scope=a b",
        ] {
            let http: Http = text.parse().unwrap();
            assert_eq!(http.to_string(), text);
            let json = serde_json::to_value(&http).unwrap();
            assert_eq!(serde_json::from_value::<Http>(json).unwrap(), http);
        }
        assert_eq!(serde_json::to_string(&Http::default()).unwrap(), "{}");
    }

    #[test]
    fn a_mistake_is_named_and_a_secret_is_not() {
        let told = |text: &str| text.parse::<Http>().unwrap_err().to_string();
        for (text, part) in [
            ("bearer=hunter2", "never part of the config"),
            ("user=app", "expected one of user with password"),
            ("bearer=secret:a,user=app,password=secret:b", "expected one of"),
            ("header=Host,value=secret:a", "`Host` is not a header"),
            ("oauth=https://login.corp/token,client=a", "expected one of"),
            ("oauth=login.corp,client=a,client_secret=secret:b", "is not where a login server"),
            ("certificate=hunter2", "never part of the config"),
            ("ntlm=on", "expected one of"),
            ("bearer=secret:a,ntlm=on", "expected one of"),
            ("ntlm=v1", "neither on nor off"),
            ("scope=a", "expected one of"),
            ("bearer=secret:a,oauth=https://l/t,client=a,client_secret=secret:b", "expected one of"),
            ("tls=ignore", "expected on, off"),
            ("host=a b", "`a b` is not a host"),
            ("colour=red", "`colour` is not known"),
            ("yes", "`yes` is not known"),
        ] {
            let told = told(text);
            assert!(told.contains(part) && !told.contains("hunter2"), "{text}: {told}");
        }
    }

    #[test]
    fn the_application_goes_by_its_own_name() {
        let of = |text: &str, target: &str| {
            let (http, target): (Http, Target) = (text.parse().unwrap(), target.parse().unwrap());
            (http.tls_at(&target), http.authority_at(&target))
        };
        assert_eq!(of("on", "erp.corp:443"), (HttpTls::On, "erp.corp".to_owned()));
        assert_eq!(of("on", "erp.corp:8443"), (HttpTls::On, "erp.corp:8443".to_owned()));
        assert_eq!(of("on", "10.0.0.5:80"), (HttpTls::Off, "10.0.0.5".to_owned()));
        assert_eq!(of("tls=off", "[fd00::1]:443"), (HttpTls::Off, "[fd00::1]:443".to_owned()));
        assert_eq!(of("host=shop.corp:81", "10.0.0.5:80").1, "shop.corp:81");
    }
}
