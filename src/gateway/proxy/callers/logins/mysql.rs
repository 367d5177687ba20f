//! Callers of MySQL and MariaDB. A client receives a cached greeting, and a session is opened only after its token is verified.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tracing::debug;
use warren_net::{admission::Ticket, tls::TlsStream};
use warren_protocols::{
    mysql::{self, Front, Greeting, KillScanner, PACKET_MAX, Response},
    postgres::{FrontError, Refusal, TOO_MANY},
};

use super::{
    LOGIN_WITHIN, SHOWS_WITHIN, Shared, Who,
    ahead::{Next, Waiting},
    answers::{Asked, await_answer},
    end, errors,
    kill_rewriter::{KillRewriter, Resolver},
    late,
};
use crate::{
    callers::Refused,
    dispatch::{Call, Calling, CancelTarget, Kind},
    metrics::refused_call,
    sessions::Wanted,
};

/// How long an open session may take to show its greeting.
const GREETING_WITHIN: Duration = Duration::from_secs(5);

/// A client with a valid token that waits for the result of its login.
struct Authenticated {
    stream: Box<TlsStream>,
    front: Front,
    /// The greeting that the client received. Its connection ID is an alias.
    shown: Greeting,
    response: Response,
    who: Who,
}

impl Shared {
    /// Takes a caller at the port of a resource.
    pub(super) async fn serve_mysql(
        self: &Arc<Self>,
        (socket, from): (TcpStream, SocketAddr),
        wanted: &Wanted,
        ticket: Ticket,
    ) {
        let authenticate = async {
            self.authenticate_mysql((socket, from), wanted).await.unwrap_or_else(|error| {
                refused_call("login_protocol_error");
                debug!(remote_addr = %from, error = &error as &dyn std::error::Error, "database login failed");
                None
            })
        };
        let Some(client) = Self::wait_for(Box::pin(authenticate), ticket).await else { return };
        let pass = self.passes.enter(&client.who);
        if let Some((call, stream)) = Box::pin(self.open_mysql(client, from, wanted)).await {
            call.join(stream, Bytes::new(), pass.ended()).await;
        }
    }

    /// Verifies the client's token without involving the server. Returns `None` if the client was rejected.
    async fn authenticate_mysql(
        self: &Arc<Self>,
        (mut socket, from): (TcpStream, SocketAddr),
        wanted: &Wanted,
    ) -> Result<Option<Authenticated>, FrontError> {
        let Some(tls) = self.tls.as_ref().map(|tls| tls.login.clone()) else {
            return Err(FrontError::NoPassword);
        };
        let cached = self.cached_greeting(wanted, Calling { from, name: "".into() }).await;
        let shown = cached.with_alias(rand::random());
        let mut front = Front::greet(&mut socket, &shown, true).await?;
        let refusal = match timeout(SHOWS_WITHIN, front.response(&mut socket)).await {
            Ok(response) => response?.map(|_| errors::no_tls_asked()),
            Err(_) => Some(late()),
        };
        if let Some(refusal) = refusal {
            reject(&mut front, &mut socket, &refusal).await;
            return Ok(None);
        }
        let mut stream = Box::new(TlsStream::accept(tls, socket).await?);
        let response = front.response(&mut *stream).await?.ok_or(FrontError::NoPassword)?;
        let token = front.ask_token(&mut *stream, &response).await?;
        let known = match token.as_str() {
            "" => Err(Refused::NoToken),
            token => self.identify_token(token).await,
        };
        let refused = match known {
            Ok(who) if self.covers(&who, wanted) => {
                return Ok(Some(Authenticated { stream, front, shown, response, who }));
            }
            Ok(who) => self.no_right(&who, wanted),
            Err(refused) => refused,
        };
        reject(&mut front, &mut stream, &self.reject_login(&refused, from, Some(wanted))).await;
        Ok(None)
    }

    /// Opens the client's session and completes its login. Returns `None` if the client has received an error instead.
    async fn open_mysql(
        self: &Arc<Self>,
        Authenticated { mut stream, mut front, shown, response, who }: Authenticated,
        from: SocketAddr,
        wanted: &Wanted,
    ) -> Option<(Call, KillRewriter<Box<TlsStream>>)> {
        let calling = Calling { from, name: who.name.clone() };
        let (mut call, actual, was_ready) = match Box::pin(self.greet_mysql(wanted, calling.clone())).await {
            Ok(greeted) => greeted,
            Err(refusal) => {
                reject(&mut front, &mut stream, &refusal).await;
                return None;
            }
        };
        self.greetings.update(wanted, &actual);
        let Some(response) = response.adapt(&shown, &actual) else {
            call.finish();
            refused_call("greeting_outdated");
            debug!(resource = %wanted.resource, "the MySQL server no longer supports a capability in its cached greeting");
            reject(&mut front, &mut stream, &errors::changed()).await;
            return None;
        };
        let key = cancel_key(wanted, &who.name, shown.connection_id());
        let target = CancelTarget {
            wanted: wanted.clone(),
            caller: who.name.clone(),
            connection_id: actual.connection_id(),
        };
        self.dispatcher.register_cancel_key(&mut call, key, target);
        let scanner = KillScanner::new(&shown, &response);
        let mut stream = KillRewriter::new(stream, scanner, self.alias_resolver(wanted, &who));
        let login = self.pass_on(&mut stream, &mut front, (&mut call, wanted), &who, response);
        match timeout(LOGIN_WITHIN, login).await {
            Ok(Ok(true)) => {
                self.prepare(Next::mysql(wanted, calling), was_ready);
                return Some((call, stream));
            }
            Ok(Ok(false)) => {}
            Ok(Err(_)) => refused_call("login_protocol_error"),
            Err(_) => refused_call("login_timeout"),
        }
        call.finish();
        end(&mut stream).await;
        None
    }

    /// Resolves the aliases of this caller's open sessions to this resource, and no others.
    fn alias_resolver(&self, wanted: &Wanted, who: &Who) -> Resolver {
        let (dispatcher, wanted, caller) = (self.dispatcher.clone(), wanted.clone(), who.name.clone());
        Box::new(move |alias| {
            let (dispatcher, key) = (dispatcher.clone(), cancel_key(&wanted, &caller, alias));
            async move { dispatcher.find_cancel_target(&key).await.map(|target| target.connection_id) }
                .boxed()
        })
    }

    /// Speaks with a caller that is known already, and has no TLS of its own. `None` when it has got its answer.
    pub(super) async fn converse_mysql(
        self: &Arc<Self>,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        (who, from): (&Who, SocketAddr),
        wanted: Wanted,
    ) -> Option<Call> {
        let calling = Calling { from, name: who.name.clone() };
        let (mut call, greeting, was_ready) = match self.greet_mysql(&wanted, calling.clone()).await {
            Ok(greeted) => greeted,
            Err(refusal) => {
                let _ = mysql::refuse_at_once(stream, &refusal).await;
                return None;
            }
        };
        let talk = async {
            let mut front = Front::greet(stream, &greeting, false).await?;
            let response = front.response(stream).await?.ok_or(FrontError::NoPassword)?;
            front.take_any(stream, &response).await?;
            self.pass_on(stream, &mut front, (&mut call, &wanted), who, response).await
        };
        match timeout(LOGIN_WITHIN, talk).await {
            Ok(Ok(true)) => {
                self.prepare(Next::mysql(&wanted, calling), was_ready);
                return Some(call);
            }
            Ok(Ok(false)) => {}
            Ok(Err(_)) => refused_call("login_protocol_error"),
            Err(_) => refused_call("login_timeout"),
        }
        call.finish();
        None
    }

    /// A session whose server has greeted, and whether it was open already.
    async fn greet_mysql(
        &self,
        wanted: &Wanted,
        calling: Calling,
    ) -> Result<(Call, Greeting, bool), Refusal> {
        let waiting = self.take_ahead(&Next::mysql(wanted, calling.clone()));
        if let Some(Waiting { call, said, .. }) = waiting
            && let Some(greeting) = Greeting::parse(&said)
        {
            return Ok((call, greeting, true));
        }
        // Waiting sessions may be gone when the refusal arrives.
        let took_places = self.ahead.takes_places(wanted);
        let mut greeted = self.greeted(wanted.clone(), calling.clone()).await;
        if greeted.as_ref().is_err_and(|refusal| refusal.code == TOO_MANY)
            && (self.ahead.make_room(wanted).await || took_places)
        {
            greeted = self.greeted(wanted.clone(), calling).await;
        }
        greeted.map(|(call, greeting)| (call, greeting, false))
    }

    /// Opens a session, and reads the greeting of the server at its end.
    async fn greeted(&self, wanted: Wanted, calling: Calling) -> Result<(Call, Greeting), Refusal> {
        let kind = Kind::Login(Bytes::from_static(mysql::GREET));
        let call = self.dispatcher.call(wanted, calling, kind).await;
        let mut call = call.map_err(|not_opened| errors::not_opened(&not_opened))?;
        let read = timeout(GREETING_WITHIN, mysql::read(call.agent(), PACKET_MAX)).await;
        let said = read.ok().and_then(Result::ok).map(|(_, payload)| payload).unwrap_or_default();
        match Greeting::parse(&said) {
            Some(greeting) => Ok((call, greeting)),
            None => {
                call.finish();
                Err(mysql::no_greeting(&said).unwrap_or_else(errors::lost))
            }
        }
    }

    /// Has the agent log in as the caller asks, and tells the caller what the server says, or surely will say. Gives whether it
    /// is in.
    async fn pass_on(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        front: &mut Front,
        (call, wanted): (&mut Call, &Wanted),
        who: &Who,
        response: Response,
    ) -> Result<bool, FrontError> {
        let asked = Asked::new(wanted, call.member(), &response);
        let expected = asked.as_ref().and_then(|asked| self.answers.expected(asked, Instant::now()));
        let agent = call.agent();
        let packets = [who.name.as_bytes(), &response.without_proof().to_payload()];
        let packets = packets.map(|payload| mysql::write(0, payload)).concat();
        let sent = agent.send_bytes(packets.into()).await;
        let (answer, more) = if let Some(expected) = &expected {
            front.say(stream, expected).await?;
            match await_answer(stream, agent).await {
                Ok(heard) => heard,
                // As after any login, the connection is lost.
                Err(error) => return Err(error.into()),
            }
        } else {
            let heard = match sent {
                Ok(()) => mysql::read(agent, PACKET_MAX).await,
                Err(error) => Err(error),
            };
            let Ok((_, answer)) = heard else {
                front.refuse(stream, &errors::lost()).await?;
                return Ok(false);
            };
            front.say(stream, &answer).await?;
            (answer, Bytes::new())
        };
        let is_in = answer.first() == Some(&0);
        if let Some(asked) = asked {
            self.answers.heard(asked, &answer, Instant::now());
        }
        match expected {
            Some(expected) if expected != answer => {
                let told = if is_in { mysql::error(&errors::changed()).into() } else { answer };
                // In place of the first result.
                stream.write_all(&mysql::write(1, &told)).await?;
                stream.flush().await?;
                return Ok(false);
            }
            _ if !more.is_empty() => {
                stream.write_all(&more).await?;
                stream.flush().await?;
            }
            _ => {}
        }
        Ok(is_in)
    }
}

fn cancel_key(wanted: &Wanted, caller: &str, alias: u32) -> Bytes {
    format!("mysql/{}/{}/{alias}/{caller}", wanted.group, wanted.resource).into()
}

async fn reject(front: &mut Front, stream: &mut (impl AsyncRead + AsyncWrite + Unpin), refusal: &Refusal) {
    if front.refuse(stream, refusal).await.is_ok() {
        end(stream).await;
    }
}
