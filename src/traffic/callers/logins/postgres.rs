//! Sessions at PostgreSQL's servers.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use warren_access::postgres::{Answer, Refusal, Startup, TOO_MANY};

use super::{
    Shared, Who,
    ahead::{Next, Waiting},
    errors,
};
use crate::{
    dispatch::{Call, Calling, Kind},
    sessions::Wanted,
};

impl Shared {
    /// A session in which the agent has logged in, and what the server has said to that so far. The caller reads it first.
    pub(super) async fn open_login(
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
        // Comes with the word that the session is open. Without it, what follows fails.
        let said = call.agent().recv_bytes().await.ok().flatten();
        Ok((call, said.unwrap_or_default()))
    }
}
