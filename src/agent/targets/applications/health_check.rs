//! HTTP health checks.
//!
//! A check first sends its request without the site's credentials. It *logs in* if the response is
//! an unexpected 401, by repeating the request with them. A path that needs no credentials would
//! pass with any password, and so reset the count of failed logins when the server does not.
//!
//! A check reads only the response's head, and follows no redirect.

use std::time::Duration;

use hyper::{
    Request, StatusCode,
    header::{self, HeaderValue},
    http::request,
};
use parking_lot::Mutex;
use tokio::{net::TcpStream, time::timeout};
use warren_core::{
    config::{HostHeader, HttpCheck, HttpConfig, HttpTls},
    net::destination::Target,
};
use warren_net::{logins::LoginAttempt, tls::TlsFailure};
use warren_protocols::stream::TargetStream;

use super::{
    Application, ApplicationClient, HttpSessionProxy, ProxyState, ResourceSecrets,
    ResponseCounters, Upstream, UpstreamConnection, full_body, login_failure,
};
use crate::{CheckFailure, accounts::SiteCredential, logins::LoginFailure};

const USER_AGENT: &str = "warren-health-check";
const CLOSE: HeaderValue = HeaderValue::from_static("close");

/// What a 401 for a check's login means.
#[derive(Debug, Clone, Copy)]
enum CheckRole {
    /// The site has chosen the path, so the password is wrong.
    Decides,
    /// The account may not be allowed to use the path.
    ActsAsCaller,
}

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
        let application = self.build_application("", target, http, false);
        let secrets = self.read_secrets(&application).await?;
        let mut status = self
            .send_anonymously(&application, &secrets, check, time_limit)
            .await?;

        if asks_for_login(status, check)
            && let Some(login) = application.login(&secrets)
        {
            let attempt = login.account.begin(login.as_check(), &login.credential);
            let attempt = attempt.await.map_err(LoginFailure::suspended(target))?;
            status = self
                .send_with_login(&application, secrets, attempt, check, time_limit)
                .await?;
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
        let application = self.build_application("", target, &application.http, false);
        let confirmed =
            self.log_in_if_in_doubt(&application, check, CheckRole::Decides, time_limit);
        matches!(confirmed.await, Ok(true))
    }

    /// Tries a password that is in doubt on the application's root, at an operator's request. If
    /// that needs no login, the next caller's request gets the attempt.
    pub(crate) async fn test_password(
        &self,
        target: &Target,
        http: &HttpConfig,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let application = self.build_application("", target, http, false);
        let check = HttpCheck::root();
        let tested =
            self.log_in_if_in_doubt(&application, &check, CheckRole::ActsAsCaller, time_limit);
        match tested.await {
            // The secret's policy need not allow this path.
            Ok(_) | Err(LoginFailure::NotAllowed(_)) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Requests the application's root without logging in, at an operator's request. Fails if there
    /// is no response, or one that says that the application is unavailable.
    pub(crate) async fn test_response(
        &self,
        target: &Target,
        http: &HttpConfig,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let application = self.build_application("", target, http, false);
        let secrets = self.read_secrets(&application).await?;
        let check = HttpCheck::root();
        match self
            .send_anonymously(&application, &secrets, &check, time_limit)
            .await
        {
            Ok(status) if matches!(status.as_u16(), 502..=504) => {
                expect_status(target, status, &check)
            }
            // The secret's policy need not allow this path.
            Ok(_) | Err(LoginFailure::NotAllowed(_)) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Returns whether the password is known to work afterward. Fails if it is rejected.
    async fn log_in_if_in_doubt(
        &self,
        application: &Application,
        check: &HttpCheck,
        role: CheckRole,
        time_limit: Duration,
    ) -> Result<bool, LoginFailure> {
        let target = &application.key.target;
        let secrets = self.read_secrets(application).await?;
        let Some(login) = application.login(&secrets) else {
            return Ok(false);
        };

        let status = self
            .send_anonymously(application, &secrets, check, time_limit)
            .await?;
        if !asks_for_login(status, check) {
            return Ok(false);
        }

        let kind = match role {
            CheckRole::Decides => login.as_check(),
            CheckRole::ActsAsCaller => login.as_request(),
        };
        let attempt = login.account.begin(kind, &login.credential);
        let attempt = attempt.await.map_err(LoginFailure::suspended(target))?;
        // Another request's check has settled it meanwhile.
        if !attempt.is_trial() {
            return Ok(true);
        }

        let status = self
            .send_with_login(application, secrets, attempt, check, time_limit)
            .await?;
        if status == StatusCode::UNAUTHORIZED {
            expect_status(target, status, check)?;
        }
        Ok(status < StatusCode::BAD_REQUEST)
    }

    async fn send_anonymously(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
        check: &HttpCheck,
        time_limit: Duration,
    ) -> Result<StatusCode, LoginFailure> {
        let target = &application.key.target;
        let authority = &application.key.authority;
        let mut head = build_request(target, authority, check)?;
        head.headers.insert(header::CONNECTION, CLOSE);
        secrets.check_request(target, &head, false)?;

        let stream = self
            .connect_application(application, secrets, time_limit)
            .await?;
        // The credential is not sent, but releasing it checks the host and may be what verifies the
        // server.
        let peer = stream.tls_peer();
        self.release_request_credential(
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
        &self,
        application: &Application,
        secrets: ResourceSecrets,
        attempt: LoginAttempt<SiteCredential>,
        check: &HttpCheck,
        time_limit: Duration,
    ) -> Result<StatusCode, LoginFailure> {
        let target = &application.key.target;
        let head = build_request(target, &application.key.authority, check)?;
        let upstream = Upstream::Application(Box::new(application.clone()));
        let connection = self
            .connect_upstream(&upstream, &secrets, time_limit)
            .await?;

        let session = HttpSessionProxy {
            applications: self.clone(),
            upstream,
            is_http2: false,
            secrets,
            time_limit,
            is_current: Box::new(|| false),
            fallback_rewriter: None,
            may_pool: false,
            audit: None,
            counters: ResponseCounters::new(""),
            state: Mutex::new(ProxyState::new(connection)),
        };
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
        host: HostHeader::Target,
        client_certificate: None,
        credentials: None,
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
    let exchange = async {
        let mut connection = UpstreamConnection::handshake(stream, false, None).await?;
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
