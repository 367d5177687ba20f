//! Checks the secret policies of an HTTP resource and produces each request's credentials.

use std::{sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request;
use tokio::time::timeout;
use warren_core::{
    config::{HostHeader, HttpCredentials, HttpTls, OAuthConfig},
    net::destination::Target,
    secret_policy::{AuthMethod, Recipient, RequestLine, SecretUse, is_form_type},
};
use warren_net::{
    logins::{FailureKind, Login, Outcome, Route},
    tls::{CertVerification, TlsPeer},
};
use warren_protocols::{http::is_reserved_header, site_account::SecretNotAllowed};
use warren_secrets::{Secret, SecretChannel, SecretPurpose};
use zeroize::Zeroizing;

use super::{Application, ApplicationClient, UpstreamConnection, login_failure, ntlm, oauth};
use crate::{
    accounts::{SiteCredential, oauth_account},
    logins::LoginFailure,
};

/// The current values and policies of the secrets that a resource names.
#[derive(Debug, Clone, Default)]
pub(super) struct ResourceSecrets {
    pub(super) tls: TlsSecrets,
    pub(super) credential: Option<Secret>,
}

/// The CA and client certificate used in a TLS handshake. A connection is reused only if they are
/// unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TlsSecrets {
    pub(super) ca: Option<Secret>,
    pub(super) certificate: Option<Secret>,
}

/// The site's credential for one request.
#[derive(Debug, Clone)]
pub(super) enum RequestCredential {
    Header(HeaderName, HeaderValue),
    /// The connection must be authenticated with NTLM first.
    Ntlm(ntlm::NtlmAccount),
}

impl ResourceSecrets {
    /// Returns these secrets with the value of the credential that an attempt has chosen.
    pub(super) fn with_credential(&self, credential: &SiteCredential) -> Self {
        Self {
            tls: self.tls.clone(),
            credential: Some(credential.secret().clone()),
        }
    }

    /// Checks a request to `target` against the limits of each secret that authenticates it.
    pub(super) fn check_request(
        &self,
        target: &Target,
        head: &request::Parts,
        has_body: bool,
    ) -> Result<(), LoginFailure> {
        let line = RequestLine {
            method: head.method.as_str(),
            path: head.uri.path(),
            query: head.uri.query().unwrap_or_default(),
            // Any protocol other than WebSocket wins, so that a second header cannot hide it.
            upgrade: head
                .headers
                .get_all(header::UPGRADE)
                .iter()
                .map(HeaderValue::as_bytes)
                .max_by_key(|name| !name.eq_ignore_ascii_case(b"websocket")),
            has_form_body: has_body && has_form_type(&head.headers),
        };

        for secret in self.credential.iter().chain(&self.tls.certificate) {
            let decision = secret
                .limits()
                .check_request(line, head.headers.keys().map(HeaderName::as_str));
            decision.map_err(|rule| secret.record_refusal(Recipient::Server(target), rule))?;
        }
        Ok(())
    }
}

/// Returns whether a server may parse the body of a request with these headers as an HTML form.
fn has_form_type(headers: &HeaderMap) -> bool {
    let mut types = headers.get_all(header::CONTENT_TYPE).iter().peekable();
    types.peek().is_none() || types.any(|value| is_form_type(value.as_bytes()))
}

impl ApplicationClient {
    /// Reads the resource's secrets. Fails early if their policies would forbid this use on any
    /// connection.
    pub(super) async fn read_secrets(
        &self,
        application: &Application,
    ) -> Result<ResourceSecrets, LoginFailure> {
        let Application { http, key, .. } = application;
        let hosts = application.virtual_hosts(None);
        let is_tls = key.tls != HttpTls::Off;
        let mut secrets = ResourceSecrets::default();

        if let HttpTls::Ca(name) = &key.tls {
            secrets.tls.ca = Some(self.secrets.get(name).await?);
        }

        if let Some(certificate) = &http.client_certificate {
            let secret = self.secrets.get(certificate).await?;
            secret.precheck_policy(
                &SecretPurpose::client_certificate(&key.target, &hosts),
                is_tls,
            )?;
            secret.check_login(&key.target, None, false)?;
            secrets.tls.certificate = Some(secret);
        }

        if let Some(credentials) = &http.credentials {
            let secret = self.secrets.get(credentials.secret()).await?;
            secret.precheck_policy(&application.secret_purpose(credentials, &hosts), is_tls)?;
            let user = match credentials {
                HttpCredentials::Basic { user, .. } | HttpCredentials::Ntlm { user, .. } => {
                    Some(user.as_str())
                }
                _ => None,
            };
            secret.check_login(&key.target, user, false)?;
            if let Some(account) = &application.account {
                account.observe(SiteCredential::for_http(credentials, secret.clone()));
            }
            secrets.credential = Some(secret);
        }

        Ok(secrets)
    }

    /// Fails if a request would be refused. Before a session is accepted, that lets the gateway try
    /// another agent.
    pub(super) async fn check_not_suspended(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
    ) -> Result<(), LoginFailure> {
        let Some(login) = application.login(secrets) else {
            return Ok(());
        };
        if !login.account.is_suspended(login.as_request()) {
            return Ok(());
        }

        self.reload_credential(application).await;
        match login.account.check(login.as_request()).await {
            Err(_) if application.awaits_check(&login) => Ok(()),
            result => result.map_err(LoginFailure::suspended(&application.key.target)),
        }
    }

    /// Reads the credential again, bypassing its cache. If that fails, the known value stays.
    pub(super) async fn reload_credential(&self, application: &Application) {
        if let Some(credentials) = &application.http.credentials
            && let Some(account) = &application.account
            && let Ok(latest) = self.secrets.refresh(credentials.secret()).await
        {
            account.observe(SiteCredential::for_http(credentials, latest));
        }
    }

    /// Returns the credential to add to a request, if the secrets' policies allow sending it to
    /// `peer` for the host `authority`. `authority` is `None` if the request has not arrived yet.
    pub(super) async fn release_request_credential(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
        peer: Option<&TlsPeer>,
        authority: Option<&str>,
        time_limit: Duration,
    ) -> Result<Option<RequestCredential>, LoginFailure> {
        let Application { http, key, .. } = application;
        let hosts = application.virtual_hosts(authority);
        let channel = SecretChannel::for_connection(peer, key.host());

        if let Some(certificate) = &secrets.tls.certificate {
            // The handshake has presented it, and it authenticates every request on the connection.
            certificate.release(
                &SecretPurpose::client_certificate(&key.target, &hosts),
                channel,
            )?;
        }

        let (Some(credentials), Some(secret)) = (&http.credentials, &secrets.credential) else {
            return Ok(None);
        };

        let purpose = application.secret_purpose(credentials, &hosts);
        let credential = match credentials {
            HttpCredentials::Basic { user, .. } => {
                let user = secret.user().unwrap_or(user.as_str());
                let value = basic_value(user, secret.release(&purpose, channel)?);
                sensitive_header(&key.target, header::AUTHORIZATION, &value)?
            }
            HttpCredentials::Ntlm { user, .. } => RequestCredential::Ntlm(ntlm::NtlmAccount {
                user: secret.user().unwrap_or(user.as_str()).to_owned(),
                password: Arc::new(Zeroizing::new(secret.release(&purpose, channel)?.to_vec())),
                host: key.host().to_owned(),
            }),
            HttpCredentials::Bearer(_) => {
                let value = bearer_value(secret.release(&purpose, channel)?);
                sensitive_header(&key.target, header::AUTHORIZATION, &value)?
            }
            HttpCredentials::OAuth(account) => {
                let token = self
                    .get_or_fetch_access_token(application, secrets, account, secret, time_limit)
                    .await?;
                let value = bearer_value(token.release(&purpose, channel)?);
                sensitive_header(&key.target, header::AUTHORIZATION, &value)?
            }
            HttpCredentials::Header { name, .. } => {
                let name = custom_header_name(&key.target, name.as_bytes())?;
                sensitive_header(&key.target, name, secret.release(&purpose, channel)?)?
            }
        };

        Ok(Some(credential))
    }

    /// Returns a cached or new OAuth access token, which has the policy of the client secret.
    async fn get_or_fetch_access_token(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
        account: &OAuthConfig,
        secret: &Secret,
        time_limit: Duration,
    ) -> Result<Secret, LoginFailure> {
        let target = &account.token_url.target;
        secret.precheck_policy(&client_secret_purpose(account), account.token_url.is_tls)?;
        let slot = self.tokens.slot(account);

        let fetching = async {
            // The lock is held while fetching, so that concurrent requests share one token.
            let mut cached = slot.lock().await;
            let result = match &*cached {
                Some(token) if token.is_valid_for(secret) => token.result.clone(),
                _ => {
                    let login =
                        self.log_in_as_client(application, secrets, account, secret, time_limit);
                    let mut fresh = Box::pin(login).await?;
                    fresh.secret = secret.clone();
                    cached.insert(fresh).result.clone()
                }
            };
            result.map_err(|error| login_failure(target, &error.to_string()))
        };

        timeout(time_limit, fetching)
            .await
            .map_err(|_| LoginFailure::Timeout {
                target: target.to_string(),
                after: time_limit,
            })?
    }

    /// Requests a token with the client secret, or else with its other value. A rejection is
    /// returned inside `Ok`.
    async fn log_in_as_client(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
        client: &OAuthConfig,
        secret: &Secret,
        time_limit: Duration,
    ) -> Result<oauth::CachedToken, LoginFailure> {
        let target = &client.token_url.target;
        let account = oauth_account(client);
        // An endpoint can allow a client one scope and refuse it another.
        let login = Login {
            route: Route::named(client.scope.as_ref().map_or("", |scope| scope.as_str())),
            is_request: false,
        };
        if account.is_suspended(login) {
            self.reload_credential(application).await;
        }

        let observed = SiteCredential::Password(secret.clone());
        let attempt = account.begin(login, &observed).await;
        let mut attempt = attempt.map_err(LoginFailure::suspended(target))?;
        loop {
            let value = attempt.credential().secret().clone();
            let fetched = self
                .fetch_access_token(application, secrets, client, value, time_limit)
                .await?;
            attempt.record(match &fetched.result {
                Ok(_) => Outcome::Accepted,
                Err(oauth::OAuthTokenError::InvalidClient(message)) => {
                    Outcome::Failed(FailureKind::Login, message.clone())
                }
                Err(_) => Outcome::Denied,
            });
            if fetched.result.is_ok() {
                return Ok(fetched);
            }

            self.reload_credential(application).await;
            if !attempt.fall_back() {
                return Ok(fetched);
            }
        }
    }

    /// Sends `secret` to the token endpoint. A rejection is returned inside `Ok`.
    async fn fetch_access_token(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
        account: &OAuthConfig,
        secret: Secret,
        time_limit: Duration,
    ) -> Result<oauth::CachedToken, LoginFailure> {
        let target = &account.token_url.target;
        let purpose = client_secret_purpose(account);
        let verification = match &secrets.tls.ca {
            _ if !account.token_url.is_tls => None,
            _ if secret.verifies_with_own_anchors(purpose.method) => Some(CertVerification::None),
            // The same CA usually signs for the whole site.
            Some(ca) => Some(ca.release_as_ca_bundle(&application.key.target)?),
            None => Some(CertVerification::SystemRoots),
        };

        let stream = self
            .connect_with_optional_tls(target, target.host(), verification, None, false, time_limit)
            .await?;

        let peer = stream.tls_peer();
        let client_secret = secret.release(
            &purpose,
            SecretChannel::for_connection(peer.as_ref(), target.host()),
        )?;

        let connection = UpstreamConnection::handshake(stream, false, None)
            .await
            .map_err(|error| login_failure(target, &error.to_string()))?;
        let fetched = oauth::fetch_token(connection, account, &secret, client_secret).await;
        fetched.map_err(|error| login_failure(target, &error.to_string()))
    }
}

fn sensitive_header(
    target: &Target,
    name: HeaderName,
    value: &[u8],
) -> Result<RequestCredential, LoginFailure> {
    let mut value = HeaderValue::from_bytes(value)
        .map_err(|_| login_failure(target, "the secret is not a valid HTTP header value"))?;
    value.set_sensitive(true);
    Ok(RequestCredential::Header(name, value))
}

fn custom_header_name(target: &Target, name: &[u8]) -> Result<HeaderName, LoginFailure> {
    match HeaderName::from_bytes(name) {
        Ok(name) if !is_reserved_header(&name) => Ok(name),
        _ => Err(login_failure(
            target,
            "the authentication header name is invalid or reserved",
        )),
    }
}

/// Returns the `Authorization` value for the Basic scheme (RFC 7617).
fn basic_value(user: &str, password: &[u8]) -> Zeroizing<Vec<u8>> {
    let login = Zeroizing::new([user.as_bytes(), b":", password].concat());
    let encoded = Zeroizing::new(BASE64_STANDARD.encode(&*login));
    Zeroizing::new([b"Basic ", encoded.as_bytes()].concat())
}

/// Returns the `Authorization` value for a bearer token.
fn bearer_value(token: &[u8]) -> Zeroizing<Vec<u8>> {
    Zeroizing::new([b"Bearer ", token].concat())
}

impl Application {
    /// Returns how the TLS handshake verifies the application, or `None` if TLS is disabled.
    pub(super) fn cert_verification(
        &self,
        secrets: &ResourceSecrets,
    ) -> Result<Option<CertVerification>, SecretNotAllowed> {
        let verification = match (&self.key.tls, &secrets.tls.ca) {
            (HttpTls::Off, _) => return Ok(None),
            (HttpTls::Pin(digest), _) => CertVerification::Pin(*digest),
            (_, Some(ca)) => ca.release_as_ca_bundle(&self.key.target)?,
            _ if self.is_verified_on_release(secrets) => CertVerification::None,
            _ => CertVerification::SystemRoots,
        };
        Ok(Some(verification))
    }

    /// Returns whether the handshake can leave verifying the server to the credential's policy.
    ///
    /// Releasing the credential checks the server against the policy's own CA or pins, and comes
    /// before every request. A client certificate is presented earlier, during the handshake.
    fn is_verified_on_release(&self, secrets: &ResourceSecrets) -> bool {
        if secrets.tls.certificate.is_some() {
            return false;
        }

        match (&self.http.credentials, &secrets.credential) {
            (Some(credentials), Some(secret)) => {
                secret.verifies_with_own_anchors(auth_method(credentials))
            }
            _ => false,
        }
    }

    /// Returns the names by which the server can select a virtual host: the TLS server name and the
    /// request's host.
    fn virtual_hosts<'a>(&'a self, authority: Option<&'a str>) -> Vec<&'a str> {
        let configured =
            (self.http.host != HostHeader::Preserve).then_some(self.key.authority.as_str());
        let server_name = (self.key.tls != HttpTls::Off).then(|| self.key.host());
        [server_name, configured, authority]
            .into_iter()
            .flatten()
            .collect()
    }

    fn secret_purpose<'a>(
        &'a self,
        credentials: &HttpCredentials,
        virtual_hosts: &'a [&'a str],
    ) -> SecretPurpose<'a> {
        SecretPurpose {
            recipient: Recipient::Server(&self.key.target),
            usage: credentials.secret_use(),
            virtual_hosts,
            method: auth_method(credentials),
        }
    }
}

fn client_secret_purpose(account: &OAuthConfig) -> SecretPurpose<'_> {
    SecretPurpose {
        recipient: Recipient::TokenEndpoint(&account.token_url),
        usage: SecretUse::OAuthClient,
        virtual_hosts: &[],
        method: AuthMethod::Cleartext,
    }
}

const fn auth_method(credentials: &HttpCredentials) -> AuthMethod {
    match credentials {
        HttpCredentials::Ntlm { .. } => AuthMethod::ChallengeResponse,
        _ => AuthMethod::Cleartext,
    }
}
