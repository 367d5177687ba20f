//! Extracts servers from `host` and `port` keys, and from JDBC and other URLs.

use percent_encoding::percent_decode_str;
use warren_core::net::destination::Target;

use crate::commands::import::{
    credentials::{ends_within_password, is_secret_key},
    source::{ImportError, SourceNode},
};

const NAMED_INSTANCE: &str =
    "a SQL Server named instance needs a port; give it a static port and add that";

/// The parts of a URL. The parameters can include passwords.
#[derive(Default)]
pub(super) struct ServerUrl {
    /// The lowercase scheme, without `jdbc:`.
    pub(super) scheme: String,
    /// Each server as `HOST[:PORT]`.
    servers: Vec<String>,
    pub(super) path: String,
    /// Credentials before the host appear as `user` and `password`.
    pub(super) parameters: Vec<(String, String)>,
}

impl ServerUrl {
    /// Parses `text`, which is part of the value of `node`.
    ///
    /// # Errors
    ///
    /// Fails if the URL names no server, or if it is unclear where a password ends.
    pub(super) fn parse(node: &SourceNode, text: &str) -> Result<Self, ImportError> {
        let text = text.trim();
        let text = text.strip_prefix("jdbc:").unwrap_or(text);
        if let Some(rest) = text.strip_prefix("oracle:") {
            return parse_oracle(node, rest);
        }
        let (scheme, rest) = match (text.split_once("://"), text.strip_prefix("postgresql:")) {
            (_, Some(database)) if !database.starts_with('/') => {
                ("postgresql", format!("localhost/{database}"))
            }
            (Some((scheme, rest)), _) if !scheme.contains(['=', ';', '?', '/']) => {
                (scheme, rest.to_owned())
            }
            _ => return Err(node.unsupported("expected a URL that names a server")),
        };
        let (location, query) = rest.split_at(rest.find(['?', ';']).unwrap_or(rest.len()));
        let (authority, path) = location.split_once('/').unwrap_or((location, ""));
        let mut parameters = parse_parameters(query);
        let is_misplaced = |(key, value): &(String, String)| {
            let may_have_at_sign = is_secret_key(key) || key.to_ascii_lowercase().contains("user");
            key.contains('@')
                || (value.contains('@') && (!may_have_at_sign || authority.contains('@')))
        };
        let (account, servers) = authority.rsplit_once('@').unwrap_or(("", authority));
        if path.contains('@')
            || ends_within_password(account)
            || parameters.iter().any(is_misplaced)
        {
            return Err(
                node.unsupported("the URL is ambiguous; percent-encode or remove its credentials")
            );
        }
        let (user, password) = account.split_once(':').unwrap_or((account, ""));
        for (key, value) in [("user", user), ("password", password)] {
            if !value.is_empty() {
                parameters.push((key.to_owned(), decode(value)));
            }
        }
        let servers = servers
            .split(',')
            .filter(|server| !server.is_empty())
            .map(str::to_owned)
            .collect();
        Ok(Self {
            scheme: scheme.to_ascii_lowercase(),
            servers,
            path: decode(path),
            parameters,
        })
    }

    /// Removes and returns a parameter, ignoring the case of `key`.
    pub(super) fn take(&mut self, key: &str) -> Option<String> {
        let index = self
            .parameters
            .iter()
            .position(|(name, _)| name.eq_ignore_ascii_case(key))?;
        Some(self.parameters.remove(index).1)
    }

    /// Returns the servers, of which there is at least one.
    ///
    /// # Errors
    ///
    /// Fails if a server is invalid, or has no port and there is no default.
    pub(super) fn targets(
        &mut self,
        node: &SourceNode,
        port: Option<u16>,
    ) -> Result<Vec<Target>, ImportError> {
        if let Some(server) = self.take("serverName") {
            self.servers = vec![server];
        }
        let explicit_port = self.take("portNumber").or_else(|| self.take("port"));
        let explicit_port = explicit_port
            .map(|text| parse_port(node, &text))
            .transpose()?;
        let instance = self.take("instanceName").or_else(|| self.take("instance"));
        let port = port.filter(|_| instance.is_none());
        if self.servers.is_empty() {
            return Err(node.unsupported("expected a URL that names a server"));
        }
        self.servers
            .iter()
            .map(|server| parse_server(node, server, explicit_port, port))
            .collect()
    }
}

/// Reads a server from `host_key` and `port`.
///
/// # Errors
///
/// Fails if the host is missing or invalid, or if there is no valid port.
pub(super) fn from_keys(
    profile: &SourceNode,
    host_key: &str,
    default_port: Option<u16>,
) -> Result<Target, ImportError> {
    let port = profile
        .get("port")
        .map(|node| parse_port(node, node.text()?))
        .transpose()?;
    let host = profile.require(host_key)?;
    parse_server(host, host.text()?, port, default_port)
}

/// Parses `HOST[\INSTANCE][:PORT]`. `port` applies if `text` has none, and `default_port` applies
/// after that, except to a named instance.
///
/// # Errors
///
/// Fails if the host is invalid, or if there is no valid port.
pub(super) fn parse_server(
    node: &SourceNode,
    text: &str,
    port: Option<u16>,
    default_port: Option<u16>,
) -> Result<Target, ImportError> {
    let invalid = || node.unsupported("expected a host name or IP address");
    let text = text.trim();
    if text.contains(['@', '=', '/']) {
        return Err(invalid());
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
            (host, Some(parse_port(node, port)?))
        }
        _ => (text, port),
    };
    let (host, port) = match host.split_once('\\') {
        Some((host, _)) => (host, port.ok_or_else(|| node.unsupported(NAMED_INSTANCE))?),
        None => (
            host,
            port.or(default_port)
                .ok_or_else(|| node.unsupported("the port is missing"))?,
        ),
    };
    Target::new(host.trim_start_matches('[').trim_end_matches(']'), port).map_err(|_| invalid())
}

/// # Errors
///
/// Fails unless `text` is a number from 1 to 65535.
pub(super) fn parse_port(node: &SourceNode, text: &str) -> Result<u16, ImportError> {
    let port = text.trim().parse().ok().filter(|port| *port != 0);
    port.ok_or_else(|| node.malformed("expected a port from 1 to 65535"))
}

/// Parses `thin:[USER/PASSWORD]@ADDRESS`, where the address is `HOST:PORT:SID`, Easy Connect or a
/// descriptor.
fn parse_oracle(node: &SourceNode, text: &str) -> Result<ServerUrl, ImportError> {
    // Quotes enclose a password with special characters.
    let unquoted: String = text.split('"').step_by(2).collect();
    let address = match unquoted.split('@').collect::<Vec<_>>()[..] {
        [_, address] if text.matches('"').count().is_multiple_of(2) => address.to_ascii_lowercase(),
        _ => {
            return Err(
                node.unsupported("expected one `@` before the address; remove any credentials")
            );
        }
    };
    let mut servers = Vec::new();
    if address.starts_with('(') {
        let descriptor: String = address.split_whitespace().collect();
        for section in descriptor.split("(address=").skip(1) {
            let value = |key: &str| section.split_once(key)?.1.split(')').next();
            let port = value("(port=").unwrap_or("1521");
            servers.extend(value("(host=").map(|host| format!("[{host}]:{port}")));
        }
    } else {
        let rest = address
            .split_once("//")
            .map_or(address.as_str(), |(_, rest)| rest);
        let hosts = rest.split(['/', '?', ';']).next().unwrap_or_default();
        if !address.contains([':', '/']) {
            return Err(node.unsupported("replace the TNS alias with a host and port"));
        }
        for server in hosts.split(',') {
            let with_sid = server
                .rsplit_once(':')
                .filter(|(rest, _)| rest.contains(':') && !rest.ends_with(']'));
            servers.push(with_sid.map_or(server, |(rest, _)| rest).to_owned());
        }
    }
    Ok(ServerUrl {
        scheme: "oracle".to_owned(),
        servers,
        ..ServerUrl::default()
    })
}

/// Parses `?a=1&b=2`, or `;a=1;b={2;3}` as SQL Server writes it.
fn parse_parameters(query: &str) -> Vec<(String, String)> {
    let is_url_encoded = query.starts_with('?');
    let separator = if is_url_encoded { '&' } else { ';' };
    let mut parameters = Vec::new();
    let mut rest = query.get(1..).unwrap_or_default();
    while !rest.is_empty() {
        let mut end = rest.find(separator).unwrap_or(rest.len());
        if !is_url_encoded && rest[..end].contains("={") {
            // Within braces, `}}` stands for a brace.
            end = rest
                .replace("}}", "  ")
                .find("};")
                .map_or(rest.len(), |close| close + 1);
        }
        let (key, value) = rest[..end].split_once('=').unwrap_or((&rest[..end], ""));
        let unbraced = value
            .strip_prefix('{')
            .and_then(|value| value.strip_suffix('}'));
        let value = if is_url_encoded {
            decode(value)
        } else {
            unbraced.unwrap_or(value).to_owned()
        };
        if end > 0 {
            parameters.push((key.trim().to_owned(), value));
        }
        rest = rest.get(end + 1..).unwrap_or_default();
    }
    parameters
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}
