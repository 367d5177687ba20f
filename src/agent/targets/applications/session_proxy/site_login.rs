//! Sends a request with the site's credential, and records what the response says about it.
//!
//! HTTP has no login, and a 401 may concern the request rather than the credential. If the
//! resource's health check logs in, it therefore decides before any request is refused.

use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::{Response, StatusCode, body::Incoming, header, http::request};
use warren_core::config::HttpCredentials;
use warren_net::logins::{FailureKind, LoginAttempt, Outcome, Pacing};
use warren_protocols::{
    http::{is_replayable, record_body},
    site_account::LoginError,
};

use super::{HttpSessionProxy, RequestError};
use crate::{
    accounts::SiteCredential,
    applications::{Application, ResourceSecrets, SiteLogin, connection::Body, full_body},
    logins::LoginFailure,
};

/// The authentication schemes with which a server asks for a password.
const PASSWORD_SCHEMES: [&[u8]; 3] = [b"basic", b"ntlm", b"negotiate"];

/// A response extension: the request was sent without the site's credential.
#[derive(Clone)]
pub(super) struct SentAnonymously;

impl HttpSessionProxy {
    /// Sends a caller's request, unless logins are suspended.
    pub(super) async fn send_for_caller(
        &self,
        head: request::Parts,
        body: Incoming,
        secrets: &ResourceSecrets,
    ) -> Result<Response<Incoming>, RequestError> {
        let application = self.upstream.application();
        let Some((application, login)) = application.and_then(|it| Some((it, it.login(secrets)?)))
        else {
            return self
                .send_with_retry(head, body.boxed_unsync(), secrets)
                .await;
        };

        let pacing = if is_replayable(&body) {
            Pacing::Repeatable
        } else {
            Pacing::Unrepeatable
        };
        let attempt = self.admit_request(application, &login, pacing).await?;
        self.send_attempt(attempt, head, body.boxed_unsync(), secrets)
            .await
    }

    async fn admit_request(
        &self,
        application: &Application,
        login: &SiteLogin<'_>,
        pacing: Pacing,
    ) -> Result<LoginAttempt<SiteCredential>, LoginFailure> {
        let account = login.account;
        let suspended = LoginFailure::suspended(&application.key.target);

        if !application.awaits_check(login) {
            match account
                .begin_with(login.as_request(), &login.credential, pacing)
                .await
            {
                // Other requests have failed while this one waited.
                Err(_) if application.awaits_check(login) => {}
                result => return result.map_err(suspended),
            }
        }

        // More requests may fail before this one is sent. It must not pay for them, or a steady
        // stream of forbidden requests would hold it up forever.
        if self.confirm_password(application).await {
            return Ok(account.begin_at_once(login.as_request(), &login.credential, pacing));
        }

        account
            .begin_with(login.as_request(), &login.credential, pacing)
            .await
            .map_err(suspended)
    }

    /// Boxed, because every request would otherwise copy this large future.
    fn confirm_password<'a>(&'a self, application: &'a Application) -> BoxFuture<'a, bool> {
        Box::pin(
            self.applications
                .confirm_password(application, self.time_limit),
        )
    }

    /// Sends a health check's request with the credential.
    pub(in crate::applications) async fn send_for_check(
        &self,
        attempt: LoginAttempt<SiteCredential>,
        head: request::Parts,
    ) -> Result<StatusCode, LoginFailure> {
        let sent = self.send_attempt(attempt, head, full_body(""), &self.secrets);
        match sent.await {
            Ok(response) => Ok(response.status()),
            Err(RequestError::Login(failure)) => Err(failure),
            Err(error) => Err(LoginFailure::Login {
                target: self.upstream.to_string(),
                source: LoginError::Other(error.to_string()),
            }),
        }
    }

    /// Sends the request, and repeats it with the secret's other value after a 401. That status
    /// means that the request was not applied (RFC 9110, section 15.5.2), whatever its method.
    async fn send_attempt(
        &self,
        mut attempt: LoginAttempt<SiteCredential>,
        head: request::Parts,
        body: Body,
        secrets: &ResourceSecrets,
    ) -> Result<Response<Incoming>, RequestError> {
        let (body, recorder) = record_body(body);
        let first = secrets.with_credential(attempt.credential());
        let response = self
            .send_with_retry(head.clone(), body.boxed_unsync(), &first)
            .await?;
        attempt.record(self.classify(&response, &attempt));
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }

        if let Some(application) = self.upstream.application() {
            self.applications.reload_credential(application).await;
        }
        if !attempt.fall_back() {
            return Ok(response);
        }
        // A body that is too large to repeat leaves the other value to the next request.
        let Some(body) = recorder.replay() else {
            return Ok(response);
        };

        // The first connection may still be in the middle of its request or response.
        drop(response);
        let second = secrets.with_credential(attempt.credential());
        let connection = self
            .applications
            .connect_upstream(&self.upstream, &second, self.time_limit)
            .await?;
        self.state.lock().connection = Some(connection);

        let response = self
            .send_with_retry(head, body.boxed_unsync(), &second)
            .await?;
        attempt.record(self.classify(&response, &attempt));
        Ok(response)
    }

    fn classify(
        &self,
        response: &Response<Incoming>,
        attempt: &LoginAttempt<SiteCredential>,
    ) -> Outcome {
        if response.extensions().get::<SentAnonymously>().is_some() {
            return Outcome::Inconclusive;
        }
        if response.status() < StatusCode::BAD_REQUEST {
            return Outcome::Accepted;
        }
        // A server may send any other error before it checks the password.
        if response.status() != StatusCode::UNAUTHORIZED {
            return Outcome::Inconclusive;
        }

        let kind = match attempt.credential() {
            SiteCredential::Token(_) => return Outcome::Denied,
            SiteCredential::Password(_) if !attempt.is_request() => FailureKind::Login,
            SiteCredential::Password(_) if asks_for_password(response) => FailureKind::Request,
            // The application has its own reason, such as a missing session cookie.
            SiteCredential::Password(_) => return Outcome::Denied,
        };
        let message = format!("{} answered the site's password with 401", self.upstream);
        Outcome::Failed(kind, message)
    }
}

impl Application {
    /// Returns the account that each request logs in to. An OAuth client secret goes to the token
    /// endpoint instead.
    pub(in crate::applications) fn login(
        &self,
        secrets: &ResourceSecrets,
    ) -> Option<SiteLogin<'_>> {
        let credentials = self.http.credentials.as_ref()?;
        if matches!(credentials, HttpCredentials::OAuth(_)) {
            return None;
        }

        Some(SiteLogin {
            account: self.account.as_ref()?,
            route: self.route,
            credential: SiteCredential::for_http(credentials, secrets.credential.clone()?),
        })
    }
}

fn asks_for_password(response: &Response<Incoming>) -> bool {
    let challenges = response.headers().get_all(header::WWW_AUTHENTICATE).iter();
    let mut schemes =
        challenges.filter_map(|value| value.as_bytes().split(|byte| b" ,".contains(byte)).next());
    schemes.any(|scheme| {
        PASSWORD_SCHEMES
            .iter()
            .any(|known| known.eq_ignore_ascii_case(scheme))
    })
}
