//! The `key=value,...` syntax of `--http`, `--health-check` and the login protocols' flags, such as
//! `--postgres`.
//!
//! Only the command line uses this syntax. It is parsed into the same specs as YAML and the API.

use std::str::FromStr;

use thiserror::Error;

use super::{
    DatabaseUse, HealthCheckMode, HealthCheckModeError, HttpConfig, LoginConfig, LoginProtocol,
    spec::{
        AuthSpec, HealthCheckSpec, HttpSpec, LoginSpec, OAuthSpec, SecretSpec, SpecError, TlsMode,
        TlsSpec,
    },
};

const HTTP_KEYS: &str = "tls, host, preserve_host, client_certificate, user, password, ntlm, bearer, header, value, \
                         token_url, client_id, client_secret, scope, origin";
const HEALTH_CHECK_KEYS: &str = "path, status, send, expect, writable";

/// Why the value of a settings flag is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SettingsError {
    #[error("expected comma-separated KEY=VALUE pairs, such as user=app,password=secret:orders-db")]
    Syntax,
    #[error("unknown key `{key}`, expected one of: {expected}")]
    Key { key: String, expected: String },
    #[error("key `{0}` is set more than once")]
    Duplicate(String),
    #[error("invalid value `{value}` for `{key}`, expected {expected}")]
    Value {
        key: String,
        value: String,
        expected: &'static str,
    },
    #[error("expected {0}=secret:NAME; secret values are never stored in the config")]
    Secret(String),
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error("{0}, or a check such as path=/healthz, expect=OK or writable")]
    HealthCheckMode(#[from] HealthCheckModeError),
    #[error(
        "expected an optional interval and then KEY=VALUE pairs, such as 5s,path=/healthz,status=200"
    )]
    HealthCheckSyntax,
}

impl LoginConfig {
    /// The keys that the flag of `protocol` accepts, separated by commas.
    pub fn flag_keys(protocol: LoginProtocol) -> String {
        let info = protocol.info();
        let database = if info.database == DatabaseUse::Unsupported {
            ""
        } else {
            ", database"
        };
        let implicit_tls = if info.implicit_tls_ports.is_empty() {
            ""
        } else {
            ", implicit_tls"
        };
        format!("user, password{database}, tls{implicit_tls}")
    }

    /// Parses settings such as `user=app,password=secret:orders-db`.
    ///
    /// # Errors
    ///
    /// Fails if the syntax is wrong, or a setting is missing, unknown or invalid for `protocol`.
    pub fn parse_flag(protocol: LoginProtocol, text: &str) -> Result<Self, SettingsError> {
        let mut spec = LoginSpec::default();
        let mut segments = text.split(',').peekable();
        let mut seen = Vec::new();

        while let Some(pair) = segments.next() {
            let pair = KeyValue::parse(pair)?;
            pair.reject_duplicate(&mut seen)?;

            match pair.key {
                "user" => {
                    let mut user = pair.value.to_owned();
                    while let Some(next) =
                        segments.next_if(|next| is_user_name_continuation(protocol, &user, next))
                    {
                        user = format!("{user},{next}");
                    }
                    spec.user = Some(user);
                }
                "password" => spec.password = Some(pair.parse_secret()?),
                "database" => spec.database = pair.to_text(),
                "tls" => {
                    let modes = [
                        ("off", TlsMode::Disable),
                        ("prefer", TlsMode::Prefer),
                        ("require", TlsMode::Require),
                    ];
                    spec.tls = Some(
                        pair.parse_tls(&modes, "prefer, require, off, ca:SECRET or pin:SHA256")?,
                    );
                }
                "implicit_tls" => spec.implicit_tls = Some(pair.parse_bool()?),
                _ => return Err(pair.unknown_key_error(&Self::flag_keys(protocol))),
            }
        }

        Ok(spec.validate(protocol)?)
    }
}

/// Whether `next`, the text after a comma, continues the user name `user`, as in `cn=app,dc=corp`.
/// It does if the comma is escaped or `next` is a known attribute.
fn is_user_name_continuation(protocol: LoginProtocol, user: &str, next: &str) -> bool {
    let attributes = protocol.info().user_attributes;
    if attributes.is_empty() {
        return false;
    }
    if user.ends_with('\\') {
        return true;
    }

    KeyValue::parse(next).is_ok_and(|pair| {
        attributes
            .iter()
            .any(|name| pair.key.eq_ignore_ascii_case(name))
    })
}

impl FromStr for HttpConfig {
    type Err = SettingsError;

    /// Parses `on`, or settings such as `tls=ca:corp-ca,bearer=secret:erp`.
    fn from_str(text: &str) -> Result<Self, SettingsError> {
        let mut spec = HttpSpec::default();
        let mut auth = AuthSpec::default();
        let mut is_ntlm = false;
        let mut seen = Vec::new();
        let pairs: Vec<&str> = match text {
            "on" => Vec::new(),
            _ => text.split(',').collect(),
        };

        for pair in pairs {
            let pair = KeyValue::parse(pair)?;
            if !matches!(pair.key, "scope" | "origin") {
                pair.reject_duplicate(&mut seen)?;
            }

            match pair.key {
                "tls" => {
                    let modes = [("off", TlsMode::Disable), ("on", TlsMode::Verify)];
                    spec.tls = Some(pair.parse_tls(&modes, "on, off, ca:SECRET or pin:SHA256")?);
                }
                "host" => spec.host = pair.to_text(),
                "preserve_host" => spec.preserve_host = pair.parse_bool()?,
                "client_certificate" => spec.client_certificate = Some(pair.parse_secret()?),
                "user" => auth.basic.get_or_insert_default().user = pair.to_text(),
                "password" => {
                    auth.basic.get_or_insert_default().password = Some(pair.parse_secret()?)
                }
                "ntlm" => is_ntlm = pair.parse_bool()?,
                "bearer" => auth.bearer.get_or_insert_default().token = Some(pair.parse_secret()?),
                "header" => auth.header.get_or_insert_default().name = pair.to_text(),
                "value" => auth.header.get_or_insert_default().value = Some(pair.parse_secret()?),
                "token_url" => oauth_spec_mut(&mut auth).token_url = pair.to_text(),
                "client_id" => oauth_spec_mut(&mut auth).client_id = pair.to_text(),
                "client_secret" => {
                    oauth_spec_mut(&mut auth).client_secret = Some(pair.parse_secret()?)
                }
                "scope" => oauth_spec_mut(&mut auth).scopes.extend(pair.to_text()),
                "origin" => spec.allowed_origins.extend(pair.to_text()),
                _ => return Err(pair.unknown_key_error(HTTP_KEYS)),
            }
        }

        if is_ntlm {
            auth.ntlm = Some(auth.basic.take().unwrap_or_default());
        }
        if auth != AuthSpec::default() {
            spec.auth = Some(auth);
        }
        Ok(spec.try_into()?)
    }
}

impl FromStr for HealthCheckSpec {
    type Err = SettingsError;

    /// Parses `off`, `default`, or an interval and settings such as `5s,path=/healthz`. Whether the
    /// settings are valid depends on the resource's type, so they are validated with the resource.
    fn from_str(text: &str) -> Result<Self, SettingsError> {
        let mut segments = text.split(',').peekable();
        let mut spec = match segments.next_if(|first| !first.contains('=') && *first != "writable")
        {
            Some(mode) => Self::from(mode.parse::<HealthCheckMode>()?),
            None => Self::default(),
        };

        let mut seen = Vec::new();
        for segment in segments {
            let pair = match segment.split_once('=') {
                Some(_) => KeyValue::parse(segment)?,
                None if segment == "writable" => KeyValue {
                    key: segment,
                    value: "on",
                },
                None => return Err(SettingsError::HealthCheckSyntax),
            };
            pair.reject_duplicate(&mut seen)?;

            match pair.key {
                "path" => spec.path = pair.to_text(),
                "status" => spec.status = pair.to_text(),
                "send" => spec.send = pair.to_text(),
                "expect" => spec.expect = pair.to_text(),
                "writable" => spec.writable = pair.parse_bool()?,
                _ => return Err(pair.unknown_key_error(HEALTH_CHECK_KEYS)),
            }
        }

        Ok(spec)
    }
}

fn oauth_spec_mut(auth: &mut AuthSpec) -> &mut OAuthSpec {
    auth.oauth.get_or_insert_default()
}

struct KeyValue<'a> {
    key: &'a str,
    value: &'a str,
}

impl<'a> KeyValue<'a> {
    fn parse(text: &'a str) -> Result<Self, SettingsError> {
        let (key, value) = text.split_once('=').ok_or(SettingsError::Syntax)?;
        Ok(Self {
            key: key.trim(),
            value,
        })
    }

    fn reject_duplicate(&self, seen: &mut Vec<&'a str>) -> Result<(), SettingsError> {
        if seen.contains(&self.key) {
            return Err(SettingsError::Duplicate(self.key.to_owned()));
        }
        seen.push(self.key);
        Ok(())
    }

    fn to_text(&self) -> Option<String> {
        Some(self.value.to_owned())
    }

    fn parse_secret(&self) -> Result<SecretSpec, SettingsError> {
        let name = self
            .value
            .strip_prefix("secret:")
            .ok_or_else(|| SettingsError::Secret(self.key.to_owned()))?;
        Ok(SecretSpec {
            secret: name.to_owned(),
        })
    }

    fn parse_bool(&self) -> Result<bool, SettingsError> {
        match self.value {
            "on" | "true" => Ok(true),
            "off" | "false" => Ok(false),
            _ => Err(self.invalid_value_error("on or off")),
        }
    }

    /// Parses a `tls=` value: `ca:SECRET`, `pin:DIGEST`, or one of `modes` by its flag or YAML
    /// spelling.
    fn parse_tls(
        &self,
        modes: &[(&str, TlsMode)],
        expected: &'static str,
    ) -> Result<TlsSpec, SettingsError> {
        let spec = match self.value.split_once(':') {
            Some(("ca", name)) => Some(TlsSpec {
                ca: Some(SecretSpec {
                    secret: name.to_owned(),
                }),
                ..TlsSpec::default()
            }),
            Some(("pin", digest)) => Some(TlsSpec {
                pin: Some(digest.to_owned()),
                ..TlsSpec::default()
            }),
            _ => modes
                .iter()
                .find(|(word, mode)| [*word, mode.as_str()].contains(&self.value))
                .map(|(_, mode)| (*mode).into()),
        };
        spec.ok_or_else(|| self.invalid_value_error(expected))
    }

    fn invalid_value_error(&self, expected: &'static str) -> SettingsError {
        SettingsError::Value {
            key: self.key.to_owned(),
            value: self.value.to_owned(),
            expected,
        }
    }

    fn unknown_key_error(&self, expected: &str) -> SettingsError {
        SettingsError::Key {
            key: self.key.to_owned(),
            expected: expected.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn health_check_flag_takes_an_interval_and_settings() {
        for (text, expected) in [
            ("default", json!({})),
            ("off", json!({ "disabled": true })),
            ("writable", json!({ "writable": true })),
            (
                "5s,path=/?a=b,status=204",
                json!({ "interval": "5s", "path": "/?a=b", "status": "204" }),
            ),
            (
                r"send=PING\n,expect=+PONG",
                json!({ "send": r"PING\n", "expect": "+PONG" }),
            ),
        ] {
            assert_eq!(json!(text.parse::<HealthCheckSpec>().unwrap()), expected);
        }
        for invalid in [
            "",
            "0s",
            "writeable",
            "path=/,5s",
            "path=/a,path=/b",
            "url=/",
        ] {
            assert!(invalid.parse::<HealthCheckSpec>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn database_flags_are_parsed_into_typed_settings() {
        let pin = "0a".repeat(32);
        let colons = format!(",tls=pin:{}", ["0A"; 32].join(":"));
        for (flag, tls) in [
            ("", json!(null)),
            (",tls=prefer", json!(null)),
            (",tls=require", json!({ "mode": "require" })),
            (",tls=off", json!({ "mode": "disable" })),
            (",tls=disable", json!({ "mode": "disable" })),
            (
                ",tls=ca:corp-ca",
                json!({ "mode": "verify", "ca": { "secret": "corp-ca" } }),
            ),
            (
                &format!(",tls=pin:{pin}"),
                json!({ "mode": "verify", "pin": pin }),
            ),
            (&colons, json!({ "mode": "verify", "pin": pin })),
        ] {
            let flag = format!("user=app,password=secret:orders-db,database=shop{flag}");
            let login = LoginConfig::parse_flag(LoginProtocol::Postgres, &flag).unwrap();
            let spec = LoginSpec::from(&login);
            let json = serde_json::to_value(&spec).unwrap();
            assert_eq!(
                (&json["user"], &json["database"]),
                (&json!("app"), &json!("shop"))
            );
            assert_eq!(
                (&json["password"], &json["tls"]),
                (&json!({ "secret": "orders-db" }), &tls)
            );
            assert_eq!(spec.validate(LoginProtocol::Postgres), Ok(login));
        }
    }

    #[test]
    fn http_flags_are_parsed_into_typed_settings() {
        let secret = json!({ "secret": "erp" });
        let account = json!({ "user": "app", "password": secret });
        let oauth = json!({ "token_url": "https://l/t", "client_id": "w", "client_secret": secret, "scopes": ["a", "b"] });
        for (flag, expected) in [
            ("on", json!({})),
            ("tls=off", json!({ "tls": { "mode": "disable" } })),
            (
                "tls=on,host=Shop.corp",
                json!({ "tls": { "mode": "verify" }, "host": "shop.corp" }),
            ),
            ("preserve_host=on", json!({ "preserve_host": true })),
            (
                "client_certificate=secret:erp",
                json!({ "client_certificate": secret }),
            ),
            (
                "bearer=secret:erp",
                json!({ "auth": { "bearer": { "token": secret } } }),
            ),
            (
                "user=app,password=secret:erp",
                json!({ "auth": { "basic": account } }),
            ),
            (
                "user=app,password=secret:erp,ntlm=on",
                json!({ "auth": { "ntlm": account } }),
            ),
            (
                "header=X-Key,value=secret:erp",
                json!({ "auth": { "header": { "name": "x-key", "value": secret } } }),
            ),
            (
                "token_url=https://l/t,client_id=w,client_secret=secret:erp,scope=a b",
                json!({ "auth": { "oauth": oauth } }),
            ),
        ] {
            let http: HttpConfig = flag.parse().unwrap();
            let spec = HttpSpec::from(&http);
            assert_eq!(serde_json::to_value(&spec).unwrap(), expected, "{flag}");
            assert_eq!(HttpConfig::try_from(spec), Ok(http));
        }
    }

    #[test]
    fn errors_name_the_key_but_never_a_secret_value() {
        let check = |error: SettingsError, part: &str| {
            let error = error.to_string();
            assert!(
                error.contains(part) && !error.contains("hunter2"),
                "{part} in {error}"
            );
        };
        for (flag, part) in [
            ("user=app,password=hunter2", "expected password=secret:NAME"),
            ("user=app", "password: required"),
            ("app:hunter2", "such as user=app"),
            ("user=,password=secret:a", "1 to 128 bytes"),
            (
                "user=a,dc=b,password=secret:a",
                "expected one of: user, password, database, tls",
            ),
            (
                "user=a,password=secret:a,implicit_tls=on",
                "implicit_tls: not supported for type postgres",
            ),
            ("user=a,password=secret:a,tls=yes", "expected prefer"),
        ] {
            check(
                LoginConfig::parse_flag(LoginProtocol::Postgres, flag).unwrap_err(),
                part,
            );
        }
        for (flag, part) in [
            ("bearer=hunter2", "never stored in the config"),
            ("client_certificate=hunter2", "never stored in the config"),
            ("user=app", "auth.basic.password: required"),
            (
                "bearer=secret:a,user=app,password=secret:b",
                "exactly one of",
            ),
            ("header=Host,value=secret:a", "header name `Host`"),
            (
                "token_url=https://login.corp/token,client_id=a",
                "client_secret: required",
            ),
            (
                "token_url=login.corp,client_id=a,client_secret=secret:b",
                "invalid token URL",
            ),
            ("ntlm=on", "auth.ntlm.user: required"),
            ("bearer=secret:a,ntlm=on", "exactly one of"),
            ("ntlm=v1", "expected on or off"),
            ("scope=a", "token_url: required"),
            (
                "bearer=secret:a,token_url=https://l/t,client_id=a,client_secret=secret:b",
                "exactly one of",
            ),
            ("tls=ignore", "expected on, off"),
            ("host=a b", "invalid host `a b`"),
            ("color=red", "unknown key `color`"),
            ("yes", "KEY=VALUE"),
        ] {
            check(flag.parse::<HttpConfig>().unwrap_err(), part);
        }
    }
}
