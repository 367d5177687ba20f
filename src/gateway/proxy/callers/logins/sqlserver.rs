//! Callers of SQL Server. They speak first, so a session is opened for known ones only.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tracing::debug;
use warren_core::config::{Engine, Speaks};
use warren_net::{admission::Ticket, tls::TlsStream};
use warren_protocols::{
    postgres::Refusal,
    sqlserver::{FrontError, InRecords, Login, Prelogin, Stand, Wish, greet, read_login, refuse, secure},
};

use super::{LOGIN_WITHIN, Shared, TLS_RECORD, Who, end, errors};
use crate::{
    callers::Refused,
    dispatch::{Call, Calling, Kind},
    metrics::refused_call,
    sessions::Wanted,
};

/// How long a caller may take to begin. Its program speaks first.
const BEGINS_WITHIN: Duration = Duration::from_secs(5);

/// A caller that is known, and what it wants.
struct Known {
    stream: TlsStream,
    who: Who,
    wanted: Wanted,
    wish: Wish,
    is_long: bool,
}

impl Shared {
    /// Takes a caller at the port of a resource, or at the gateway's own, where it has to say what it means.
    pub(super) async fn serve_sqlserver(
        &self,
        (socket, from): (TcpStream, SocketAddr),
        wanted: Option<Wanted>,
        ticket: Ticket,
    ) {
        let known = async {
            let (stream, prelogin) = match self.encrypt_sqlserver(socket).await {
                Ok(encrypted) => encrypted,
                Err(error) => return not_heard(&error, from),
            };
            self.hear_sqlserver(stream, prelogin, from, wanted).await
        };
        self.serve_known_sqlserver(Box::pin(known), from, ticket).await;
    }

    /// Takes a caller that came by a database's own host name, and has begun with TLS.
    pub(super) async fn serve_sqlserver_by_name(
        &self,
        (mut stream, from): (TlsStream, SocketAddr),
        wanted: Wanted,
        ticket: Ticket,
    ) {
        let known = async {
            match greet(&mut stream, Stand::Inside).await {
                Ok(prelogin) => self.hear_sqlserver(stream, prelogin, from, Some(wanted)).await,
                Err(error) => not_heard(&error, from),
            }
        };
        self.serve_known_sqlserver(Box::pin(known), from, ticket).await;
    }

    async fn serve_known_sqlserver(
        &self,
        known: impl Future<Output = Option<Known>>,
        from: SocketAddr,
        ticket: Ticket,
    ) {
        let Some(Known { mut stream, who, wanted, wish, is_long }) = Self::wait_for(known, ticket).await
        else {
            return;
        };
        let pass = self.passes.enter(&who);
        match Box::pin(self.open_sqlserver(&who, &wish, from, wanted)).await {
            Ok(call) => call.join(InRecords::new(stream), Bytes::new(), pass.ended()).await,
            Err(refusal) => tell(&mut stream, &refusal, is_long).await,
        }
    }

    /// Agrees on TLS, as clients ask for it or begin with it at once.
    async fn encrypt_sqlserver(&self, mut socket: TcpStream) -> Result<(TlsStream, Prelogin), FrontError> {
        let Some(tls) = &self.tls else { return Err(FrontError::Clear) };
        let mut first = [0];
        let peeked = timeout(BEGINS_WITHIN, socket.peek(&mut first)).await;
        if peeked.map_err(|_| FrontError::Foreign)?? == 0 {
            return Err(FrontError::Foreign);
        }
        if first == [TLS_RECORD] {
            let mut stream = TlsStream::accept(tls.sqlserver.clone(), socket).await?;
            let prelogin = greet(&mut stream, Stand::Inside).await?;
            return Ok((stream, prelogin));
        }
        let prelogin = greet(&mut socket, Stand::Clear).await?;
        Ok((secure(socket, tls.older.clone(), &errors::no_tls_asked()).await?, prelogin))
    }

    /// Reads the login. Whoever may not come is told why.
    async fn hear_sqlserver(
        &self,
        mut stream: TlsStream,
        prelogin: Prelogin,
        from: SocketAddr,
        wanted: Option<Wanted>,
    ) -> Option<Known> {
        let (refusal, is_long) = match read_login(&mut stream).await {
            Ok(mut login) => {
                let is_long = login.is_long();
                match self.admit_sqlserver(&mut login, from, wanted).await {
                    Ok((who, wanted)) => {
                        let wish = Wish::new(prelogin, login);
                        return Some(Known { stream, who, wanted, wish, is_long });
                    }
                    Err(refusal) => (refusal, is_long),
                }
            }
            Err(error @ (FrontError::Io(_) | FrontError::Foreign)) => return not_heard(&error, from),
            Err(error) => {
                refused_call("login_protocol_error");
                (errors::no_password(&error), true)
            }
        };
        tell(&mut stream, &refusal, is_long).await;
        None
    }

    async fn admit_sqlserver(
        &self,
        login: &mut Login,
        from: SocketAddr,
        wanted: Option<Wanted>,
    ) -> Result<(Who, Wanted), Refusal> {
        let token = login.take_password();
        let wanted = wanted.or_else(|| self.by_host(&host_in(&login.server())));
        if token.is_empty() {
            self.report(&Refused::NoToken, from, wanted.as_ref());
            return Err(errors::no_token_received());
        }
        let admitted = match self.identify_token(&token).await {
            Ok(who) => match wanted.clone() {
                Some(wanted) if !self.covers(&who, &wanted) => Err(self.no_right(&who, &wanted)),
                Some(wanted) if self.dispatcher.speaks(&wanted) != Some(Speaks::Login(Engine::Sqlserver)) => {
                    Err(self.no_login(&wanted))
                }
                Some(wanted) => Ok((who, wanted)),
                None => self.resource_of(&who, &login.database(), Speaks::Login(Engine::Sqlserver)).map(
                    |(wanted, is_named)| {
                        if is_named {
                            login.forget_database();
                        }
                        (who, wanted)
                    },
                ),
            },
            Err(refused) => Err(refused),
        };
        admitted.map_err(|refused| {
            let wanted = wanted.or_else(|| self.resource_named(&login.database()));
            self.reject_login(&refused, from, wanted.as_ref())
        })
    }

    /// Speaks with a caller that is known already, and has no TLS of its own. `None` when it has got its answer.
    pub(super) async fn converse_sqlserver(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        (who, from): (&Who, SocketAddr),
        wanted: Wanted,
    ) -> Option<Call> {
        let talk = async {
            let prelogin = greet(stream, Stand::Known).await?;
            Ok((prelogin, read_login(stream).await?))
        };
        let (refusal, is_long) = match timeout(LOGIN_WITHIN, talk).await {
            Ok(Ok((prelogin, login))) => {
                let is_long = login.is_long();
                match self.open_sqlserver(who, &Wish::new(prelogin, login), from, wanted).await {
                    Ok(call) => return Some(call),
                    Err(refusal) => (refusal, is_long),
                }
            }
            Ok(Err(error @ (FrontError::Io(_) | FrontError::Foreign))) => return not_heard(&error, from),
            Ok(Err(error)) => (errors::no_password(&error), true),
            Err(_) => {
                refused_call("login_timeout");
                return None;
            }
        };
        drop(refuse(stream, &refusal, is_long).await);
        None
    }

    async fn open_sqlserver(
        &self,
        who: &Who,
        wish: &Wish,
        from: SocketAddr,
        wanted: Wanted,
    ) -> Result<Call, Refusal> {
        let calling = Calling { from, name: who.name.clone() };
        let call = self.dispatcher.call(wanted, calling, Kind::Login(wish.to_preface())).await;
        call.map_err(|not_opened| errors::not_opened(&not_opened))
    }
}

fn not_heard<T>(error: &FrontError, from: SocketAddr) -> Option<T> {
    refused_call("login_protocol_error");
    debug!(remote_addr = %from, error = error as &dyn std::error::Error, "database login failed");
    None
}

async fn tell(stream: &mut TlsStream, refusal: &Refusal, is_long: bool) {
    if refuse(stream, refusal, is_long).await.is_ok() {
        end(stream).await;
    }
}

/// The host in what programs take for a server's name: `tcp:HOST\INSTANCE,PORT` at most.
fn host_in(server: &str) -> String {
    let host = server.split([',', '\\']).next().unwrap_or_default();
    host.strip_prefix("tcp:").unwrap_or(host).trim().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_servers_name_has_a_host_in_it() {
        for name in
            ["DB--site.example.com", "tcp:db--site.example.com,443", "db--site.example.com\\SQLEXPRESS"]
        {
            assert_eq!(host_in(name), "db--site.example.com");
        }
    }
}
