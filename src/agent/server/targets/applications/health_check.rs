//! HTTP health checks.
//!
//! A check never carries the site's credentials, so it cannot lock an account. It reads only the
//! response's head, and follows no redirect.

use std::time::Duration;

use http_body_util::{BodyExt, Empty};
use hyper::{Request, header, http::request};
use tokio::{net::TcpStream, time::timeout};
use warren_core::{
    config::{HostHeader, HttpCheck, HttpConfig, HttpTls},
    net::destination::Target,
};
use warren_net::tls::TlsFailure;
use warren_protocols::stream::TargetStream;

use super::{ApplicationClient, UpstreamConnection, login_failure};
use crate::targets::{CheckFailure, logins::LoginFailure};

const USER_AGENT: &str = "warren-health-check";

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
        let authority = &application.key.authority;
        let head = build_request(target, authority, check)?;
        let secrets = self.read_secrets(&application).await?;
        secrets.check_request(target, &head)?;
        let stream = self
            .connect_application(&application, &secrets, time_limit)
            .await?;
        // The credential is not sent, but releasing it checks the host and may be what verifies the
        // server.
        let peer = stream.tls_peer();
        self.release_request_credential(
            &application,
            &secrets,
            peer.as_ref(),
            Some(authority),
            time_limit,
        )
        .await?;
        send_request(stream, target, head, check, time_limit).await
    }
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
    let head = build_request(target, &http.authority_for(target), check)?;
    send_request(TargetStream::Plain(socket), target, head, check, time_limit).await
}

fn build_request(
    target: &Target,
    authority: &str,
    check: &HttpCheck,
) -> Result<request::Parts, LoginFailure> {
    let request = Request::get(check.path.as_str())
        .header(header::HOST, authority)
        .header(header::USER_AGENT, USER_AGENT)
        .header(header::CONNECTION, "close")
        .body(())
        .map_err(|error| login_failure(target, &error.to_string()))?;
    Ok(request.into_parts().0)
}

async fn send_request(
    stream: TargetStream,
    target: &Target,
    head: request::Parts,
    check: &HttpCheck,
    time_limit: Duration,
) -> Result<(), LoginFailure> {
    let exchange = async {
        let mut connection = UpstreamConnection::handshake(stream, false).await?;
        let body = Empty::new().map_err(|never| match never {}).boxed_unsync();
        let response = connection.send(Request::from_parts(head, body)).await?;
        Ok::<_, hyper::Error>(response.status().as_u16())
    };
    let source = match timeout(time_limit, exchange).await {
        Ok(Ok(status)) if check.status.contains(status) => return Ok(()),
        Ok(Ok(status)) => CheckFailure::Status {
            status,
            expected: check.status,
        },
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
