//! Profiles whose credentials stay at the site: databases, LDAP directories and NTLM applications.

use serde_json::{Value, json};
use warren_core::net::destination::Target;

use super::{
    Translator,
    address::{self, ServerUrl},
    check_name, forwarded,
};
use crate::commands::import::{
    credentials::{embeds_credential, ends_within_password},
    plan::SecretToSeal,
    source::{HIDDEN_KEY, ImportError, SourceNode},
};

/// Parts of the names of JDBC parameters that would, in the client, apply only as far as the
/// gateway.
const TLS_PARAMETER_WORDS: [&str; 7] = [
    "ssl",
    "tls",
    "cert",
    "trust",
    "keystore",
    "channelbinding",
    "gssenc",
];
const HOST_SELECTION_PARAMETERS: [&str; 3] =
    ["targetservertype", "loadbalancehosts", "failoverpartner"];

/// The service from which the Workato agent reads `{secret: NAME}` values.
pub(super) enum SecretsManager {
    Aws { region: Option<String> },
    Azure { vault: Option<String> },
    Google,
}

/// How a profile protects the connection to its server.
#[derive(PartialEq)]
enum ProfileTls {
    Unspecified,
    Disabled,
    Unverified,
    SystemCa,
    /// Verified against the CA certificates in this file.
    CaFile(String),
}

/// A login to translate into a resource and its secrets.
struct ProfileLogin<'a> {
    r#type: &'static str,
    targets: Vec<Target>,
    /// The resource's settings, without the password and the TLS settings.
    settings: Value,
    /// The key that holds the password.
    password: &'a SourceNode,
    tls: ProfileTls,
}

pub(super) fn secrets_manager(
    translator: &mut Translator,
    section: &SourceNode,
) -> Result<(), ImportError> {
    let provider = section.require("provider")?;
    let identifier = |key: &str| section.get(key).map(read_identifier).transpose();
    translator.secrets_manager = Some(match provider.text()? {
        "aws" => SecretsManager::Aws {
            region: identifier("region")?,
        },
        "azure" => SecretsManager::Azure {
            vault: identifier("vault")?,
        },
        "google" => SecretsManager::Google,
        _ => return Err(provider.unsupported("expected aws, azure or google")),
    });
    let reason = "log in with the provider's CLI as the agent's user instead";
    translator.omit_keys(section, &["tenant", "clientId", "clientSecret"], reason);
    Ok(())
}

pub(super) fn database(
    translator: &mut Translator,
    profile: &SourceNode,
) -> Result<(), ImportError> {
    let url_node = profile.get("url");
    let mut url = match url_node {
        Some(node) => ServerUrl::parse(node, node.text()?)?,
        None => ServerUrl::default(),
    };
    let adapter = profile
        .text_of("adapter")?
        .unwrap_or_default()
        .to_ascii_lowercase();
    let (r#type, port) = match if url_node.is_some() {
        url.scheme.as_str()
    } else {
        adapter.as_str()
    } {
        "postgresql" => (Some("postgres"), Some(5432)),
        "redshift" => (Some("postgres"), Some(5439)),
        "mysql" | "mariadb" => (Some("mysql"), Some(3306)),
        "sqlserver" | "jtds:sqlserver" => (Some("sqlserver"), Some(1433)),
        "oracle" => (None, Some(1521)),
        _ => (None, None),
    };
    let targets = match url_node {
        Some(node) => url.targets(node, port)?,
        None => vec![address::from_keys(profile, "host", port)?],
    };
    if url_node.is_some() {
        translator.omit_keys(profile, &["host", "port"], "the URL takes precedence");
    }
    let Some(r#type) = r#type else {
        return forwarded::forward(translator, profile, &targets);
    };

    let path = std::mem::take(&mut url.path);
    let password_in_url = url.take("password").and(url_node);
    let (Some(user), Some(password)) = (
        read_option(profile, &mut url, &["username", "user"])?,
        profile.get("password").or(password_in_url),
    ) else {
        return forwarded::forward(translator, profile, &targets);
    };
    let mut settings = json!({"user": check_name(profile, &user)?});
    let database = read_option(profile, &mut url, &["databaseName", "database"])?;
    if let Some(database) = Some(path).filter(|path| !path.is_empty()).or(database) {
        settings["database"] = json!(check_name(profile, &database)?);
    }
    let driver = if url_node.is_some() {
        url.scheme.clone()
    } else {
        adapter
    };
    let tls = read_database_tls(translator, profile, &mut url, &driver)?;
    if targets.len() > 1 {
        translator.note(
            profile,
            "Warren uses the first host that is reachable, even if it is a standby; to let the driver choose, \
             create a resource for each host and list them all in the client",
        );
    }
    if tls == ProfileTls::Unspecified && r#type != "postgres" {
        translator.note(
            profile,
            "if the login sends the password itself, as SQL Server's does, the server needs a trusted \
             certificate; otherwise add --server-ca, --server-pin or --min-tls to the secret",
        );
    }
    translator.omit_keys(
        profile,
        &["driverClass"],
        "not needed, because drivers run in the client",
    );
    translator.omit_keys(
        profile,
        &["debug"],
        "Warren has no logging per resource; see `log.filter`",
    );
    let client_options = ["pooled", "timeout", "ApplicationName", "defaultFetchSize"];
    translator.omit_keys(profile, &client_options, "set this in the client");
    for (key, value) in &url.parameters {
        let key = if !value.is_empty() && translator.secrets.allows_key(key) {
            key.as_str()
        } else {
            HIDDEN_KEY
        };
        let lowercase = key.to_ascii_lowercase();
        let reason = if TLS_PARAMETER_WORDS
            .iter()
            .any(|word| lowercase.contains(word))
        {
            format!(
                "`{key}` protects the connection to the server; check the secret's TLS policy instead"
            )
        } else if HOST_SELECTION_PARAMETERS.contains(&lowercase.as_str()) {
            format!(
                "`{key}` selects a host, which works in the client only with a resource for each host"
            )
        } else {
            format!("set the parameter `{key}` in the client")
        };
        translator.omit(url_node.unwrap_or(profile), reason);
    }
    add_login(
        translator,
        profile,
        ProfileLogin {
            r#type,
            targets,
            settings,
            password,
            tls,
        },
    )
}

/// Returns the value of the first of `keys` that is set. Workato passes a profile's other keys to
/// the driver, like the parameters of the URL.
fn read_option(
    profile: &SourceNode,
    url: &mut ServerUrl,
    keys: &[&str],
) -> Result<Option<String>, ImportError> {
    let mut value = None;
    for key in keys {
        let node = profile
            .get(key)
            .filter(|node| *key != "ssl" || !node.is_mapping());
        let in_profile = node.map(SourceNode::text).transpose()?.map(str::to_owned);
        value = value.or(url.take(key)).or(in_profile);
    }
    Ok(value)
}

/// Reads the TLS settings of the JDBC driver whose URL scheme is `driver`. An unknown value is an
/// error, because any guess could weaken the connection.
fn read_database_tls(
    translator: &mut Translator,
    profile: &SourceNode,
    url: &mut ServerUrl,
    driver: &str,
) -> Result<ProfileTls, ImportError> {
    use ProfileTls::{Disabled, SystemCa, Unspecified, Unverified};

    let ca_file = read_option(profile, url, &["sslrootcert", "serverSslCert"])?;
    let mut option = |key: &str| -> Result<Option<String>, ImportError> {
        Ok(read_option(profile, url, &[key])?.map(|value| value.trim().to_ascii_lowercase()))
    };
    let unknown = |key: &str| profile.unsupported(format_args!("`{key}` has an unknown value"));
    let sslmode = option("sslmode")?;
    let mode = match sslmode.as_deref() {
        None => None,
        Some("disable" | "disabled" | "false") => Some(Disabled),
        Some("allow" | "prefer" | "preferred") => Some(Unspecified),
        Some("require" | "required" | "trust") => Some(Unverified),
        Some(
            "verify-ca" | "verify_ca" | "verify-full" | "verify_full" | "verify_identity" | "true",
        ) => Some(SystemCa),
        Some(_) => return Err(unknown("sslmode")),
    };
    let mut is_required = false;
    let mut verifies = false;
    let mut trusts_all = false;
    let mut is_strict = false;
    for key in [
        "ssl",
        "encrypt",
        "verifyServerCertificate",
        "requireSSL",
        "useSSL",
        "trustServerCertificate",
    ] {
        match (key, option(key)?.as_deref()) {
            (_, None | Some("false" | "no" | "off" | "0")) | ("ssl", Some("request")) => {}
            ("encrypt", Some("optional")) => {}
            ("encrypt", Some("strict")) => is_strict = true,
            ("ssl", Some("require")) => is_required = true,
            // For PostgreSQL's driver, `ssl` without a value means true.
            ("ssl", Some("authenticate" | "")) | ("encrypt", Some("mandatory")) => verifies = true,
            (_, Some("true" | "yes" | "on" | "1")) => match key {
                "trustServerCertificate" => trusts_all = true,
                "requireSSL" | "useSSL" if driver != "mariadb" => is_required = true,
                _ => verifies = true,
            },
            _ => return Err(unknown(key)),
        }
    }
    // `sslmode` overrides the older options, and `encrypt=strict` overrides
    // `trustServerCertificate`.
    let trusts_all = trusts_all && mode.is_none() && !is_strict;
    let level = mode.unwrap_or(match (verifies || is_strict, is_required) {
        _ if trusts_all => Unverified,
        (true, _) => SystemCa,
        (false, true) => Unverified,
        (false, false) => Unspecified,
    });
    let skips_verification = match option("sslfactory")?
        .as_deref()
        .and_then(|class| class.rsplit('.').next())
    {
        None | Some("libpqfactory" | "defaultjavasslfactory") => trusts_all,
        Some("nonvalidatingfactory") => true,
        Some(_) => return Err(unknown("sslfactory")),
    };
    let tls = match (read_ssl(translator, profile)?, level, ca_file) {
        (Some(SystemCa), _, Some(path)) => read_ca_file(translator, profile, &path),
        (Some(tls), ..) => return Ok(tls),
        (None, Disabled, _) => Disabled,
        (None, SystemCa | Unverified, _) if skips_verification => Unverified,
        (None, _, Some(path)) if !skips_verification => read_ca_file(translator, profile, &path),
        (None, level, _) => level,
    };
    let verifies_host = matches!(
        sslmode.as_deref(),
        None | Some("verify-full" | "verify_identity")
    );
    if matches!(tls, SystemCa | ProfileTls::CaFile(_)) && !verifies_host {
        translator.note(
            profile,
            "Warren requires TLS and verifies the certificate, including its host name",
        );
    }
    Ok(tls)
}

pub(super) fn ldap(translator: &mut Translator, profile: &SourceNode) -> Result<(), ImportError> {
    let mut targets = Vec::new();
    let mut uses_ldaps = Vec::new();
    for node in profile.require("url")?.items() {
        let mut url = ServerUrl::parse(node, node.text()?)?;
        let is_ldaps = url.scheme == "ldaps";
        for target in url.targets(node, Some(if is_ldaps { 636 } else { 389 }))? {
            targets.push(target);
            uses_ldaps.push(is_ldaps);
        }
        if !url.path.is_empty() {
            translator.omit(node, "set the base DN in the client");
        }
    }
    let (Some(user), Some(password)) = (profile.text_of("username")?, profile.get("password"))
    else {
        return forwarded::forward(translator, profile, &targets);
    };
    let mut settings = json!({"user": check_name(profile, user)?});
    let has_ldaps = uses_ldaps.contains(&true);
    let has_plain = uses_ldaps.contains(&false);
    let is_implied =
        |(target, is_ldaps): (&Target, &bool)| [636, 3269].contains(&target.port()) == *is_ldaps;
    if !targets.iter().zip(&uses_ldaps).all(is_implied) {
        if has_ldaps && has_plain {
            return Err(profile
                .unsupported("ldap:// and ldaps:// can be mixed only on their standard ports"));
        }
        settings["implicit_tls"] = json!(has_ldaps);
    }
    profile.get("ssl").map(SourceNode::mapping).transpose()?;
    let default = if has_ldaps {
        ProfileTls::SystemCa
    } else {
        ProfileTls::Disabled
    };
    let tls = read_ssl(translator, profile)?.unwrap_or(default);
    if has_plain && tls != ProfileTls::Disabled {
        translator.note(profile, "the ldap:// servers must support StartTLS");
    }
    translator.omit_keys(profile, &["base"], "set the base DN in the client");
    add_login(
        translator,
        profile,
        ProfileLogin {
            r#type: "ldap",
            targets,
            settings,
            password,
            tls,
        },
    )
}

pub(super) fn ntlm(translator: &mut Translator, profile: &SourceNode) -> Result<(), ImportError> {
    let base_url = profile.require("base_url")?;
    let mut url = ServerUrl::parse(base_url, base_url.text()?)?;
    let is_https = url.scheme == "https";
    let targets = url.targets(base_url, Some(if is_https { 443 } else { 80 }))?;
    if !url.path.is_empty() || !url.parameters.is_empty() {
        translator.omit(
            base_url,
            "callers must send the path and query, and can reach the whole server",
        );
    }
    // `auth` is `[USER[:PASSWORD]@]DOMAIN[/WORKSTATION]`.
    let auth = profile.text_of("auth")?.unwrap_or_default();
    let (account, realm) = auth.rsplit_once('@').unwrap_or(if auth.contains(':') {
        (auth, "")
    } else {
        ("", auth)
    });
    // Without a workstation, what looks like the domain may be the end of the password.
    if (account.contains([':', '@']) && !realm.contains('/')) || ends_within_password(account) {
        return Err(
            profile.unsupported("`auth` is ambiguous; set `username` and `password` separately")
        );
    }
    let account_user = account.split(':').next().filter(|user| !user.is_empty());
    let user = profile.text_of("username")?.or(account_user);
    let password = profile
        .get("password")
        .or(profile.get("auth").filter(|_| account.contains(':')));
    let (Some(user), Some(password)) = (user, password) else {
        return Err(profile.unsupported("the user name or password is missing"));
    };
    let user = match realm.split('/').next().unwrap_or_default() {
        domain if domain.is_empty() || user.contains('\\') => user.to_owned(),
        domain => format!("{domain}\\{user}"),
    };
    for (key, skips_check) in [("trustAll", true), ("verifyHost", false)] {
        if profile.flag(key)? == Some(skips_check) && is_https {
            translator.omit_keys(
                profile,
                &[key],
                "Warren verifies HTTPS servers; set `tls.ca` or `tls.pin`",
            );
        }
    }
    let tuning = [
        "cm_default_max_per_route",
        "cm_max_total",
        "http_connect_timeout",
        "http_connection_request_timeout",
        "http_socket_timeout",
    ];
    translator.omit_keys(
        profile,
        &tuning,
        "set connection limits and timeouts in the client",
    );
    let tls = if is_https {
        ProfileTls::SystemCa
    } else {
        ProfileTls::Disabled
    };
    let settings = json!({"user": check_name(profile, &user)?});
    add_login(
        translator,
        profile,
        ProfileLogin {
            r#type: "http",
            targets,
            settings,
            password,
            tls,
        },
    )
}

/// Reads a profile's `ssl` section. Returns `None` if there is none.
fn read_ssl(
    translator: &mut Translator,
    profile: &SourceNode,
) -> Result<Option<ProfileTls>, ImportError> {
    let Some(ssl) = profile.get("ssl").filter(|ssl| ssl.is_mapping()) else {
        return Ok(None);
    };
    let verifies_host = ssl.flag("verifyHost")? == Some(true);
    // With a key and no `pem`, `cert` is the client's certificate.
    let has_client_cert = ssl.get("key").is_some() && ssl.get("pem").is_none();
    let client_keys: &[&str] = if has_client_cert {
        &["key", "cert"]
    } else {
        &["key", "pem"]
    };
    translator.omit_keys(
        ssl,
        client_keys,
        "Warren supports client certificates only for HTTP resources",
    );
    let cert = ssl
        .get("cert")
        .filter(|_| !has_client_cert)
        .map(SourceNode::settle);
    Ok(Some(match (ssl.flag("trustAll")?, cert) {
        (Some(true), _) => ProfileTls::Unverified,
        (_, None) => ProfileTls::SystemCa,
        (_, Some(cert)) => {
            if !verifies_host {
                translator.note(
                    cert,
                    "Warren also verifies the host name; if it does not match, use a pin",
                );
            }
            read_ca_file(translator, cert, cert.text().unwrap_or_default())
        }
    }))
}

fn read_ca_file(translator: &mut Translator, node: &SourceNode, text: &str) -> ProfileTls {
    // The path is printed in a command, and Windows shells interpret these even within double
    // quotes.
    let is_special = |c: char| c.is_control() || "$`%!\"'\u{201c}\u{201d}\u{201e}".contains(c);
    if text.is_empty()
        || text.starts_with('-')
        || text.contains(is_special)
        || embeds_credential(text)
    {
        let path = format!("ca-{}.pem", node.line);
        translator.note(node, format_args!("save the CA certificate as {path}"));
        return ProfileTls::CaFile(path);
    }
    ProfileTls::CaFile(text.to_owned())
}

/// Adds the resource for a login, and the secrets that it needs.
fn add_login(
    translator: &mut Translator,
    profile: &SourceNode,
    login: ProfileLogin<'_>,
) -> Result<(), ImportError> {
    let ProfileLogin {
        r#type,
        targets,
        mut settings,
        password,
        tls,
    } = login;
    let source = read_secret_source(translator, password.settle())?;
    let name = translator.name_for(profile)?;
    let ca = match &tls {
        ProfileTls::CaFile(path) => Some((
            translator.names.allocate(profile, &format!("{name}-ca"))?,
            path,
        )),
        _ => None,
    };
    settings["password"] = json!({"secret": name});
    let is_http = r#type == "http";
    if is_http {
        settings = json!({"auth": {"ntlm": settings}});
    }
    // For PostgreSQL, the resource's `require` also demands channel binding, which the profile does
    // not. The secret's policy requires TLS in any mode.
    let require = if r#type == "postgres" {
        "prefer"
    } else {
        "require"
    };
    let (mode, min_tls) = match tls {
        ProfileTls::Unspecified => ("prefer", None),
        ProfileTls::Disabled => ("disable", (!is_http).then_some("none")),
        ProfileTls::Unverified => (require, Some("require")),
        ProfileTls::SystemCa if is_http => ("verify", None),
        // The secret's policy verifies the server.
        ProfileTls::SystemCa => (require, Some("verify")),
        ProfileTls::CaFile(_) => ("verify", Some("verify")),
    };
    settings["tls"]["mode"] = json!(mode);
    if let Some((ca_name, _)) = &ca {
        settings["tls"]["ca"] = json!({"secret": ca_name});
    }
    translator.plan.add_resource(
        profile,
        name.clone(),
        r#type,
        &targets,
        json!({ r#type: settings }),
    )?;
    if matches!(min_tls, Some("none" | "require")) {
        translator.note(
            profile,
            "as in this profile, the password is used without verifying the server",
        );
    }

    let servers: Vec<_> = targets.iter().map(ToString::to_string).collect();
    let to_flags = |options: &[(&str, Option<&str>)]| -> Vec<String> {
        let servers = servers.iter().map(|server| ("for", Some(server.as_str())));
        let options = servers.chain(options.iter().copied());
        options
            .filter_map(|(key, value)| Some([format!("--{key}"), value?.to_owned()]))
            .flatten()
            .collect()
    };
    let usage = if is_http { "authorization" } else { "database" };
    let server_ca = ca.as_ref().map(|(_, path)| path.as_str());
    if let Some(source) = source {
        let secret = &mut translator.plan.agent["secrets"][name.as_str()];
        *secret = json!({"source": source, "for": servers, "use": [usage]});
        for (key, value) in [("min_tls", min_tls), ("server_ca", server_ca)] {
            if let Some(value) = value {
                secret[key] = json!(value);
            }
        }
    } else {
        let flags = to_flags(&[
            ("use", Some(usage)),
            ("min-tls", min_tls),
            ("server-ca", server_ca),
        ]);
        translator
            .plan
            .sealed_secrets
            .push(SecretToSeal { name, flags });
    }
    if let Some((name, path)) = ca {
        let flags = to_flags(&[
            ("use", Some("ca-bundle")),
            ("from-file", Some(path.as_str())),
        ]);
        translator
            .plan
            .sealed_secrets
            .push(SecretToSeal { name, flags });
    }
    Ok(())
}

/// Returns the `exec:` source of a password in a secrets manager, or `None` if the user must enter
/// it.
fn read_secret_source(
    translator: &mut Translator,
    password: &SourceNode,
) -> Result<Option<String>, ImportError> {
    if password.get("encrypted").is_some() {
        translator.note(
            password,
            "only the Workato agent can decrypt this value; enter the original password",
        );
        return Ok(None);
    }
    let Some(reference) = password.get("secret") else {
        return password.text().map(|_| None);
    };
    let command = match &translator.secrets_manager {
        Some(SecretsManager::Aws { region }) => format!(
            "aws secretsmanager get-secret-value{} --secret-id {} --query SecretString --output text",
            region
                .as_ref()
                .map(|region| format!(" --region {region}"))
                .unwrap_or_default(),
            read_identifier(reference)?,
        ),
        Some(SecretsManager::Azure { vault }) => {
            let vault = password
                .get("vault")
                .map(read_identifier)
                .transpose()?
                .or_else(|| vault.clone());
            let vault = vault.ok_or_else(|| password.unsupported("`vault` is missing"))?;
            let name = read_identifier(reference)?;
            format!(
                "az keyvault secret show --vault-name {vault} --name {name} --query value --output tsv"
            )
        }
        Some(SecretsManager::Google) => {
            format!(
                "gcloud secrets versions access {}",
                read_identifier(reference)?
            )
        }
        None => {
            translator.note(
                password,
                "no supported secrets manager is configured; enter the password itself",
            );
            return Ok(None);
        }
    };
    translator.note(
        password,
        "agents read this secret with the provider's CLI; install it and log in",
    );
    Ok(Some(format!("exec:{command}")))
}

/// Reads a name that becomes one argument of a cloud provider's CLI.
fn read_identifier(node: &SourceNode) -> Result<String, ImportError> {
    let text = node.text()?;
    let is_valid = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "/_+=.@:!-".contains(c));
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err(node.unsupported("the name has unsupported characters"))
    }
}
