//! Callers of MySQL and MariaDB. A caller gets the greeting of a real server before anybody knows who it is.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use warren_access::{
    mysql::{self, Front, Greeting, PACKET_MAX, Response},
    postgres::{FrontError, Refusal, TOO_MANY},
};
use warren_tunnel::tls::TlsStream;

use super::{
    LOGIN_WITHIN, Places, Shared, Who,
    ahead::{Next, Waiting},
    answers::{Asked, await_answer},
    end, errors, late, told,
};
use crate::{
    callers::{Refused, passes::Pass},
    dispatch::{Call, Calling, Kind},
    metrics::refused_call,
    sessions::Wanted,
};

/// How long a caller may take to answer a greeting, and then to show its token. Each keeps a connection of the server busy, and
/// servers wait for 10 s.
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);
const SHOWS_WITHIN: Duration = Duration::from_secs(4);
/// How long an open session may take to show its greeting.
const GREETING_WITHIN: Duration = Duration::from_secs(5);

/// What a caller's login came to.
enum Talked {
    LoggedIn(Box<TlsStream>, Arc<Pass>),
    /// It has the server's answer.
    Answered,
    Denied(String),
}

impl Shared {
    /// Takes a caller at the port of a resource.
    pub(super) async fn serve_mysql(
        self: &Arc<Self>,
        (mut socket, from): (TcpStream, SocketAddr),
        wanted: &Wanted,
        (mut place, share): Places,
    ) {
        let Some(mut room) = self.greetings.take(from.ip()) else {
            refused_call("login_limit");
            return refuse_at_once(&mut socket, &errors::full()).await;
        };
        let calling = Calling { from, name: "".into() };
        let (mut call, greeting, was_ready) = match Box::pin(self.greet_mysql(wanted, calling)).await {
            Ok(greeted) => greeted,
            Err(refusal) => return refuse_at_once(&mut socket, &refusal).await,
        };
        let is_known = CancellationToken::new();
        let talk = Box::pin(self.talk((socket, from), &mut call, (&greeting, &is_known), wanted));
        let crowded = async {
            tokio::select! {
                () = place.lost() => return,
                () = room.lost() => return,
                () = is_known.cancelled() => {}
            }
            // The database may take its time with the login. Others have the places meanwhile.
            drop((place, room));
            std::future::pending().await
        };
        let talked = tokio::select! {
            talked = timeout(LOGIN_WITHIN, talk) => talked.unwrap_or_else(|_| {
                refused_call("login_timeout");
                Ok(Talked::Denied("timed out waiting for the caller to log in".to_owned()))
            }),
            () = crowded => {
                refused_call("login_evicted");
                Ok(Talked::Denied("login aborted because too many logins were pending".to_owned()))
            }
        };
        drop(share);
        match talked {
            Ok(Talked::LoggedIn(stream, pass)) => {
                self.prepare(Next::mysql(wanted, from), was_ready);
                call.join(*stream, Bytes::new(), pass.ended()).await;
            }
            Ok(Talked::Answered) => call.finish(),
            Ok(Talked::Denied(detail)) => call.deny(detail),
            Err(error) => {
                refused_call("login_protocol_error");
                debug!(remote_addr = %from, error = &error as &dyn std::error::Error, "database login failed");
                call.deny(error.to_string());
            }
        }
    }

    async fn talk(
        &self,
        (mut socket, from): (TcpStream, SocketAddr),
        call: &mut Call,
        (greeting, is_known): (&Greeting, &CancellationToken),
        wanted: &Wanted,
    ) -> Result<Talked, FrontError> {
        let Some(tls) = self.tls.as_ref().map(|tls| tls.login.clone()) else {
            return Err(FrontError::NoPassword);
        };
        let mut front = Front::greet(&mut socket, greeting, true).await?;
        let refusal = match timeout(ANSWERS_WITHIN, front.response(&mut socket)).await {
            Ok(response) => response?.map(|_| errors::no_tls_asked()),
            Err(_) => Some(late()),
        };
        if let Some(refusal) = refusal {
            front.refuse(&mut socket, &refusal).await?;
            end(&mut socket).await;
            return Ok(Talked::Denied(refusal.message));
        }
        let shown = async {
            let mut stream = Box::new(TlsStream::accept(tls, socket).await?);
            let response = front.response(&mut *stream).await?.ok_or(FrontError::NoPassword)?;
            let token = front.ask_token(&mut *stream, &response).await?;
            Ok::<_, FrontError>((stream, response, token))
        };
        let Ok(shown) = timeout(SHOWS_WITHIN, shown).await else { return Ok(Talked::Denied(late().message)) };
        let (mut stream, response, token) = shown?;
        let known = match token.as_str() {
            "" => Err(Refused::NoToken),
            token => self.identify_token(token, from.ip()).await,
        };
        let who = match known {
            Ok(who) if self.covers(&who, wanted) => who,
            Ok(who) => return deny(front, stream, &told(&self.no_right(&who, wanted), from)).await,
            Err(refused) => return deny(front, stream, &told(&refused, from)).await,
        };
        is_known.cancel();
        let pass = self.passes.enter(&who);
        call.is_of(who.name.clone());
        if self.pass_on(&mut *stream, &mut front, (call, wanted), &who, response).await? {
            return Ok(Talked::LoggedIn(stream, pass));
        }
        end(&mut *stream).await;
        Ok(Talked::Answered)
    }

    /// Speaks with a caller that is known already, and has no TLS of its own. `None` when it has got its answer.
    pub(super) async fn converse_mysql(
        self: &Arc<Self>,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        (who, from): (&Who, SocketAddr),
        wanted: Wanted,
    ) -> Option<Call> {
        let calling = Calling { from, name: who.name.clone() };
        let (mut call, greeting, was_ready) = match self.greet_mysql(&wanted, calling).await {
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
                self.prepare(Next::mysql(&wanted, from), was_ready);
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
        let waiting = self.take_ahead(&Next::mysql(wanted, calling.from));
        if let Some(Waiting { call, said, .. }) = waiting
            && let Some(greeting) = Greeting::parse(&said)
        {
            call.is_of(calling.name);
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

async fn deny(mut front: Front, mut stream: Box<TlsStream>, refusal: &Refusal) -> Result<Talked, FrontError> {
    front.refuse(&mut *stream, refusal).await?;
    end(&mut *stream).await;
    Ok(Talked::Denied(refusal.message.clone()))
}

async fn refuse_at_once(socket: &mut TcpStream, refusal: &Refusal) {
    if mysql::refuse_at_once(socket, refusal).await.is_ok() {
        end(socket).await;
    }
}
