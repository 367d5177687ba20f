//! Names the accounts that a resource logs in with. See [`warren_net::logins`].

use std::any::Any;

use warren_agent_records::metrics;
use warren_core::{
    config::{HttpCredentials, LoginTarget, OAuthConfig, Resource, ResourceKind},
    net::destination::Target,
};
use warren_net::logins::{
    self, Account, AccountKind, AccountName, Credential, HandshakeSettings, Lockout, ValueChange,
};
use warren_protocols::backend_for;
use warren_secrets::Secret;

/// A secret that a server may reject.
#[derive(Debug, Clone)]
pub(crate) enum SiteCredential {
    /// Failures count toward a lockout, unless the secret's policy says otherwise.
    Password(Secret),
    /// A bearer token or an API key. It names no account that could be locked.
    Token(Secret),
}

impl SiteCredential {
    pub(crate) fn for_http(credentials: &HttpCredentials, secret: Secret) -> Self {
        match credentials {
            HttpCredentials::Bearer(_) | HttpCredentials::Header { .. } => Self::Token(secret),
            HttpCredentials::Basic { .. }
            | HttpCredentials::Ntlm { .. }
            | HttpCredentials::OAuth(_) => Self::Password(secret),
        }
    }

    pub(crate) const fn secret(&self) -> &Secret {
        match self {
            Self::Password(secret) | Self::Token(secret) => secret,
        }
    }
}

impl Credential for SiteCredential {
    fn compare(&self, earlier: &dyn Any) -> ValueChange {
        match earlier.downcast_ref::<Self>() {
            Some(earlier) => self.secret().compare(earlier.secret()),
            None => ValueChange::Unrelated,
        }
    }

    fn version(&self) -> Option<u64> {
        self.secret().stored_at_ms()
    }

    fn digest(&self) -> u16 {
        self.secret().digest()
    }

    fn lockout(&self) -> Lockout {
        match self {
            Self::Password(secret) => secret.lockout(),
            Self::Token(_) => Lockout::None,
        }
    }

    fn report_use_as_previous(&self) {
        metrics::count_previous_secret_use(self.secret().name());
    }
}

/// Returns the account at a database or a directory.
pub(crate) fn login_account(server: &LoginTarget) -> Account {
    // The servers of a directory replicate their lockout counter.
    let address = if backend_for(server.protocol).servers_lock_accounts() {
        "the directory".to_owned()
    } else {
        server.target.to_string()
    };

    Account::named(AccountName {
        kind: AccountKind::Target,
        server: address,
        user: server.login.user.as_str().to_owned(),
        secret: Some(server.login.password.clone()),
    })
}

/// Returns the account at an application, or at its OAuth token endpoint.
pub(crate) fn http_account(target: &Target, credentials: &HttpCredentials) -> Account {
    let user = match credentials {
        HttpCredentials::Basic { user, .. } | HttpCredentials::Ntlm { user, .. } => user.as_str(),
        HttpCredentials::Bearer(_) | HttpCredentials::Header { .. } => "",
        HttpCredentials::OAuth(client) => return oauth_account(client),
    };

    Account::named(AccountName {
        kind: AccountKind::Target,
        server: target.to_string(),
        user: user.to_owned(),
        secret: Some(credentials.secret().clone()),
    })
}

pub(crate) fn oauth_account(client: &OAuthConfig) -> Account {
    Account::named(AccountName {
        kind: AccountKind::Target,
        server: client.token_url.to_string(),
        user: client.client_id.as_str().to_owned(),
        secret: Some(client.client_secret.clone()),
    })
}

/// Returns the count of aborted handshakes by logins with these settings.
pub(crate) fn login_handshakes(server: &LoginTarget) -> Account {
    handshakes(&server.target, format!("{:?}", server.login))
}

/// Returns the count of handshakes that the resource's health checks have aborted, because they
/// speak another protocol to a MySQL server.
pub(crate) fn check_handshakes(target: &Target, resource: &Resource) -> Account {
    let check = format!("{} {:?}", resource.kind, resource.application_check);
    let account = handshakes(target, check);
    account.observe(HandshakeSettings::default());
    account
}

pub(crate) fn handshakes(target: &Target, client: String) -> Account {
    Account::named(AccountName {
        kind: AccountKind::Handshake,
        server: target.to_string(),
        user: client,
        secret: None,
    })
}

/// Allows one attempt with each suspended account of `resource`, for an operator's test.
pub(crate) fn request_attempts(resource: &Resource, test_id: u64) {
    // The resource's secrets may come from there.
    logins::request_attempts(AccountKind::Vault, test_id);

    let mut accounts = Vec::new();
    for target in resource.targets() {
        let one = resource.with_only_target(target);
        accounts.push(check_handshakes(target, &one));
        match &one.kind {
            ResourceKind::Login(server) => {
                accounts.extend([login_account(server), login_handshakes(server)]);
            }
            ResourceKind::Http(_, http) => {
                accounts.extend(http.credentials.iter().map(|it| http_account(target, it)));
            }
            ResourceKind::Tcp(_) | ResourceKind::Folder(_) | ResourceKind::Commands(_) => {}
        }
    }

    for account in accounts {
        account.request_attempt(test_id);
    }
}
