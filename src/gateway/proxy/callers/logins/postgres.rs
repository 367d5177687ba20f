//! Sessions at PostgreSQL's servers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use tokio::time::timeout;
use warren_protocols::postgres::{Answer, Refusal, Startup, TOO_MANY, cancel_key};

use super::{
    Shared, Who,
    ahead::{Next, WORDS_MAX, Waiting},
    errors,
};
use crate::{
    dispatch::{Call, Calling, CancelTarget, Kind},
    sessions::Wanted,
};

/// How long the server may take to become ready after the login. A slower session works, but its queries cannot be canceled.
const READY_TIMEOUT: Duration = Duration::from_secs(15);
/// Separates PostgreSQL's cancel keys from those of other protocols.
const KEY_PREFIX: &[u8] = b"postgres/";

/// Returns the cancel key in a `CancelRequest`, which follows the packet's length and request code.
pub(super) fn key_of_request(packet: &[u8]) -> Bytes {
    [KEY_PREFIX, packet.get(8..).unwrap_or_default()].concat().into()
}

impl Shared {
    /// A session in which the agent has logged in, and what the server has said to that so far. The caller reads it first.
    pub(super) async fn open_login(
        self: &Arc<Self>,
        who: &Who,
        startup: &Startup,
        from: SocketAddr,
        wanted: Wanted,
    ) -> Result<(Call, Bytes), Refusal> {
        let (mut call, said) = Box::pin(self.take_or_log_in(who, startup, from, wanted.clone())).await?;
        if let Some(key) = cancel_key(&said) {
            let target = CancelTarget { wanted, caller: who.name.clone(), connection_id: 0 };
            self.dispatcher.register_cancel_key(&mut call, [KEY_PREFIX, key].concat().into(), target);
        }
        Ok((call, said))
    }

    async fn take_or_log_in(
        self: &Arc<Self>,
        who: &Who,
        startup: &Startup,
        from: SocketAddr,
        wanted: Wanted,
    ) -> Result<(Call, Bytes), Refusal> {
        let next = Next::postgres(&wanted, who, from, startup);
        if let Some(next) = &next
            && let Some(Waiting { call, said, .. }) = self.take_ahead(next)
        {
            self.prepare(next.clone(), true);
            return Ok((call, said));
        }
        // Waiting sessions may be gone when the refusal arrives.
        let took_places = self.ahead.takes_places(&wanted);
        let (call, said) = self.log_in_now(who, startup, from, &wanted).await?;
        let is_full = Answer::read(&said) == Answer::Refused(TOO_MANY.to_owned());
        if is_full && (self.ahead.make_room(&wanted).await || took_places) {
            call.finish();
            return self.log_in_now(who, startup, from, &wanted).await;
        }
        if let Some(next) = next
            && !matches!(Answer::read(&said), Answer::Refused(_))
        {
            self.prepare(next, false);
        }
        Ok((call, said))
    }

    async fn log_in_now(
        &self,
        who: &Who,
        startup: &Startup,
        from: SocketAddr,
        wanted: &Wanted,
    ) -> Result<(Call, Bytes), Refusal> {
        let calling = Calling { from, name: who.name.clone() };
        let call = self.dispatcher.call(wanted.clone(), calling, Kind::Login(startup.to_packet())).await;
        let mut call = call.map_err(|not_opened| errors::not_opened(&not_opened))?;
        let mut said = BytesMut::new();
        let read_until_ready = async {
            while said.len() < WORDS_MAX && Answer::read(&said) == Answer::Unfinished {
                // If the session has ended, so does what follows.
                let Ok(Some(more)) = call.agent().recv_bytes().await else { break };
                said.extend_from_slice(&more);
            }
        };
        let _ = timeout(READY_TIMEOUT, read_until_ready).await;
        Ok((call, said.freeze()))
    }
}
