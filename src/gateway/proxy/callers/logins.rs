//! Callers that log in to a resource in its own protocol, with their token as the password.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, PoisonError},
    time::{Duration, Instant},
};

use rustls::{ServerConfig, server::ClientHello};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tracing::debug;
use warren_core::{
    admission::source_of,
    config::{Engine, Speaks},
};
use warren_net::{
    admission::Ticket,
    tls::{TlsStream, end_point},
};
use warren_protocols::{
    postgres::{First, FrontError, Refusal, SCRAM_USER, Startup, ask_proof, ask_token, read_first, refuse},
    sqlserver as sqlserver_protocol,
};
use warren_tunnel::Incoming;

use super::{Callers, Refused, Shared, Who, passes::Pass};
use crate::{
    dispatch::{Call, Calling, Kind},
    metrics::refused_call,
    sessions::Wanted,
};

mod ahead;
mod answers;
mod errors;
mod greetings;
mod kill_rewriter;
mod mysql;
mod postgres;
mod shelves;
mod sqlserver;

pub(super) use ahead::Ahead;
pub(super) use answers::Answers;
pub(super) use greetings::Greetings;

/// A caller must have shown its token within this time.
const LOGIN_WITHIN: Duration = Duration::from_secs(15);
/// Of that, once its connection is encrypted. Then it can be told that it was too late.
const SHOWS_WITHIN: Duration = Duration::from_secs(10);
/// Cancellation requests with a valid key per second from one address, with bursts of twice that.
pub(super) const CANCELS_PER_SECOND: u32 = 5;
/// How often a caller may ask for encryption before it says what it wants.
const QUESTIONS_MAX: usize = 3;
/// How long a refused caller may take to read why.
const READS_WITHIN: Duration = Duration::from_secs(2);
/// What a TLS connection begins with.
pub(super) const TLS_RECORD: u8 = 0x16;

/// A caller that is known, and what it wants.
struct Greeted {
    stream: TlsStream,
    who: Who,
    startup: Startup,
    wanted: Wanted,
}

/// Where a caller that logs in has come to.
enum At {
    /// The port or the host name of a resource.
    Resource(Wanted),
    /// A host name below the gateway's domain that no resource has.
    Nowhere(String),
    Gateway,
}

impl At {
    fn resource(&self) -> Option<&Wanted> {
        if let Self::Resource(wanted) = self { Some(wanted) } else { None }
    }
}

enum Wish {
    Session {
        who: Who,
        startup: Startup,
        wanted: Wanted,
    },
    /// Needs no token: the server checks the key in it.
    Cancel(bytes::Bytes),
}

impl Callers {
    /// Takes a caller that logs in, at the port of a resource or, without `wanted`, at the gateway's own. Returns at once.
    pub(crate) fn log_in(&self, socket: TcpStream, from: SocketAddr, wanted: Option<Wanted>, ticket: Ticket) {
        let shared = self.shared.clone();
        self.shared.tasks.spawn(async move {
            // Futures that greet are large. Their boxes are dropped once the session is open.
            if wanted.is_none() && begins_as_sqlserver(&socket).await {
                return Box::pin(shared.serve_sqlserver((socket, from), None, ticket)).await;
            }
            match wanted.as_ref().and_then(|wanted| Some((wanted, shared.dispatcher.speaks(wanted)?))) {
                Some((wanted, Speaks::Login(Engine::Mysql))) => {
                    return Box::pin(shared.serve_mysql((socket, from), wanted, ticket)).await;
                }
                Some((wanted, Speaks::Http)) => {
                    return Box::pin(shared.serve_web((socket, from), wanted.clone(), ticket)).await;
                }
                Some((_, Speaks::Login(Engine::Sqlserver))) => {
                    return Box::pin(shared.serve_sqlserver((socket, from), wanted, ticket)).await;
                }
                Some((_, Speaks::Login(Engine::Postgres))) | None => {}
            }
            shared.serve_greeted(Box::pin(shared.greet(socket, from, wanted)), from, ticket).await;
        });
    }
}

impl Shared {
    /// Takes a caller that came by a database's own host name, and has begun with TLS.
    pub(super) async fn serve_login_by_name(
        self: &Arc<Self>,
        (stream, from): (TlsStream, SocketAddr),
        wanted: Wanted,
        ticket: Ticket,
    ) {
        if self.dispatcher.speaks(&wanted) == Some(Speaks::Login(Engine::Sqlserver)) {
            return Box::pin(self.serve_sqlserver_by_name((stream, from), wanted, ticket)).await;
        }
        self.serve_greeted(Box::pin(self.hear(stream, from, At::Resource(wanted))), from, ticket).await;
    }

    async fn serve_greeted(
        self: &Arc<Self>,
        greeting: impl Future<Output = Option<Greeted>>,
        from: SocketAddr,
        ticket: Ticket,
    ) {
        if let Some(greeted) = Self::wait_for(greeting, ticket).await {
            self.serve_login(greeted, from).await;
        }
    }

    /// Waits until a caller is known, as long as there is room for it.
    async fn wait_for<T>(greeting: impl Future<Output = Option<T>>, mut ticket: Ticket) -> Option<T> {
        let greeted = tokio::select! {
            greeted = timeout(LOGIN_WITHIN, greeting) => greeted,
            () = ticket.evicted() => {
                refused_call("login_evicted");
                return None;
            }
        };
        drop(ticket);
        greeted.unwrap_or_else(|_| {
            refused_call("login_timeout");
            None
        })
    }

    /// Speaks with a caller until it is known. `None` when there is nothing more to do for it.
    async fn greet(&self, socket: TcpStream, from: SocketAddr, wanted: Option<Wanted>) -> Option<Greeted> {
        let tls = self.tls.as_ref()?.login.clone();
        match secure(socket, tls).await {
            Ok(Secured::Tls(stream, host)) => {
                let is_named = self.domain.as_ref().is_some_and(|domain| domain.before(&host).is_some());
                let at = match wanted.or_else(|| self.by_host(&host)) {
                    Some(wanted) => At::Resource(wanted),
                    None if is_named => At::Nowhere(host),
                    None => At::Gateway,
                };
                self.hear(*stream, from, at).await
            }
            Ok(Secured::Cancel(mut socket, packet)) => {
                self.pass_cancel(packet, from, wanted.as_ref()).await;
                end(&mut socket).await;
                None
            }
            Err(error) => {
                refused_call("login_protocol_error");
                debug!(remote_addr = %from, error = &error as &dyn std::error::Error, "database login failed");
                None
            }
        }
    }

    /// As [`Self::greet`], once the stream is encrypted.
    async fn hear(&self, mut stream: TlsStream, from: SocketAddr, at: At) -> Option<Greeted> {
        let asked = timeout(SHOWS_WITHIN, self.ask(&mut stream, from, &at)).await;
        match asked.unwrap_or_else(|_| Err(late())) {
            Ok(Some(Wish::Session { who, startup, wanted })) => {
                Some(Greeted { stream, who, startup, wanted })
            }
            // A cancel request is unauthenticated, so it is served while the connection still holds its ticket.
            Ok(Some(Wish::Cancel(packet))) => {
                self.pass_cancel(packet, from, at.resource()).await;
                end(&mut stream).await;
                None
            }
            Ok(None) => None,
            Err(refusal) => {
                tell(&mut stream, &refusal).await;
                None
            }
        }
    }

    async fn ask(&self, stream: &mut TlsStream, from: SocketAddr, at: &At) -> Result<Option<Wish>, Refusal> {
        let mut startup = match wish(stream).await {
            Ok(First::Startup(startup)) => startup,
            Ok(First::Cancel(packet)) => return Ok(Some(Wish::Cancel(packet))),
            Ok(First::Tls | First::Gss) => return Ok(None),
            Err(error) => return Err(malformed(&error)),
        };
        let identified = match self.recognise(stream, startup.get("user")).await {
            Ok(Some(identified)) => identified,
            // Its user is asked for the token now, and it comes back.
            Ok(None) => return Ok(None),
            Err(error) => return Err(malformed(&error)),
        };
        let known = match identified {
            Ok(who) => match at {
                At::Resource(wanted) if !self.covers(&who, wanted) => Err(self.no_right(&who, wanted)),
                At::Resource(wanted)
                    if self.dispatcher.speaks(wanted) != Some(Speaks::Login(Engine::Postgres)) =>
                {
                    Err(self.no_login(wanted))
                }
                At::Resource(wanted) => Ok((who, wanted.clone())),
                At::Nowhere(host) => Err(Refused::NoHost { host: host.clone() }),
                At::Gateway => {
                    let database = startup.get("database").unwrap_or_default().to_owned();
                    self.resource_of(&who, &database, Speaks::Login(Engine::Postgres)).map(
                        |(wanted, is_named)| {
                            if is_named {
                                startup.set("database", "");
                            }
                            (who, wanted)
                        },
                    )
                }
            },
            Err(refused) => Err(refused),
        };
        match known {
            Ok((who, wanted)) => Ok(Some(Wish::Session { who, startup, wanted })),
            Err(refused) => {
                let wanted = at.resource().cloned().or_else(|| self.resource_named(startup.get("database")?));
                Err(self.reject_login(&refused, from, wanted.as_ref()))
            }
        }
    }

    /// Who the caller is, by its token or by a proof of it. `None` when it hangs up instead.
    async fn recognise(
        &self,
        stream: &mut TlsStream,
        user: Option<&str>,
    ) -> Result<Option<Result<Who, Refused>>, FrontError> {
        let Some(name) = user.and_then(|user| user.strip_prefix(SCRAM_USER)) else {
            let Some(token) = ask_token(stream).await? else { return Ok(None) };
            return Ok(Some(self.identify_token(&token).await));
        };
        let end_point = stream.shown().and_then(|leaf| end_point(leaf));
        let Some(proof) = ask_proof(stream, end_point.as_deref()).await? else { return Ok(None) };
        match self.identify_proof(name, &proof).await {
            Ok((who, answer)) => {
                stream.write_all(&answer).await?;
                Ok(Some(Ok(who)))
            }
            Err(refused) => Ok(Some(Err(refused))),
        }
    }

    /// What a caller means that came to the gateway's own port: the resource that it names as its database, or the only one
    /// that it can log in to. Says as well whether it was named.
    fn resource_of(&self, who: &Who, database: &str, speaks: Speaks) -> Result<(Wanted, bool), Refused> {
        if let Ok(wanted) = self.find(who, database, None) {
            if self.dispatcher.speaks(&wanted) != Some(speaks) {
                return Err(self.no_login(&wanted));
            }
            return Ok((wanted, true));
        }
        let mut all = self.places_of(who);
        all.retain(|(_, wanted)| self.dispatcher.speaks(wanted) == Some(speaks));
        match all.len() {
            1 => Ok((all.remove(0).1, false)),
            0 => Err(Refused::NoRights { who: who.name.to_string(), wanted: database.to_owned() }),
            _ => {
                let names: Vec<_> = all.iter().map(|(name, _)| name.replace('/', ".")).collect();
                Err(Refused::Database { all: names.join(", ") })
            }
        }
    }

    /// Reports a rejected login, and returns the error for the client.
    fn reject_login(&self, refused: &Refused, from: SocketAddr, wanted: Option<&Wanted>) -> Refusal {
        self.report(refused, from, wanted);
        errors::of(refused)
    }

    fn no_login(&self, wanted: &Wanted) -> Refused {
        Refused::NoLogin { resource: format!("{}/{}", self.registry.label(wanted.group), wanted.resource) }
    }

    async fn serve_login(self: &Arc<Self>, greeted: Greeted, from: SocketAddr) {
        let Greeted { mut stream, who, startup, wanted } = greeted;
        let pass = self.passes.enter(&who);
        match Box::pin(self.open_login(&who, &startup, from, wanted)).await {
            Ok((call, said)) => {
                // If this fails, so does what follows.
                let _ = stream.write_all(&said).await;
                call.join(stream, bytes::Bytes::new(), pass.ended()).await;
            }
            Err(refusal) => tell(&mut stream, &refusal).await,
        }
    }

    /// The same for a caller whose token is known: it came over a tunnel of its own.
    pub(super) async fn serve_known(
        self: &Arc<Self>,
        incoming: Incoming,
        (who, from): (Who, SocketAddr),
        wanted: Wanted,
        pass: Arc<Pass>,
    ) {
        let mut session = incoming.accept();
        if let Some(call) = self.converse(&mut session, (&who, from), wanted).await {
            return call.relay(session, pass.ended()).await;
        }
        drop(session.shutdown().await);
        // A session dropped before its other side is done would be cut.
        drop(timeout(LOGIN_WITHIN, tokio::io::copy(&mut session, &mut tokio::io::sink())).await);
    }

    /// Speaks with a caller that is known already. `None` when it has got its answer.
    pub(super) async fn converse(
        self: &Arc<Self>,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        (who, from): (&Who, SocketAddr),
        wanted: Wanted,
    ) -> Option<Call> {
        match self.dispatcher.speaks(&wanted) {
            Some(Speaks::Login(Engine::Mysql)) => {
                return self.converse_mysql(stream, (who, from), wanted).await;
            }
            Some(Speaks::Login(Engine::Sqlserver)) => {
                return self.converse_sqlserver(stream, (who, from), wanted).await;
            }
            _ => {}
        }
        let Ok(first) = timeout(LOGIN_WITHIN, wish(stream)).await else {
            refused_call("login_timeout");
            return None;
        };
        let opened = match first {
            Ok(First::Startup(startup)) => self.open_login(who, &startup, from, wanted).await,
            Ok(First::Cancel(packet)) => {
                self.pass_cancel(packet, from, Some(&wanted)).await;
                return None;
            }
            Ok(First::Tls | First::Gss) => return None,
            Err(error) => Err(malformed(&error)),
        };
        match opened {
            Ok((call, said)) => {
                // If this fails, so does what follows.
                let _ = stream.write_all(&said).await;
                Some(call)
            }
            Err(refusal) => {
                drop(refuse(stream, &refusal).await);
                None
            }
        }
    }

    /// Forwards a PostgreSQL `CancelRequest` if its key belongs to an open session, of the resource `port` if given. The key
    /// is the request's only credential. As with PostgreSQL itself, the client never learns the result.
    async fn pass_cancel(&self, packet: bytes::Bytes, from: SocketAddr, port: Option<&Wanted>) {
        let target = self.dispatcher.find_cancel_target(&postgres::key_of_request(&packet)).await;
        let Some(target) = target.filter(|target| port.is_none_or(|wanted| *wanted == target.wanted)) else {
            refused_call("cancel_key_unknown");
            return debug!(remote_addr = %from, "ignored a query cancellation request with an unknown key");
        };
        // Clients send the key without TLS, so it can be replayed.
        if !self
            .cancels
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .admit(source_of(from.ip()), Instant::now())
        {
            return refused_call("cancel_rate_limited");
        }
        let (resource, calling) = (target.wanted.resource.clone(), Calling { from, name: target.caller });
        match self.dispatcher.call(target.wanted, calling, Kind::Cancel(packet)).await {
            Ok(call) => call.finish(),
            Err(not_opened) => {
                debug!(remote_addr = %from, %resource, detail = not_opened.detail, "failed to forward a query cancellation request")
            }
        }
    }
}

/// For a caller that does not log in as it should. Counts it.
fn malformed(error: &FrontError) -> Refusal {
    refused_call("login_protocol_error");
    errors::malformed(error)
}

/// For a caller that shows no token. Counts it.
fn late() -> Refusal {
    refused_call("login_timeout");
    errors::late()
}

async fn tell(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), refusal: &Refusal) {
    if refuse(stream, refusal).await.is_ok() {
        end(stream).await;
    }
}

/// Ends the stream, and waits for the caller to do the same. A socket that is closed with unread bytes is reset, and its
/// caller would lose what it was told.
async fn end(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    let _ = stream.shutdown().await;
    let _ = timeout(READS_WITHIN, tokio::io::copy(stream, &mut tokio::io::sink())).await;
}

/// What a caller at the gateway's own port speaks, by its first byte.
async fn begins_as_sqlserver(socket: &TcpStream) -> bool {
    let mut first = [0];
    // The port has looked already: there is a byte.
    matches!(socket.peek(&mut first).await, Ok(1)) && first == [sqlserver_protocol::FIRST_BYTE]
}

enum Secured {
    /// With the host name that the caller asked for, in lower case; empty when there was none.
    Tls(Box<TlsStream>, String),
    /// Clients send it without TLS, even after a session with TLS.
    Cancel(TcpStream, bytes::Bytes),
}

/// Agrees on TLS, as clients ask for it or begin with it at once.
async fn secure(mut socket: TcpStream, tls: Arc<ServerConfig>) -> Result<Secured, FrontError> {
    for _ in 0..QUESTIONS_MAX {
        let mut first = [0];
        socket.peek(&mut first).await?;
        if first == [TLS_RECORD] {
            return Ok(encrypt(socket, tls).await?);
        }
        match read_first(&mut socket).await? {
            First::Tls => {
                socket.write_all(b"S").await?;
                return Ok(encrypt(socket, tls).await?);
            }
            First::Gss => socket.write_all(b"N").await?,
            First::Cancel(packet) => return Ok(Secured::Cancel(socket, packet)),
            First::Startup(_) => {
                tell(&mut socket, &errors::no_tls()).await;
                return Err(io::Error::other("the client did not request TLS").into());
            }
        }
    }
    Err(FrontError::NoPassword)
}

async fn encrypt(socket: TcpStream, tls: Arc<ServerConfig>) -> io::Result<Secured> {
    let mut host = String::new();
    let choose = |hello: &ClientHello<'_>| {
        host = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        tls
    };
    let stream = TlsStream::accept_by(choose, socket).await?;
    Ok(Secured::Tls(Box::new(stream), host))
}

/// What the caller wants, on a stream that is encrypted already.
async fn wish(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<First, FrontError> {
    for _ in 0..QUESTIONS_MAX {
        match read_first(stream).await? {
            First::Tls | First::Gss => {
                stream.write_all(b"N").await?;
                stream.flush().await?;
            }
            first => return Ok(first),
        }
    }
    Err(FrontError::NoPassword)
}
