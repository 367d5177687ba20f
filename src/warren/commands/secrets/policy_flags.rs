//! The flags of `warren secrets set` that make up a secret's policy.

use std::path::{Path, PathBuf};

use clap::Args;
use warren_core::{
    config::TokenUrl,
    net::destination::DestinationPattern,
    secret_policy::{
        AccountLimits, MinTls, PolicyError, SecretPolicy, SecretUse, ServerPin, ValueKind,
        VirtualHost,
    },
};
use warren_fs::text_file;
use warren_terminal::exit::{CliError, OrUsage};

#[derive(Debug, Args)]
pub(super) struct PolicyFlags {
    /// Server that may receive the secret or anything derived from it, written as in the resource's
    /// target, such as db.corp:5432 or *.corp:443 (repeatable)
    #[arg(long = "for", value_name = "HOST:PORT", required = true)]
    servers: Vec<DestinationPattern>,
    /// Allowed use: database, authorization, header:NAME, oauth-client, client-certificate or
    /// ca-bundle (repeatable) [default: database and authorization, unless the value is PEM or
    /// --token-url is set]
    #[arg(long = "use", value_name = "USE")]
    uses: Vec<SecretUse>,
    /// Allowed Host header and TLS server name (repeatable) [default: the target's own host]
    #[arg(long = "virtual-host", value_name = "NAME")]
    virtual_hosts: Vec<VirtualHost>,
    /// OAuth token endpoint that may receive the secret as a client secret
    #[arg(long, value_name = "URL")]
    token_url: Option<TokenUrl>,
    /// Minimum TLS for every authentication method: none, require or verify [default: verify for
    /// methods that send the value, and for all with --server-ca or --server-pin; otherwise none]
    #[arg(long, value_name = "MODE")]
    min_tls: Option<MinTls>,
    /// PEM file with the CA certificates that verify the server [default: the system CA
    /// certificates of each agent's host]
    #[arg(long, value_name = "FILE")]
    server_ca: Option<PathBuf>,
    /// SHA-256 fingerprint of a server certificate that counts as verified (repeatable)
    #[arg(long = "server-pin", value_name = "sha256:HEX")]
    server_pins: Vec<ServerPin>,
    /// Allow PostgreSQL MD5 authentication, and SCRAM with fewer than 4,096 iterations
    #[arg(long)]
    allow_weak_auth: bool,
    /// Most consecutive failed logins before agents pause for 31 minutes, from 1 to 7 [default: 7]
    #[arg(long, value_name = "COUNT")]
    max_failed_logins: Option<u8>,
    /// Never suspend logins, because the account has no lockout
    #[arg(long, conflicts_with = "max_failed_logins")]
    no_lockout: bool,
    /// User name that resources may log in with (repeatable) [default: any]
    #[arg(long = "user", value_name = "NAME")]
    users: Vec<String>,
    /// HTTP method that requests with this secret may have, such as GET (repeatable) [default: any]
    #[arg(long = "method", value_name = "METHOD", value_delimiter = ',')]
    methods: Vec<String>,
    /// Path that requests with this secret may have or be below, such as /api/orders (repeatable)
    /// [default: any]
    #[arg(long = "path", value_name = "PREFIX")]
    paths: Vec<String>,
    /// Refuse LDAP operations that change the directory
    #[arg(long)]
    read_only: bool,
}

impl PolicyFlags {
    /// Returns the policy for a password or token, with defaults applied.
    pub(super) fn policy(&self) -> Result<SecretPolicy, CliError> {
        let policy = SecretPolicy {
            servers: self.servers.clone(),
            uses: self.uses_for(ValueKind::Opaque),
            virtual_hosts: self.virtual_hosts.clone(),
            token_url: self.token_url.clone(),
            min_tls: self.min_tls,
            server_ca: self.server_ca.as_deref().map(read_server_ca).transpose()?,
            server_pins: self.server_pins.clone(),
            allow_weak_auth: self.allow_weak_auth,
            max_failed_logins: self.max_failed_logins,
            no_lockout: self.no_lockout,
            limits: AccountLimits {
                users: self.users.clone(),
                methods: self
                    .methods
                    .iter()
                    .map(|method| method.to_ascii_uppercase())
                    .collect(),
                paths: self.paths.clone(),
                read_only: self.read_only,
            },
        };
        validate_policy(policy)
    }

    /// Sets the uses in `policy` for this kind of `value`, such as a password or a private key, and
    /// validates the result.
    pub(super) fn adapt_uses_to_value(
        &self,
        policy: SecretPolicy,
        value: ValueKind,
    ) -> Result<SecretPolicy, CliError> {
        let uses = self.uses_for(value);
        if value == ValueKind::PrivateKey && !uses.contains(&SecretUse::ClientCertificate) {
            return Err(CliError::usage(
                "the value contains a private key, so its use must be client-certificate",
            ));
        }
        validate_policy(SecretPolicy { uses, ..policy })
    }

    fn uses_for(&self, value: ValueKind) -> Vec<SecretUse> {
        if self.uses.is_empty() {
            value.default_uses(self.token_url.is_some())
        } else {
            self.uses.clone()
        }
    }
}

fn validate_policy(policy: SecretPolicy) -> Result<SecretPolicy, CliError> {
    policy
        .to_json()
        .map_err(|error| CliError::usage(format!("invalid secret policy: {error}")))?;
    Ok(policy)
}

#[allow(clippy::disallowed_methods, reason = "one-shot command")]
fn read_server_ca(path: &Path) -> Result<String, CliError> {
    let unusable = format!("failed to read CA certificates from `{}`", path.display());
    let pem = text_file::read(path).or_usage(&unusable)?;
    if ValueKind::classify(pem.as_bytes()) != ValueKind::Certificates {
        return Err(PolicyError::ServerCa).or_usage(unusable);
    }
    warren_identity::tls::roots_from_pem(&pem).or_usage(&unusable)?;
    Ok(pem)
}
