//! Sessions that wait for their callers.
//!
//! A login takes several ways to the site and back. A program that logs in again and again finds a session whose server has said
//! its first words already:
//!
//! | server | the session waits | for |
//! |---|---|---|
//! | PostgreSQL | logged in | the same caller with the same wish: it gets what it would get anyway |
//! | MySQL | greeted: these servers speak first | the same caller, once it has authenticated |
//!
//! There are as many as were lately missing (see [`Shelves`]). Each is given back after a few seconds, or when its member would
//! no longer get a session.

use std::{
    fmt,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, future::join_all};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use warren_core::{config::Resource, state::Revision};
use warren_protocols::{
    mysql::{self, PACKET_MAX},
    postgres::{Answer, Startup, TERMINATE},
};
use warren_tunnel::SessionStream;

use super::{
    Shared, Who,
    shelves::{Key, Shelves},
};
use crate::{
    dispatch::{Call, Calling, Kind},
    sessions::Wanted,
};

/// How long servers may take for their first words.
const SPEAKS_WITHIN: Duration = Duration::from_secs(5);
/// How long a server may take to close a session that is given back.
const CLOSES_WITHIN: Duration = Duration::from_secs(2);
/// Longest first words, bytes.
pub(super) const WORDS_MAX: usize = 32 << 10;
/// Longest wish for which a session waits, bytes.
const WISH_MAX: usize = 2_000;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::callers) struct Ahead(Arc<Mutex<Shelves<Waiting>>>);

/// A session whose server waits for the caller.
pub(super) struct Waiting {
    pub(super) call: Call,
    /// The server's first words.
    pub(super) said: Bytes,
    revision: Revision,
    speaks: Protocol,
}

/// What the next caller will want.
#[derive(Clone)]
pub(super) struct Next {
    key: Key,
    speaks: Protocol,
    calling: Calling,
    preface: Bytes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Postgres,
    Mysql,
}

impl Protocol {
    /// How long a session waits for its caller. MySQL's servers wait 10 s for a login, if nobody has set less. PostgreSQL drops or
    /// renames no database while somebody is in it, and waits 5 s for those to leave.
    const fn waits(self) -> Duration {
        match self {
            Self::Postgres => Duration::from_secs(3),
            Self::Mysql => Duration::from_secs(4),
        }
    }

    async fn hear(self, agent: &mut SessionStream) -> Option<Bytes> {
        if self == Self::Mysql {
            return mysql::read(agent, PACKET_MAX).await.ok().map(|(_, payload)| payload);
        }
        let mut said = BytesMut::new();
        while said.len() < WORDS_MAX {
            said.extend_from_slice(&agent.recv_bytes().await.ok()??);
            match Answer::read(&said) {
                Answer::Unfinished => {}
                Answer::Ready => return Some(said.freeze()),
                Answer::Refused(_) => return None,
            }
        }
        None
    }
}

impl Next {
    pub(super) fn mysql(wanted: &Wanted, calling: Calling) -> Self {
        let who = calling.name.as_bytes().to_vec();
        Self::new(wanted, who, Protocol::Mysql, (calling, Bytes::from_static(mysql::GREET)))
    }

    /// `None` if no session shall wait for this.
    pub(super) fn postgres(wanted: &Wanted, who: &Who, from: SocketAddr, startup: &Startup) -> Option<Self> {
        let preface = startup.to_packet();
        if startup.is_for_replication() || preface.len() > WISH_MAX {
            return None;
        }
        let wish = [who.name.as_bytes(), &[0], &preface].concat();
        let calling = Calling { from, name: who.name.clone() };
        Some(Self::new(wanted, wish, Protocol::Postgres, (calling, preface)))
    }

    fn new(wanted: &Wanted, who: Vec<u8>, speaks: Protocol, (calling, preface): (Calling, Bytes)) -> Self {
        Self { key: (wanted.group, wanted.resource.clone(), who), speaks, calling, preface }
    }

    fn wanted(&self) -> Wanted {
        Wanted { group: self.key.0, resource: self.key.1.clone() }
    }
}

impl Waiting {
    /// Whether the server has said more than its first words, or has gone.
    fn is_spoilt(&mut self) -> bool {
        self.call.agent().recv_bytes().now_or_never().is_some()
    }

    /// Returns when the server has closed the connection: only then is its place free.
    async fn give_back(mut self) {
        if self.speaks == Protocol::Postgres {
            // Servers log connections that just break off.
            let _ = self.call.agent().send_bytes(Bytes::from_static(&TERMINATE)).await;
        }
        let agent = self.call.agent();
        agent.finish();
        let _ = timeout(CLOSES_WITHIN, async { while let Ok(Some(_)) = agent.recv_bytes().await {} }).await;
        self.call.finish();
    }
}

impl fmt::Debug for Ahead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ahead").field("keepers", &self.lock().keepers()).finish_non_exhaustive()
    }
}

impl Ahead {
    fn lock(&self) -> MutexGuard<'_, Shelves<Waiting>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::callers) fn keep(&self, each_max: usize) {
        self.lock().each_max = each_max;
    }

    /// Whether sessions take places at the resource's server: they wait, or are being opened.
    pub(super) fn takes_places(&self, wanted: &Wanted) -> bool {
        self.lock().keeps(wanted)
    }

    /// Gives all these sessions back, for a caller that the server has no place for. Waits until their places are free, 2 s at
    /// most. Says whether there were any.
    pub(super) async fn make_room(&self, wanted: &Wanted) -> bool {
        let shelves = self.lock().close(wanted);
        let _ = timeout(CLOSES_WITHIN, join_all(shelves.iter().map(watch::Sender::closed))).await;
        !shelves.is_empty()
    }
}

impl Shared {
    /// The session that waits for this caller, if there is one and its member is still well.
    pub(super) fn take_ahead(&self, next: &Next) -> Option<Waiting> {
        let wanted = next.wanted();
        loop {
            let mut waiting = self.ahead.lock().take(&next.key)?;
            let serves = self.dispatcher.serves(&wanted, waiting.call.member(), waiting.revision);
            if serves && !waiting.is_spoilt() {
                self.dispatcher.give(&waiting.call, &wanted, next.calling.from);
                return Some(waiting);
            }
            self.tasks.spawn(waiting.give_back());
        }
    }

    /// After a login. Begins to keep a session for the next one if there was none.
    pub(super) fn prepare(self: &Arc<Self>, next: Next, was_ready: bool) {
        // Such a server hears the caller's own address and port.
        let tells_address = |resource: &Resource| resource.proxy_protocol;
        if self.dispatcher.with_resource(&next.wanted(), tells_address) == Some(false)
            && let Some(closed) = self.ahead.lock().asked(&next.key, was_ready, Instant::now())
        {
            let shared = self.clone();
            self.tasks.spawn(async move { shared.keep(next, closed).await });
        }
    }

    async fn keep(&self, next: Next, mut closed: watch::Receiver<bool>) {
        let (wanted, key) = (next.wanted(), &next.key);
        while !*closed.borrow() {
            let Some((waiting, mut changes)) = self.open_ahead(&next).await else { break };
            let (member, revision) = (waiting.call.member(), waiting.revision);
            let mut told = self.ahead.lock().put(key, waiting);
            let changed = async {
                while self.dispatcher.serves(&wanted, member, revision) && changes.changed().await.is_ok() {}
            };
            let taken = tokio::select! {
                taken = &mut told => Some(taken.is_ok()),
                () = sleep(next.speaks.waits()) => None,
                () = changed => None,
                _ = closed.changed() => None,
                () = self.draining.cancelled() => None,
            };
            let unused = self.ahead.lock().withdraw(key, &mut told);
            let was_taken = taken.unwrap_or_else(|| told.try_recv().is_ok());
            match unused {
                Some(unused) => unused.give_back().await,
                None if was_taken && !self.draining.is_cancelled() => continue,
                None => break,
            }
            // A session that nobody wanted is not made anew at PostgreSQL: its database could never be dropped.
            if self.draining.is_cancelled() || next.speaks == Protocol::Postgres {
                break;
            }
            if !self.ahead.lock().goes_on(key, Instant::now()) {
                return;
            }
        }
        self.ahead.lock().leave(key);
    }

    async fn open_ahead(&self, next: &Next) -> Option<(Waiting, watch::Receiver<u64>)> {
        let wanted = next.wanted();
        let (revision, changes) = self.dispatcher.follow(&wanted)?;
        let kind = Kind::Ahead(next.preface.clone());
        let mut call = self.dispatcher.call(wanted, next.calling.clone(), kind).await.ok()?;
        let said = timeout(SPEAKS_WITHIN, next.speaks.hear(call.agent())).await;
        match said.ok().flatten() {
            Some(said) => Some((Waiting { call, said, revision, speaks: next.speaks }, changes)),
            None => {
                call.finish();
                None
            }
        }
    }
}
