//! Checks the secret policies of an HTTP resource and produces each request's credentials.

use std::{sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use hyper::header::{self, HeaderName, HeaderValue};
use tokio::time::timeout;
use warren_core::{
    config::{Credentials, Host, HttpTls, OAuth},
    secret_policy::{AuthMethod, Recipient, SecretUse},
};
use warren_net::tls::{Judgement, TlsPeer};
use warren_protocols::{account::SecretNotAllowed, http::is_reserved};
use warren_secrets::{Channel, Purpose, Secret};
use zeroize::Zeroizing;

use super::{Application, Applications, Line, ntlm, tokens, unusable};
use crate::logins::LoginFailure;

/// The current values and policies of the secrets that a resource names.
#[derive(Debug, Clone, Default)]
pub(super) struct ResourceSecrets {
    pub(super) tls: TlsSecrets,
    credential: Option<Secret>,
}

/// The secrets of a TLS handshake. A connection is reused only while they stay the same.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TlsSecrets {
    pub(super) ca: Option<Secret>,
    pub(super) certificate: Option<Secret>,
}

/// The site's credential for one request.
#[derive(Debug, Clone)]
pub(super) enum Addition {
    Header(HeaderName, HeaderValue),
    /// The connection must be authenticated with NTLM first.
    Ntlm(ntlm::Account),
}

impl Applications {
    /// Reads the resource's secrets, and refuses what their policies forbid on any connection.
    pub(super) async fn read_secrets(
        &self,
        application: &Application,
    ) -> Result<ResourceSecrets, LoginFailure> {
        let Application { http, key } = application;
        let (hosts, is_tls) = (application.virtual_hosts(None), key.tls != HttpTls::Off);
        let mut secrets = ResourceSecrets::default();
        if let HttpTls::Ca(name) = &key.tls {
            secrets.tls.ca = Some(self.secrets.get(name, false).await?);
        }
        if let Some(certificate) = &http.certificate {
            let secret = self.secrets.get(&certificate.secret, false).await?;
            secret.precheck(&Purpose::client_certificate(&key.target, &hosts), is_tls)?;
            secrets.tls.certificate = Some(secret);
        }
        if let Some(credentials) = &http.credentials {
            let secret = self.secrets.get(credentials.secret(), false).await?;
            secret.precheck(&application.purpose(credentials, &hosts), is_tls)?;
            secrets.credential = Some(secret);
        }
        Ok(secrets)
    }

    /// Checks that a request for the host `authority` may use the resource's secrets on the connection to `peer`,
    /// and returns what to add to it. `authority` is `None` before the request is known.
    pub(super) async fn authorize(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
        peer: Option<&TlsPeer>,
        authority: Option<&str>,
        within: Duration,
    ) -> Result<Option<Addition>, LoginFailure> {
        let Application { http, key } = application;
        let (hosts, channel) = (application.virtual_hosts(authority), Channel::to(peer, key.host()));
        if let Some(certificate) = &secrets.tls.certificate {
            // The handshake has presented it, and it authenticates every request on the connection.
            certificate.release(&Purpose::client_certificate(&key.target, &hosts), channel)?;
        }
        let Some((credentials, secret)) = http.credentials.as_ref().zip(secrets.credential.as_ref()) else {
            return Ok(None);
        };
        let purpose = application.purpose(credentials, &hosts);
        let bearer = |token: &[u8]| Zeroizing::new([b"Bearer ", token].concat());
        let (name, value) = match credentials {
            Credentials::Basic { user, .. } => {
                let user = secret.user().unwrap_or(user.as_str());
                let login =
                    Zeroizing::new([user.as_bytes(), b":", secret.release(&purpose, channel)?].concat());
                let encoded = Zeroizing::new(BASE64_STANDARD.encode(&*login));
                (header::AUTHORIZATION, Zeroizing::new([b"Basic ", encoded.as_bytes()].concat()))
            }
            Credentials::Ntlm { user, .. } => {
                return Ok(Some(Addition::Ntlm(ntlm::Account {
                    user: secret.user().unwrap_or(user.as_str()).to_owned(),
                    password: Arc::new(Zeroizing::new(secret.release(&purpose, channel)?.to_vec())),
                    host: key.host().to_owned(),
                })));
            }
            Credentials::Bearer(_) => (header::AUTHORIZATION, bearer(secret.release(&purpose, channel)?)),
            Credentials::OAuth(account) => {
                let token = self.access_token(application, secrets, account, secret, within).await?;
                (header::AUTHORIZATION, bearer(token.release(&purpose, channel)?))
            }
            Credentials::Header { name, .. } => {
                let name = HeaderName::from_bytes(name.as_bytes()).ok().filter(|name| !is_reserved(name));
                let invalid =
                    || unusable(&key.target, "the authentication header name is invalid or reserved");
                (name.ok_or_else(invalid)?, Zeroizing::new(secret.release(&purpose, channel)?.to_vec()))
            }
        };
        let value = HeaderValue::from_bytes(&value);
        let mut value =
            value.map_err(|_| unusable(&key.target, "the secret is not a valid HTTP header value"))?;
        value.set_sensitive(true);
        Ok(Some(Addition::Header(name, value)))
    }

    /// Returns a cached or new OAuth access token, which has the policy of the client secret.
    async fn access_token(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
        account: &OAuth,
        secret: &Secret,
        within: Duration,
    ) -> Result<Secret, LoginFailure> {
        let target = &account.url.target;
        let purpose = Purpose {
            recipient: Recipient::TokenEndpoint(&account.url),
            usage: SecretUse::OAuthClient,
            virtual_hosts: &[],
            method: AuthMethod::Cleartext,
        };
        secret.precheck(&purpose, account.url.is_tls)?;
        let slot = self.tokens.slot(account);
        let fetching = async {
            let mut kept = slot.lock().await;
            let failed = |error: tokens::OAuthTokenError| unusable(target, &error.to_string());
            if let Some(kept) = kept.as_ref().filter(|kept| kept.is_for(secret)) {
                return kept.answer.clone().map_err(failed);
            }
            let judgement = match &secrets.tls.ca {
                _ if !account.url.is_tls => None,
                _ if secret.verifies_with_own_anchors(purpose.method) => Some(Judgement::Unjudged),
                // The same CA usually signs for the whole site.
                Some(ca) => Some(ca.ca_bundle(&application.key.target)?),
                None => Some(Judgement::Public),
            };
            let stream = self.connect(target, target.host(), judgement, None, false, within).await?;
            let peer = stream.peer();
            let client_secret = secret.release(&purpose, Channel::to(peer.as_ref(), target.host()))?;
            let line =
                Line::begin(stream, false).await.map_err(|error| unusable(target, &error.to_string()))?;
            let fresh = tokens::fetch(line, account, secret, client_secret).await.map_err(failed)?;
            kept.insert(fresh).answer.clone().map_err(failed)
        };
        let late = |_| LoginFailure::Timeout { target: target.to_string(), after: within };
        timeout(within, fetching).await.map_err(late)?
    }
}

impl Application {
    /// Returns how the TLS handshake verifies the application, or `None` if TLS is disabled.
    pub(super) fn judgement(&self, secrets: &ResourceSecrets) -> Result<Option<Judgement>, SecretNotAllowed> {
        // No request is sent before `authorize` has verified the server against these anchors.
        let credential = self.http.credentials.as_ref().zip(secrets.credential.as_ref());
        let policy_verifies = secrets.tls.certificate.is_none()
            && credential
                .is_some_and(|(credentials, secret)| secret.verifies_with_own_anchors(method(credentials)));
        Ok(Some(match (&self.key.tls, &secrets.tls.ca) {
            (HttpTls::Off, _) => return Ok(None),
            (HttpTls::Pin(digest), _) => Judgement::Pin(*digest),
            (_, Some(ca)) => ca.ca_bundle(&self.key.target)?,
            _ if policy_verifies => Judgement::Unjudged,
            _ => Judgement::Public,
        }))
    }

    /// Returns the names by which the server can select a virtual host: the TLS server name and the request's
    /// host.
    fn virtual_hosts<'a>(&'a self, authority: Option<&'a str>) -> Vec<&'a str> {
        let configured = (self.http.host != Host::Keep).then_some(self.key.authority.as_str());
        let server_name = (self.key.tls != HttpTls::Off).then(|| self.key.host());
        [server_name, configured, authority].into_iter().flatten().collect()
    }

    fn purpose<'a>(&'a self, credentials: &Credentials, virtual_hosts: &'a [&'a str]) -> Purpose<'a> {
        let usage = match credentials {
            Credentials::Basic { .. } | Credentials::Bearer(_) | Credentials::Ntlm { .. } => {
                SecretUse::Authorization
            }
            Credentials::Header { name, .. } => SecretUse::Header(name.clone()),
            Credentials::OAuth(_) => SecretUse::OAuthClient,
        };
        Purpose {
            recipient: Recipient::Server(&self.key.target),
            usage,
            virtual_hosts,
            method: method(credentials),
        }
    }
}

const fn method(credentials: &Credentials) -> AuthMethod {
    match credentials {
        Credentials::Ntlm { .. } => AuthMethod::ChallengeResponse,
        _ => AuthMethod::Cleartext,
    }
}
