//! Listening sockets that survive a hot restart.
//!
//! The old process [`export`]s its sockets, and its successor [`inherit`]s them before it binds
//! anything. The two then share one accept queue for each socket, so no connection is refused or
//! lost. Like the file descriptors themselves, this state belongs to the whole process.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::{Arc, LazyLock, Weak},
    task::Poll,
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use socket2::{SockRef, Socket};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    time::sleep,
};

use crate::listen;

static SOCKETS: Mutex<SocketTable> = Mutex::new(SocketTable {
    last_id: 0,
    bound: BTreeMap::new(),
    inherited: BTreeMap::new(),
});
static SHARING: LazyLock<watch::Sender<Sharing>> =
    LazyLock::new(|| watch::Sender::new(Sharing::Exclusive));

/// Whether another process has this one's listening sockets too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// No other process accepts connections on them.
    Exclusive,
    /// This process accepts connections, but must not change the sockets.
    Shared,
    /// This process leaves all connections to the other one.
    Standby,
}

/// What a socket was bound for. A successor that asks for the same gets that socket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SocketKey {
    /// Tells apart the sockets that were all requested with port 0.
    purpose: String,
    requested: SocketAddr,
}

/// A listening socket that a successor can inherit.
#[derive(Debug)]
pub struct Listener {
    socket: Arc<TcpListener>,
    registration: Registration,
    key: SocketKey,
}

/// The listening sockets that [`export`] has found.
#[derive(Debug)]
pub struct ExportedSockets {
    pub sockets: Vec<(SocketKey, Arc<TcpListener>)>,
    /// Pass this to the next call to get only the sockets that were bound in between.
    pub cursor: u64,
}

#[derive(Debug)]
struct SocketTable {
    last_id: u64,
    bound: BTreeMap<u64, (SocketKey, Weak<TcpListener>)>,
    inherited: BTreeMap<SocketKey, std::net::TcpListener>,
}

/// Keeps a socket in [`SocketTable::bound`] until it is dropped. `None` for a socket that is never
/// handed over.
#[derive(Debug)]
struct Registration(Option<u64>);

impl Listener {
    /// Like [`listen::bind_with`], but takes the predecessor's socket for this `purpose` and
    /// address if there is one.
    ///
    /// # Errors
    ///
    /// Fails like [`listen::bind_with`].
    pub fn bind(
        purpose: &str,
        address: SocketAddr,
        configure: impl Fn(&Socket) -> io::Result<()>,
    ) -> io::Result<Self> {
        let key = SocketKey {
            purpose: purpose.to_owned(),
            requested: address,
        };
        let inherited = SOCKETS.lock().take_inherited(&key);
        let Some(socket) = inherited else {
            return Ok(Self::register(key, listen::bind_with(address, configure)?));
        };
        configure(&SockRef::from(&socket))?;
        Self::from_std(key, socket)
    }

    /// Wraps a socket that stays with this process, and that accepts connections whatever the
    /// [`Sharing`].
    pub fn private(socket: TcpListener) -> io::Result<Self> {
        let key = SocketKey {
            purpose: String::new(),
            requested: socket.local_addr()?,
        };
        Ok(Self {
            socket: Arc::new(socket),
            registration: Registration(None),
            key,
        })
    }

    /// The reverse of [`Self::into_std`]. The socket must be listening and nonblocking.
    pub fn from_std(key: SocketKey, socket: std::net::TcpListener) -> io::Result<Self> {
        Ok(Self::register(key, TcpListener::from_std(socket)?))
    }

    /// Returns the socket, which is no longer exported. Call [`wait_until_exclusive`] before
    /// changing it.
    pub async fn into_std(self) -> io::Result<(SocketKey, std::net::TcpListener)> {
        let Self {
            mut socket,
            registration,
            key,
        } = self;
        drop(registration);
        loop {
            match Arc::try_unwrap(socket) {
                Ok(socket) => return Ok((key, socket.into_std()?)),
                Err(being_exported) => socket = being_exported,
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Returns the address that the socket is bound to.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Accepts a connection, but waits while this process is on [`Sharing::Standby`]. Cancel safe.
    ///
    /// An IPv4 client of a dual-stack listener gets its IPv4 address, not the IPv4-mapped one (RFC
    /// 4291, section 2.5.5.2), so that policies, limits and logs see one spelling.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        loop {
            let accepting = poll_fn(|context| {
                if self.registration.0.is_some() && *SHARING.borrow() == Sharing::Standby {
                    return Poll::Ready(None);
                }
                self.socket.poll_accept(context).map(Some)
            });
            if let Some(accepted) = accepting.await {
                let (socket, mut from) = accepted?;
                from.set_ip(from.ip().to_canonical());
                return Ok((socket, from));
            }
            wait_for_sharing(|sharing| *sharing != Sharing::Standby).await;
        }
    }

    fn register(key: SocketKey, socket: TcpListener) -> Self {
        let socket = Arc::new(socket);
        let mut table = SOCKETS.lock();
        table.last_id += 1;
        let id = table.last_id;
        table
            .bound
            .insert(id, (key.clone(), Arc::downgrade(&socket)));
        Self {
            socket,
            registration: Registration(Some(id)),
            key,
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(id) = self.0 {
            SOCKETS.lock().bound.remove(&id);
        }
    }
}

impl SocketTable {
    fn take_inherited(&mut self, key: &SocketKey) -> Option<std::net::TcpListener> {
        if let Some(socket) = self.inherited.remove(key) {
            return Some(socket);
        }
        // The predecessor may have let the system choose the port that is now requested.
        let any_port = SocketKey {
            requested: SocketAddr::new(key.requested.ip(), 0),
            ..key.clone()
        };
        let bound = self.inherited.get(&any_port)?.local_addr().ok()?;
        if bound.port() == key.requested.port() {
            self.inherited.remove(&any_port)
        } else {
            None
        }
    }
}

/// Returns the sockets that were bound after the call that returned `cursor`, or all of them for 0.
pub fn export(cursor: u64) -> ExportedSockets {
    let table = SOCKETS.lock();
    let newer = table.bound.range(cursor + 1..);
    let sockets = newer
        .filter_map(|(_, (key, socket))| Some((key.clone(), socket.upgrade()?)))
        .collect();
    ExportedSockets {
        sockets,
        cursor: table.last_id,
    }
}

/// Keeps a predecessor's socket for [`Listener::bind`].
pub fn inherit(key: SocketKey, socket: std::net::TcpListener) {
    SOCKETS.lock().inherited.insert(key, socket);
}

/// Closes the inherited sockets that nothing has asked for.
pub fn close_unclaimed() {
    SOCKETS.lock().inherited.clear();
}

pub fn set_sharing(sharing: Sharing) {
    SHARING.send_replace(sharing);
}

/// Returns whether no hot restart is in progress.
pub fn is_exclusive() -> bool {
    *SHARING.borrow() == Sharing::Exclusive
}

/// Waits until this process leaves its ports to another one.
pub async fn wait_until_standby() {
    wait_for_sharing(|sharing| *sharing == Sharing::Standby).await;
}

/// Waits until no hot restart is in progress.
pub async fn wait_until_exclusive() {
    wait_for_sharing(|sharing| *sharing == Sharing::Exclusive).await;
}

async fn wait_for_sharing(condition: fn(&Sharing) -> bool) {
    // This cannot fail, because the sender is static.
    let _ = SHARING.subscribe().wait_for(condition).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Does what a hot restart does with the sockets for `purpose`, within one process.
    fn pass_on(purpose: &str) {
        for (key, socket) in export(0)
            .sockets
            .into_iter()
            .filter(|(key, _)| key.purpose == purpose)
        {
            inherit(key, SockRef::from(&*socket).try_clone().unwrap().into());
        }
    }

    #[tokio::test]
    async fn successor_accepts_the_connections_that_were_already_waiting() {
        let any_port = "127.0.0.1:0".parse().unwrap();
        let mut listener = Listener::bind("waiting", any_port, |_| Ok(())).unwrap();
        let address = listener.local_addr().unwrap();
        for requested in [any_port, address, address] {
            let client = TcpStream::connect(address).await.unwrap();
            pass_on("waiting");
            drop(listener);
            let other = Listener::bind("other", address, |_| Ok(()));
            assert_eq!(other.unwrap_err().kind(), io::ErrorKind::AddrInUse);
            listener = Listener::bind("waiting", requested, |_| Ok(())).unwrap();
            assert_eq!(
                listener.accept().await.unwrap().1,
                client.local_addr().unwrap()
            );
        }
    }

    #[tokio::test]
    async fn export_lists_only_open_sockets_that_are_new() {
        let bind = || Listener::bind("listed", "127.0.0.1:0".parse().unwrap(), |_| Ok(())).unwrap();
        let count = |cursor| {
            export(cursor)
                .sockets
                .iter()
                .filter(|(key, _)| key.purpose == "listed")
                .count()
        };
        let _first = bind();
        let cursor = export(0).cursor;
        let second = bind();
        assert_eq!((count(0), count(cursor)), (2, 1));
        drop(second);
        assert_eq!((count(0), count(cursor)), (1, 0));
    }
}
