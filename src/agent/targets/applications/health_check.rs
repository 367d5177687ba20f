//! HTTP health checks.
//!
//! A check first sends its request without the site's credentials. It *logs in* if the response is
//! an unexpected 401, by repeating the request with them. A path that needs no credentials would
//! pass with any password, and so reset the count of failed logins when the server does not.
//!
//! A check reads only the response's head, and follows no redirect.

use std::time::Duration;

use hyper::{
    Request, StatusCode, Version,
    header::{self, HeaderValue},
    http::request,
};
use tokio::{net::TcpStream, time::timeout};
use warren_core::{
    config::{ApplicationCheck, HttpCheck, HttpConfig, HttpTls},
    net::destination::Target,
};
use warren_net::{logins::LoginAttempt, tls::TlsFailure};
use warren_protocols::stream::TargetStream;

use super::{
    Application, ApplicationClient, HttpSessionProxy, ResourceSecrets, SiteLogin, Upstream,
    UpstreamConnection, full_body, login_failure,
};
use crate::{CheckFailure, accounts::SiteCredential, logins::LoginFailure};

const USER_AGENT: &str = "warren-health-check";
const CLOSE: HeaderValue = HeaderValue::from_static("close");

impl ApplicationClient {
    /// Runs `check` against an HTTP resource, if the policies of its secrets would allow a caller's
    /// request.
    pub(crate) async fn check_http(
        &self,
        target: &Target,
        http: &HttpConfig,
        check: &HttpCheck,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let application = self.application_for_check(target, http);
        let secrets = self.read_secrets(&application).await?;
        let request = CheckRequest {
            client: self,
            application: &application,
            check,
            time_limit,
        };

        let mut status = request.send_anonymously(&secrets).await?;
        if asks_for_login(status, check)
            && let Some(login) = application.login(&secrets)
        {
            let attempt = login.account.begin(login.as_check(), &login.credential);
            let attempt = attempt.await.map_err(LoginFailure::suspended(target))?;
            status = request.send_with_login(secrets, attempt).await?;
        }

        expect_status(target, status, check)
    }

    /// Runs the application's check, because callers' requests have put its password in doubt.
    /// Returns whether the check logs in, and the password works.
    pub(super) async fn confirm_password(
        &self,
        application: &Application,
        time_limit: Duration,
    ) -> bool {
        let Some(check) = &application.check else {
            return false;
        };

        // A check speaks HTTP/1.1, whatever the session does.
        let target = &application.key.target;
        let application = self.application_for_check(target, &application.http);
        let request = CheckRequest {
            client: self,
            application: &application,
            check,
            time_limit,
        };
        matches!(request.log_in_if_in_doubt().await, Ok(true))
    }

    /// Makes a request as a caller would, at an operator's request: for the path of the resource's
    /// `own_check`, or else for the root. If that needs no login, a password that is in doubt is left
    /// to the next caller's request.
    pub(crate) async fn test_request(
        &self,
        target: &Target,
        http: &HttpConfig,
        own_check: Option<&ApplicationCheck>,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        // The resource's own check has covered everything but the login.
        if own_check.is_some() && http.credentials.is_none() {
            return Ok(());
        }

        let application = self.application_for_check(target, http);
        let secrets = self.read_secrets(&application).await?;
        let check = match own_check {
            Some(ApplicationCheck::Http(check)) => check.clone(),
            _ => HttpCheck::root(),
        };
        let request = CheckRequest {
            client: self,
            application: &application,
            check: &check,
            time_limit,
        };

        let response = match request.send_anonymously(&secrets).await {
            Ok(StatusCode::UNAUTHORIZED) => match application.login(&secrets) {
                Some(login) => request.test_login(&login, secrets).await,
                None => Ok(StatusCode::UNAUTHORIZED),
            },
            // A gRPC server speaks only HTTP/2, and so do its callers.
            Err(
                error @ LoginFailure::Check {
                    source: CheckFailure::InvalidHttp,
                    ..
                },
            ) => {
                if request.responds_to_http2(&secrets).await {
                    return Ok(());
                }
                Err(error)
            }
            response => response,
        };

        match response {
            // The secret's policy need not allow this path.
            Err(LoginFailure::NotAllowed(_)) => Ok(()),
            Ok(_) | Err(LoginFailure::Check { .. }) if own_check.is_some() => Ok(()),
            Ok(status) if matches!(status.as_u16(), 502..=504) => {
                expect_status(target, status, &check)
            }
            response => response.map(drop),
        }
    }
}

/// The request of one health check, which can be sent with or without the site's credentials.
#[derive(Clone, Copy)]
struct CheckRequest<'a> {
    client: &'a ApplicationClient,
    application: &'a Application,
    check: &'a HttpCheck,
    time_limit: Duration,
}

impl CheckRequest<'_> {
    async fn responds_to_http2(self, secrets: &ResourceSecrets) -> bool {
        let Application { http, key, .. } = self.application;
        let mut application = self.client.application_for_check(&key.target, http);
        application.key.is_http2 = true;

        let request = CheckRequest {
            application: &application,
            ..self
        };
        request.send_anonymously(secrets).await.is_ok()
    }

    /// Sends the request with the credentials, for an operator's test. Fails if they are rejected.
    async fn test_login(
        self,
        login: &SiteLogin<'_>,
        secrets: ResourceSecrets,
    ) -> Result<StatusCode, LoginFailure> {
        let target = &self.application.key.target;
        let attempt = login.account.begin(login.as_request(), &login.credential);
        let mut attempt = attempt.await.map_err(LoginFailure::suspended(target))?;

        // The account may lack access to just this path. Tests must not suspend a working password.
        if !attempt.is_trial() {
            attempt.ignore_failure();
        }

        let status = self.send_with_login(secrets, attempt).await?;
        if status == StatusCode::UNAUTHORIZED {
            let message = format!(
                "the application rejected the credentials for {} with status 401; if they are only \
                 valid for other paths, set the path of the resource's health check to one of those",
                self.check.path.as_str()
            );
            return Err(login_failure(target, &message));
        }

        Ok(status)
    }

    /// Returns whether the password is known to work afterward. Fails if it is rejected.
    async fn log_in_if_in_doubt(self) -> Result<bool, LoginFailure> {
        let Self {
            client,
            application,
            check,
            ..
        } = self;
        let target = &application.key.target;
        let secrets = client.read_secrets(application).await?;
        let Some(login) = application.login(&secrets) else {
            return Ok(false);
        };

        let status = self.send_anonymously(&secrets).await?;
        if !asks_for_login(status, check) {
            return Ok(false);
        }

        let attempt = login.account.begin(login.as_check(), &login.credential);
        let attempt = attempt.await.map_err(LoginFailure::suspended(target))?;
        // Another request's check has settled it meanwhile.
        if !attempt.is_trial() {
            return Ok(true);
        }

        let status = self.send_with_login(secrets, attempt).await?;
        if status == StatusCode::UNAUTHORIZED {
            expect_status(target, status, check)?;
        }
        Ok(status < StatusCode::BAD_REQUEST)
    }

    async fn send_anonymously(self, secrets: &ResourceSecrets) -> Result<StatusCode, LoginFailure> {
        let Self {
            client,
            application,
            check,
            time_limit,
        } = self;
        let target = &application.key.target;
        let authority = &application.key.authority;
        let mut head = build_request(target, authority, check)?;
        secrets.check_request(target, &head, false)?;

        if application.key.is_http2 {
            let scheme = if application.key.tls == HttpTls::Off {
                "http"
            } else {
                "https"
            };
            let uri = format!("{scheme}://{authority}{}", head.uri).parse();
            head.uri = uri.map_err(|_| login_failure(target, "invalid request URI"))?;
            head.version = Version::HTTP_2;
            head.headers.remove(header::HOST);
        } else {
            head.headers.insert(header::CONNECTION, CLOSE);
        }

        let stream = client
            .connect_application(application, secrets, time_limit)
            .await?;

        // The credential is not sent, but releasing it checks the host and may be what verifies the
        // server.
        let peer = stream.tls_peer();
        client
            .release_request_credential(
                application,
                secrets,
                peer.as_ref(),
                Some(authority),
                time_limit,
            )
            .await?;

        send_request(stream, target, head, time_limit).await
    }

    /// Sends the check's request as a session would send a caller's.
    async fn send_with_login(
        self,
        secrets: ResourceSecrets,
        attempt: LoginAttempt<SiteCredential>,
    ) -> Result<StatusCode, LoginFailure> {
        let Self {
            client,
            application,
            check,
            time_limit,
        } = self;
        let target = &application.key.target;
        let head = build_request(target, &application.key.authority, check)?;
        let upstream = Upstream::Application(Box::new(application.clone()));
        let connection = client
            .connect_upstream(&upstream, &secrets, time_limit)
            .await?;

        let session =
            HttpSessionProxy::for_check(client.clone(), upstream, secrets, connection, time_limit);
        let sent = timeout(time_limit, Box::pin(session.send_for_check(attempt, head))).await;
        sent.map_err(|_| LoginFailure::Check {
            target: target.clone(),
            source: CheckFailure::Timeout(time_limit),
        })?
    }
}

fn asks_for_login(status: StatusCode, check: &HttpCheck) -> bool {
    status == StatusCode::UNAUTHORIZED && !check.status.contains(status.as_u16())
}

fn expect_status(
    target: &Target,
    status: StatusCode,
    check: &HttpCheck,
) -> Result<(), LoginFailure> {
    if check.status.contains(status.as_u16()) {
        return Ok(());
    }

    Err(LoginFailure::Check {
        target: target.clone(),
        source: CheckFailure::Status {
            status: status.as_u16(),
            expected: check.status,
        },
    })
}

/// Runs `check` without TLS on `socket`, a new connection to the target of a TCP resource.
pub(crate) async fn check_plain_http(
    socket: TcpStream,
    target: &Target,
    check: &HttpCheck,
    time_limit: Duration,
) -> Result<(), LoginFailure> {
    let http = HttpConfig {
        tls: Some(HttpTls::Off),
        ..HttpConfig::default()
    };
    let mut head = build_request(target, &http.authority_for(target), check)?;
    head.headers.insert(header::CONNECTION, CLOSE);
    let status = send_request(TargetStream::Plain(socket), target, head, time_limit).await?;
    expect_status(target, status, check)
}

fn build_request(
    target: &Target,
    authority: &str,
    check: &HttpCheck,
) -> Result<request::Parts, LoginFailure> {
    let request = Request::get(check.path.as_str())
        .header(header::HOST, authority)
        .header(header::USER_AGENT, USER_AGENT)
        .body(())
        .map_err(|error| login_failure(target, &error.to_string()))?;
    Ok(request.into_parts().0)
}

async fn send_request(
    stream: TargetStream,
    target: &Target,
    head: request::Parts,
    time_limit: Duration,
) -> Result<StatusCode, LoginFailure> {
    let is_http2 = head.version == Version::HTTP_2;
    let exchange = async {
        let mut connection = UpstreamConnection::handshake(stream, is_http2, None).await?;
        let response = connection
            .send(Request::from_parts(head, full_body("")))
            .await?;
        Ok::<_, hyper::Error>(response.status())
    };

    let source = match timeout(time_limit, exchange).await {
        Ok(Ok(status)) => return Ok(status),
        Ok(Err(error)) => match TlsFailure::find(&error) {
            // A TLS 1.3 client learns only now that the server has rejected its certificate.
            Some(failure) => return Err(login_failure(target, &failure.to_string())),
            None => CheckFailure::InvalidHttp,
        },
        Err(_) => CheckFailure::Timeout(time_limit),
    };
    Err(LoginFailure::Check {
        target: target.clone(),
        source,
    })
}
