//! Parses PostgreSQL URLs and keeps their passwords out of logs and errors.

use std::{fmt, path::PathBuf, str::FromStr};

use super::StoreUrlError;

/// The supported query parameters, which mean the same as in libpq.
const SUPPORTED_PARAMETERS: [&str; 6] = [
    "host",
    "application_name",
    "sslmode",
    "sslrootcert",
    "sslcert",
    "sslkey",
];

/// How one of several hosts is always chosen. A URL may say so, as it must for libpq.
const READ_WRITE_PARAMETER: &str = "target_session_attrs=read-write";

/// A URL of the form `postgres://USER:PASSWORD@HOST:PORT/DATABASE?sslmode=…`. `Display` and `Debug`
/// omit the password. `HOST:PORT` may be a comma-separated list.
#[derive(Clone, PartialEq, Eq)]
pub struct PostgresUrl {
    redacted: String,
    host_urls: Vec<String>,
    password: Option<PasswordSource>,
    remote: bool,
    has_sslmode: bool,
}

#[derive(Clone, PartialEq, Eq)]
enum PasswordSource {
    /// The password from the URL, still percent-encoded.
    Encoded(String),
    Text(String),
    File(PathBuf),
}

impl PostgresUrl {
    /// Replaces the password.
    pub fn with_password(self, text: String) -> Self {
        Self {
            password: Some(PasswordSource::Text(text)),
            ..self
        }
    }

    /// Replaces the password with the content of `file`, which is read when the store connects.
    pub fn with_password_file(self, file: PathBuf) -> Self {
        Self {
            password: Some(PasswordSource::File(file)),
            ..self
        }
    }

    pub fn password_file(&self) -> Option<&PathBuf> {
        match &self.password {
            Some(PasswordSource::File(file)) => Some(file),
            _ => None,
        }
    }

    /// Whether the password comes from the URL itself.
    pub fn has_password(&self) -> bool {
        matches!(self.password, Some(PasswordSource::Encoded(_)))
    }

    /// Returns a password that was given apart from the URL, reading its file if necessary.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub(crate) fn resolve_password(&self) -> std::io::Result<Option<String>> {
        Ok(match &self.password {
            None | Some(PasswordSource::Encoded(_)) => None,
            Some(PasswordSource::Text(text)) => Some(text.clone()),
            Some(PasswordSource::File(path)) => {
                let text = warren_core::settings::text_file::decode(std::fs::read(path)?)?;
                Some(
                    text.strip_suffix('\n')
                        .unwrap_or(&text)
                        .trim_end_matches('\r')
                        .to_owned(),
                )
            }
        })
    }

    /// Returns a URL for each host. They contain the password if this URL did.
    pub(crate) fn host_urls(&self) -> Vec<String> {
        let Some(PasswordSource::Encoded(password)) = &self.password else {
            return self.host_urls.clone();
        };

        self.host_urls
            .iter()
            .map(|url| url.replacen('@', &format!(":{password}@"), 1))
            .collect()
    }

    /// Whether the database is on another host.
    pub(crate) fn is_remote(&self) -> bool {
        self.remote
    }

    /// Whether TLS must default to `verify-full`, because the host is remote and the URL has no
    /// `sslmode`.
    pub(crate) fn defaults_to_verified_tls(&self) -> bool {
        self.remote && !self.has_sslmode
    }
}

impl FromStr for PostgresUrl {
    type Err = StoreUrlError;

    /// Parses the URL. Errors never quote the input, which may contain a password.
    fn from_str(text: &str) -> Result<Self, StoreUrlError> {
        let rest = text
            .strip_prefix("postgres://")
            .or_else(|| text.strip_prefix("postgresql://"))
            .ok_or(StoreUrlError::Postgres("the scheme must be postgres://"))?;
        let (before_query, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, database) = before_query.split_once('/').unwrap_or((before_query, ""));
        let (userinfo, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = match userinfo.split_once(':') {
            Some((user, password)) => (user, Some(password)),
            None => (userinfo, None),
        };

        // Otherwise, part of a password that contains `/`, `?`, `#` or `@` would be displayed.
        let parts = [user, password.unwrap_or_default(), host, database];
        if parts.iter().any(|part| part.contains(['@', '/', '#'])) || query.contains(['@', '#']) {
            return Err(StoreUrlError::Postgres(
                "special characters in the user, password and database must be percent-encoded",
            ));
        }
        if database.is_empty() {
            return Err(StoreUrlError::Postgres("missing database name"));
        }
        let QueryParameters {
            has_sslmode,
            has_socket,
        } = QueryParameters::parse(query)?;
        if host.split(',').any(str::is_empty) && !has_socket {
            return Err(StoreUrlError::Postgres("missing host"));
        }

        let user_prefix = if userinfo.is_empty() {
            String::new()
        } else {
            format!("{user}@")
        };
        let query_suffix = if query.is_empty() {
            String::new()
        } else {
            format!("?{query}")
        };
        let parameters = query_suffix.replace(READ_WRITE_PARAMETER, "");
        let host_urls = host
            .split(',')
            .map(|host| format!("postgres://{user_prefix}{host}/{database}{parameters}"))
            .collect();

        Ok(Self {
            host_urls,
            redacted: format!("postgres://{user_prefix}{host}/{database}{query_suffix}"),
            password: password.map(|password| PasswordSource::Encoded(password.to_owned())),
            remote: !has_socket && !host.split(',').all(is_loopback),
            has_sslmode,
        })
    }
}

/// What the query of a URL says about the connection.
#[derive(Default)]
struct QueryParameters {
    has_sslmode: bool,
    /// Whether `host` names the directory of a Unix socket.
    has_socket: bool,
}

impl QueryParameters {
    /// Parses `query`, and rejects unsupported parameters.
    fn parse(query: &str) -> Result<Self, StoreUrlError> {
        let mut parsed = Self::default();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (key, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            if !SUPPORTED_PARAMETERS.contains(&key) && parameter != READ_WRITE_PARAMETER {
                return Err(StoreUrlError::Postgres(
                    "only the parameters host, application_name, sslmode, sslrootcert, sslcert, sslkey and target_session_attrs=read-write are supported",
                ));
            }

            parsed.has_sslmode |= key == "sslmode";
            if key == "host" {
                // A host name here would override the URL's host and evade the check for a remote
                // database.
                let is_directory = ["/", "%2F", "%2f"]
                    .iter()
                    .any(|root| value.starts_with(root));
                if !is_directory {
                    return Err(StoreUrlError::Postgres(
                        "the host parameter must be a Unix socket directory, not a hostname",
                    ));
                }
                parsed.has_socket = true;
            }
        }
        Ok(parsed)
    }
}

impl fmt::Display for PostgresUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.redacted)
    }
}

impl fmt::Debug for PostgresUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PostgresUrl").field(&self.redacted).finish()
    }
}

fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or(rest),
        None => host.split(':').next().unwrap_or(host),
    };
    name == "localhost"
        || name
            .parse::<std::net::IpAddr>()
            .is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<PostgresUrl, StoreUrlError> {
        text.parse()
    }

    #[test]
    fn password_is_omitted_from_display_and_debug() {
        let url =
            parse("postgresql://ann:s%40cret@db.example:5433/warren?sslmode=require").unwrap();
        assert_eq!(
            url.to_string(),
            "postgres://ann@db.example:5433/warren?sslmode=require"
        );
        assert!(!format!("{url:?}").contains("cret"));
        assert!(url.has_password());
        assert!(url.host_urls()[0].contains("ann:s%40cret@db"));
        let given = url.with_password("other".into());
        assert!(!format!("{given:?}").contains("other") && !given.has_password());
    }

    #[test]
    fn invalid_url_is_rejected_without_quoting_password() {
        for text in [
            "postgres://ann:se/cret@db/warren",
            "postgres://ann:se#cret@db/warren",
            "postgres://ann:se?cret@db/warren",
            "postgres://ann@db/warren?password=secret",
            "postgres://ann:secret@db",
            "postgres:ann:secret",
            "postgres://ann:secret@/warren",
            "postgres://ann:secret@localhost/warren?host=db.example",
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(!error.contains("cret"), "{error}");
        }
    }

    #[test]
    fn remote_host_defaults_to_verified_tls() {
        for (text, needs) in [
            ("postgres://db.example/w", true),
            ("postgres://10.0.0.1:5432/w", true),
            ("postgres://db.example/w?sslmode=disable", false),
            ("postgres://localhost:1,db.example/w", true),
            ("postgres://localhost,[::1]:1/w", false),
            ("postgres://localhost/w", false),
            ("postgres://[::1]:5432/w", false),
            ("postgres://127.0.0.1/w", false),
            ("postgres:///w?host=/run/postgresql", false),
        ] {
            assert_eq!(
                parse(text).unwrap().defaults_to_verified_tls(),
                needs,
                "{text}"
            );
        }
    }

    #[test]
    fn password_file_is_read_without_trailing_newline() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("password");
        std::fs::write(&file, "open sesame\n").unwrap();
        let url = parse("postgres://ann@db/w")
            .unwrap()
            .with_password_file(file.clone());
        assert!(matches!(url.resolve_password().unwrap(), Some(text) if text == "open sesame"));
        std::fs::remove_file(file).unwrap();
        assert!(url.resolve_password().is_err());
    }
}
