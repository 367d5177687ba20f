//! The password of a database login, which is released when the server has chosen a method.

use warren_core::{
    config::{Database, Engine, Login, TargetTls},
    destination::Target,
    secret_policy::{AuthMethod, Recipient, SecretUse},
};
use warren_net::tls::TlsPeer;
use warren_protocols::account::{Account, Password, SecretNotAllowed};
use warren_secrets::{Channel, Purpose, Secret};

use super::user_of;

/// A secret, and the database server that is about to ask for it.
#[derive(Debug)]
pub(super) struct DatabasePassword<'a> {
    secret: &'a Secret,
    target: &'a Target,
}

impl<'a> DatabasePassword<'a> {
    /// Fails if the policy refuses every method that the resource's server could choose.
    pub(super) fn new(secret: &'a Secret, resource: &'a Database) -> Result<Self, SecretNotAllowed> {
        let password = Self { secret, target: &resource.target };
        let safest = match resource.engine {
            Engine::Postgres | Engine::Mysql => AuthMethod::ChallengeResponse,
            Engine::Sqlserver => AuthMethod::Cleartext,
        };
        secret.precheck(&password.purpose(safest), resource.login.tls != TargetTls::Off)?;
        Ok(password)
    }

    pub(super) fn account(&'a self, login: &'a Login, caller: &'a str) -> Account<'a> {
        Account {
            user: user_of(login, self.secret),
            password: self,
            database: login.database.as_ref().map(|database| database.as_str()),
            caller,
        }
    }

    /// The TLS server name is always the target's host, so there is no virtual host to check.
    const fn purpose(&self, method: AuthMethod) -> Purpose<'a> {
        Purpose {
            recipient: Recipient::Server(self.target),
            usage: SecretUse::Database,
            virtual_hosts: &[],
            method,
        }
    }
}

impl Password for DatabasePassword<'_> {
    fn release(&self, method: AuthMethod, peer: Option<&TlsPeer>) -> Result<&[u8], SecretNotAllowed> {
        self.secret.release(&self.purpose(method), Channel::to(peer, self.target.host()))
    }
}
