//! Logins at MySQL and MariaDB, whose servers speak first.
//!
//! The agent connects only for a caller that the gateway has authenticated. It reports the greeting of that connection,
//! because the gateway needs the connection ID to cancel the caller's queries.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    time::{timeout, timeout_at},
};
use warren_core::config::{Database, Login};
use warren_protocols::{
    account::{Fault, LoginError, ServerError},
    mysql::{self, Greeting, PACKET_MAX, Response},
    postgres::Refusal,
    target::TargetStream,
};
use warren_secrets::Secret;
use warren_tunnel::SessionStream;

use super::{DatabasePassword, LoginFailure, Logins, Reached, Terms, failed, user_of};
use crate::cloud::causes;

/// How long a caller may take to log in. Servers wait for 10 s.
const CALLER_WITHIN: Duration = Duration::from_secs(9);
/// How long the server may take to let the site in.
const LOGIN_WITHIN: Duration = Duration::from_secs(5);

/// A server that waits for a client's answer to its greeting.
#[derive(Debug)]
pub(crate) struct Greeted {
    logins: Logins,
    resource: Database,
    login: Login,
    password: Secret,
    socket: TcpStream,
    greeting: Greeting,
}

impl Logins {
    /// Reads the server's greeting, or its error where that is nobody's fault, such as when it is full.
    ///
    /// Fails at once if the server has refused the site's password a moment ago, so that another member is tried.
    pub(crate) async fn greet(
        &self,
        mut socket: TcpStream,
        (resource, login): (&Database, &Login),
        within: Duration,
    ) -> Result<Result<Greeted, ServerError>, LoginFailure> {
        let until = Instant::now() + within;
        let (target, user) = (resource.target.to_string(), login.user.as_str().to_owned());
        let account = (target.clone(), user.clone());
        let mut password = self.password(&login.password.secret, false).await?;
        if let Some(error) = self.refusals.rests(&account, &password, Instant::now()) {
            let newer = self.password(&login.password.secret, true).await?;
            if newer == password {
                return Err(LoginFailure::Refused { target, user, error });
            }
            password = newer;
        }
        DatabasePassword::new(&password, resource)?;
        let greeting = timeout_at(until.into(), mysql::greeted(&mut socket)).await;
        let greeting = greeting.map_err(|_| LoginFailure::Timeout { target, after: within })?;
        let greeting = match greeting {
            Ok(greeting) => greeting,
            Err(LoginError::Server(error)) if error.fault == Fault::Other => return Ok(Err(error)),
            Err(source) => return Err(failed(resource, source)),
        };
        self.greetings.insert(&resource.target, &greeting);
        let (logins, resource, login) = (self.clone(), resource.clone(), login.clone());
        Ok(Ok(Greeted { logins, resource, login, password, socket, greeting }))
    }
}

impl Greeted {
    /// Shows the greeting to the gateway, and logs in as its caller asks. `None` when the caller has got its answer.
    /// The error says why there was no login. The caller has been told then.
    pub(crate) async fn finish(self, session: &mut SessionStream) -> Result<Option<TargetStream>, String> {
        let greeting = mysql::write(0, &self.greeting.to_payload());
        let asked = async {
            session.write_all(&greeting).await.ok()?;
            let (_, caller) = mysql::read(session, PACKET_MAX).await.ok()?;
            let (_, response) = mysql::read(session, PACKET_MAX).await.ok()?;
            Some((String::from_utf8_lossy(&caller).into_owned(), Response::parse(&response)?))
        };
        let Ok(Some((caller, response))) = timeout(CALLER_WITHIN, asked).await else {
            // Servers count connections that break off, and shut the agent out after some.
            let _ = self.look().await;
            return Ok(None);
        };
        let resource = self.resource.target.to_string();
        let (stream, told) = match self.log_in(response, &caller).await {
            Ok(Reached::LoggedIn { stream, told }) => (Ok(Some(stream)), told),
            Ok(Reached::Refused(error)) => (Err(error.to_string()), error.raw),
            Ok(Reached::Cancelled) => (Ok(None), Bytes::new()),
            Err(failure) => {
                warren_net::sampled!(
                    warn,
                    target = resource,
                    error = causes(&failure),
                    "target login failed"
                );
                (Err(failure.to_string()), mysql::error(&Refusal::new("57P03", failure.to_string())).into())
            }
        };
        // If this fails, so does what follows.
        let _ = session.write_all(&mysql::write(0, &told)).await;
        stream
    }

    /// Logs in, and leaves.
    pub(super) async fn look(self) -> Result<(), LoginFailure> {
        let user = user_of(&self.login, &self.password).to_owned();
        let target = self.resource.target.to_string();
        match self.log_in(Response::of_probe(), "").await? {
            Reached::LoggedIn { stream, .. } => {
                mysql::leave(stream).await;
                Ok(())
            }
            Reached::Refused(error) if error.fault != Fault::Other => {
                Err(LoginFailure::Refused { target, user, error })
            }
            Reached::Refused(_) | Reached::Cancelled => Ok(()),
        }
    }

    async fn log_in(self, response: Response, caller: &str) -> Result<Reached, LoginFailure> {
        let Self { logins, resource, login, socket, greeting, .. } = self;
        // Another one may have been set while the server waited for the caller.
        let password = logins.password(&login.password.secret, false).await?;
        let guarded = DatabasePassword::new(&password, &resource)?;
        let Terms { judgement, required, .. } = logins.terms(&resource, &login).await?;
        let place = (resource.target.host(), judgement.as_ref(), required);
        let work = mysql::log_in(socket, &greeting, response, guarded.account(&login, caller), place);
        let (target, user) = (resource.target.to_string(), user_of(&login, &password).to_owned());
        let Ok(done) = timeout(LOGIN_WITHIN, work).await else {
            return Err(LoginFailure::Timeout { target, after: LOGIN_WITHIN });
        };
        match done {
            Ok((stream, told)) => Ok(Reached::LoggedIn { stream, told }),
            Err(LoginError::Server(error)) if error.fault == Fault::Password => {
                let known = (target.clone(), login.user.as_str().to_owned());
                logins.refusals.note(known, password.clone(), error.clone(), Instant::now());
                Err(LoginFailure::Refused { target, user, error })
            }
            Err(LoginError::Server(error)) => Ok(Reached::Refused(error)),
            Err(source) => Err(failed(&resource, source)),
        }
    }
}
