//! Logins at SQL Server, which gets the password itself and may send its clients on to another server.

use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use warren_core::{
    config::{Database, Login},
    destination::Target,
};
use warren_protocols::{
    account::{Fault, LoginError},
    postgres::StartupError,
    sqlserver::{self, Way, Wish},
};
use warren_secrets::Secret;

use super::{DatabasePassword, LoginFailure, Logins, Reached, Terms, user_of};

/// As whom, on whose behalf and how long.
type Asking<'a> = (&'a Login, &'a str, Duration);

impl Logins {
    /// As [`Self::log_in`], which keeps the deadline.
    pub(super) async fn log_in_sqlserver(
        &self,
        socket: TcpStream,
        (resource, login): (&Database, &Login),
        (preface, caller): (&[u8], &str),
        within: Duration,
    ) -> Result<Reached, LoginFailure> {
        let wish = Wish::from_preface(preface).await.ok_or(StartupError::Malformed)?;
        let (secret, user) = (&login.password.secret, login.user.as_str());
        let known = (resource.target.to_string(), user.to_owned());
        let mut password = self.password(secret, false).await?;
        let (mut socket, mut is_first) = (Some(socket), true);
        loop {
            let error = match self.refusals.rests(&known, &password, Instant::now()) {
                Some(error) => error,
                None => {
                    let socket = match socket.take() {
                        Some(socket) => socket,
                        None => self.targets.dial(&resource.target, within).await?,
                    };
                    let asking = (login, caller, within);
                    match self.enter(socket, (resource, &wish), asking, &password).await? {
                        Reached::Refused(error) if error.fault == Fault::Password => {
                            self.refusals.note(
                                known.clone(),
                                password.clone(),
                                error.clone(),
                                Instant::now(),
                            );
                            error
                        }
                        reached => return Ok(reached),
                    }
                }
            };
            // The password may have been changed a moment ago.
            let newer = self.password(secret, true).await?;
            if !std::mem::take(&mut is_first) || newer == password {
                let user = user_of(login, &password).to_owned();
                return Err(LoginFailure::Refused { target: known.0, user, error });
            }
            password = newer;
        }
    }

    /// Logs in, and follows the server once if it sends its clients on.
    async fn enter(
        &self,
        socket: TcpStream,
        (resource, wish): (&Database, &Wish),
        asking: Asking<'_>,
        password: &Secret,
    ) -> Result<Reached, LoginFailure> {
        let target = &resource.target;
        let place = (resource, target.host());
        let elsewhere = match self.try_at(socket, place, wish, asking, password).await? {
            Tried::Done(reached) => return Ok(reached),
            Tried::Elsewhere(elsewhere) => elsewhere,
        };
        let host = elsewhere.server.split('\\').next().unwrap_or_default();
        let next = format!("{host}:{}", elsewhere.port).parse::<Target>();
        let next = next.map_err(|_| failed(target, "the server redirected to an invalid host".into()))?;
        tracing::debug!(%target, redirect = %next, "following a redirect from SQL Server");
        // Every rule for targets counts for this one, too.
        let socket = self.targets.dial(&next, asking.2).await?;
        let mut moved = resource.clone();
        moved.target = next;
        let wish = wish.clone().at(&elsewhere);
        match self.try_at(socket, (&moved, &elsewhere.server), &wish, asking, password).await? {
            Tried::Done(reached) => Ok(reached),
            Tried::Elsewhere(_) => {
                Err(failed(&moved.target, "too many redirects (only one is allowed)".into()))
            }
        }
    }

    async fn try_at(
        &self,
        mut socket: TcpStream,
        (resource, server): (&Database, &str),
        wish: &Wish,
        (login, caller, within): Asking<'_>,
        password: &Secret,
    ) -> Result<Tried, LoginFailure> {
        let guarded = DatabasePassword::new(password, resource)?;
        let Terms { judgement, .. } = self.terms(resource, login).await?;
        let account = guarded.account(login, caller);
        let mut way = Way::Packets;
        loop {
            let place = (server, judgement.as_ref());
            match sqlserver::log_in(socket, wish, account, place, way).await {
                Ok(sqlserver::Reached::LoggedIn { stream, told }) => {
                    return Ok(Tried::Done(Reached::LoggedIn { stream, told }));
                }
                Ok(sqlserver::Reached::Elsewhere(elsewhere)) => return Ok(Tried::Elsewhere(elsewhere)),
                Ok(sqlserver::Reached::WantsTlsFirst) => {
                    way = Way::First;
                    socket = self.targets.dial(&resource.target, within).await?;
                }
                Err(LoginError::Server(error)) => return Ok(Tried::Done(Reached::Refused(error))),
                Err(error) => return Err(super::failed(resource, error)),
            }
        }
    }
}

enum Tried {
    Done(Reached),
    Elsewhere(sqlserver::Elsewhere),
}

fn failed(target: &Target, what: String) -> LoginFailure {
    LoginFailure::Login { target: target.to_string(), source: LoginError::Refused(what) }
}
