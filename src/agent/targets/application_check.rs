//! Runs a resource's application health check against one of its targets.
//!
//! The gateway chooses the check, so a check connects as a session does, under the same egress and
//! secret policies, and sends only what a caller of the resource could send.

use std::time::Duration;

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{Instant, timeout},
};
use warren_core::{
    config::{ApplicationCheck, Resource, ResourceKind, SendExpectCheck},
    net::destination::Target,
};
use warren_net::logins::{
    Account, FailureKind, HandshakeSettings, Login, LoginAttempt, Outcome, Pacing,
};
use warren_protocols::backend_for;

use crate::{
    CheckFailure, ProxySource, TargetDialer,
    accounts::check_handshakes,
    applications::{ApplicationClient, check_plain_http},
    logins::{LoginCaller, LoginClient, LoginFailure},
};

/// How much of a response is searched for the expected bytes.
const MAX_RESPONSE_LEN: usize = 16 << 10;

/// Why checks are suspended after one has reached a MySQL server, which counts it toward
/// `max_connect_errors`. A suspension keeps only the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MysqlFinding {
    /// The greeting was what the check expects.
    Expected,
    Unexpected,
}

impl MysqlFinding {
    const fn message(self) -> &'static str {
        match self {
            Self::Expected => {
                "a health check passed at MySQL, which blocks a host whose checks do not log in; use a `mysql` resource"
            }
            Self::Unexpected => {
                "a health check reached MySQL, which blocks a host whose checks do not log in; use a `mysql` resource"
            }
        }
    }

    fn from_message(message: &str) -> Option<Self> {
        [Self::Expected, Self::Unexpected]
            .into_iter()
            .find(|finding| finding.message() == message)
    }

    fn outcome(self) -> Outcome {
        Outcome::Failed(FailureKind::Incompatible, self.message().to_owned())
    }
}

/// The clients through which a check reaches its target.
#[derive(Debug, Clone, Copy)]
pub struct ApplicationChecker<'a> {
    pub targets: &'a TargetDialer,
    pub logins: &'a LoginClient,
    pub applications: &'a ApplicationClient,
}

impl ApplicationChecker<'_> {
    /// Runs `check` against the first target of `resource`. Connecting and waiting for the response
    /// can each take `time_limit`.
    pub async fn run(
        self,
        resource: &Resource,
        check: &ApplicationCheck,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let proxy_source = resource.proxy_protocol.then_some(ProxySource::HealthCheck);

        match (&resource.kind, check) {
            (ResourceKind::Http(target, http), ApplicationCheck::Http(check)) => {
                self.applications
                    .check_http(target, http, check, time_limit)
                    .await
            }
            (ResourceKind::Tcp(target), ApplicationCheck::Http(check)) => {
                let socket = self
                    .targets
                    .dial_for_caller(target, proxy_source.as_ref(), time_limit)
                    .await?;
                check_plain_http(socket, target, check, time_limit).await
            }
            (ResourceKind::Tcp(target), ApplicationCheck::SendExpect(check)) => {
                self.check_send_expect(resource, target, check, proxy_source.as_ref(), time_limit)
                    .await
            }
            (ResourceKind::Login(server), ApplicationCheck::Writable) => {
                let caller = LoginCaller {
                    name: String::new(),
                    proxy_source,
                    requires_writable: true,
                    requires_session: true,
                };
                self.logins.probe(server, caller, time_limit).await
            }
            // Validation rules this out.
            (kind, _) => Err(LoginFailure::NotAvailable(format!(
                "{kind} does not support this health check"
            ))),
        }
    }

    async fn check_send_expect(
        &self,
        resource: &Resource,
        target: &Target,
        check: &SendExpectCheck,
        proxy_source: Option<&ProxySource>,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let handshakes = check_handshakes(target, resource);
        if let Err(suspended) = handshakes.check(Login::default()).await {
            // The last response stands, for as long as the port is open.
            self.targets.probe(target, time_limit).await?;
            if MysqlFinding::from_message(&suspended.message) == Some(MysqlFinding::Expected) {
                return Ok(());
            }
            return Err(LoginFailure::suspended(target)(suspended));
        }

        let attempt = begin_check(&handshakes);
        let socket = self
            .targets
            .dial_for_caller(target, proxy_source, time_limit)
            .await?;
        timeout(time_limit, send_and_expect(socket, check, &attempt))
            .await
            .unwrap_or(Err(CheckFailure::Timeout(time_limit)))
            .map_err(|source| LoginFailure::Check {
                target: target.clone(),
                source,
            })
    }
}

/// Runs `check`, unless it has turned out to speak another protocol to a MySQL server.
pub(crate) async fn unless_mysql(
    targets: &TargetDialer,
    resource: &Resource,
    check: impl Future<Output = Result<(), LoginFailure>>,
) -> Result<(), LoginFailure> {
    let Some(target) = target_to_guard(resource) else {
        return check.await;
    };

    let handshakes = check_handshakes(target, resource);
    let admitted = handshakes.check(Login::default()).await;
    admitted.map_err(LoginFailure::suspended(target))?;
    let is_known_as_other_server = handshakes.is_working(Login::default());
    let attempt = begin_check(&handshakes);

    let started = Instant::now();
    let result = check.await;
    // A server that looks up its client's name greets late, as the check has just shown.
    let time_limit = targets.timeouts.greeting + started.elapsed() * 2;

    let is_garbled = matches!(
        result,
        Err(LoginFailure::Login { .. }
            | LoginFailure::Check {
                source: CheckFailure::InvalidHttp,
                ..
            })
    );

    // The check's parser has consumed the response, so one more connection asks what it was.
    if is_garbled
        && !is_known_as_other_server
        && let Ok(socket) = targets.dial_for_caller(target, None, time_limit).await
    {
        if is_mysql_server(socket, time_limit).await {
            attempt.record(MysqlFinding::Unexpected.outcome());
        } else {
            attempt.record(Outcome::Accepted);
        }
    }
    result
}

/// Returns the resource's target, if its check could reach a MySQL server without noticing.
fn target_to_guard(resource: &Resource) -> Option<&Target> {
    let target = resource.target()?;
    if let Some(server) = resource.login_target()
        && backend_for(server.protocol).servers_block_hosts()
    {
        return None;
    }

    // A send-expect check sees the greeting itself.
    if matches!(
        resource.application_check,
        Some(ApplicationCheck::SendExpect(_))
    ) {
        return None;
    }

    Some(target)
}

/// Checks of one target have no reason to take turns.
fn begin_check(handshakes: &Account) -> LoginAttempt<HandshakeSettings> {
    handshakes.begin_at_once(
        Login::default(),
        &HandshakeSettings::default(),
        Pacing::Repeatable,
    )
}

/// Returns whether the server begins with a MySQL greeting, or with a MySQL error such as "Too many
/// connections".
async fn is_mysql_server(mut stream: impl AsyncRead + Unpin, time_limit: Duration) -> bool {
    let mut start = [0; 6];
    let read = timeout(time_limit, stream.read_exact(&mut start)).await;
    read.is_ok() && (is_mysql_greeting(&start) || is_mysql_error(&start))
}

/// Matches a short packet with sequence ID 0, protocol version 10 and the server's version.
const fn is_mysql_greeting(bytes: &[u8]) -> bool {
    matches!(bytes, [_, 0, 0, 0, 10, b'0'..=b'9', ..])
}

/// Matches a short packet with sequence ID 0 and the header of an error.
const fn is_mysql_error(bytes: &[u8]) -> bool {
    matches!(bytes, [_, 0, 0, 0, 0xff, _, ..])
}

async fn send_and_expect(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    check: &SendExpectCheck,
    attempt: &LoginAttempt<HandshakeSettings>,
) -> Result<(), CheckFailure> {
    if let Some(send) = &check.send {
        stream.write_all(send.as_bytes()).await?;
    }

    let mut response = vec![0; MAX_RESPONSE_LEN];
    let mut length = 0;
    while length < MAX_RESPONSE_LEN {
        let count = stream.read(&mut response[length..]).await?;
        if count == 0 {
            break;
        }

        // A match can begin in an earlier read.
        let start = length.saturating_sub(check.expect.as_bytes().len());
        length += count;
        let is_expected = check.expect.is_in(&response[start..length]);

        if is_mysql_greeting(&response[..length]) {
            let finding = if is_expected {
                MysqlFinding::Expected
            } else {
                MysqlFinding::Unexpected
            };
            attempt.record(finding.outcome());
        }

        if is_expected {
            return Ok(());
        }
    }

    Err(CheckFailure::UnexpectedResponse)
}

#[cfg(test)]
mod tests {
    use crate::timeouts::DialTimeouts;
    use tokio::io::{join, repeat};

    use super::*;

    async fn passes(response: impl AsyncRead + Unpin) -> bool {
        let check = SendExpectCheck {
            send: "PING".parse().ok(),
            expect: "PONG".parse().unwrap(),
        };
        let mut sent = Vec::new();
        let handshakes = crate::accounts::handshakes(&"cache:1".parse().unwrap(), String::new());
        let result =
            send_and_expect(join(response, &mut sent), &check, &begin_check(&handshakes)).await;
        assert_eq!(sent, b"PING");
        result.is_ok()
    }

    #[tokio::test]
    async fn mysql_is_recognized_by_its_greeting_or_its_error() {
        for (start, expected) in [
            (&b"\x4a\0\0\0\x0a8.4.0"[..], true),
            (b"\x17\0\0\0\xff\x10\x04Too many connections", true),
            (b"SSH-2.0-OpenSSH", false),
            (b"", false),
        ] {
            assert_eq!(
                is_mysql_server(start, DialTimeouts::DEFAULT.greeting).await,
                expected
            );
        }
    }

    #[tokio::test]
    async fn expected_bytes_are_found_across_reads_within_the_limit() {
        assert!(passes(b"+PON".chain(&b"G\r\n"[..])).await);
        assert!(!passes(&b"-LOADING"[..]).await);
        let after = |padding: usize| repeat(b' ').take(padding as u64).chain(&b"PONG"[..]);
        assert!(passes(after(MAX_RESPONSE_LEN - 4)).await);
        assert!(!passes(after(MAX_RESPONSE_LEN - 3)).await);
    }
}
