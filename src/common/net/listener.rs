//! Listening sockets that survive a hot restart.
//!
//! A process binds all of its ports through one [`ListenerTable`]. The old process exports that
//! table's sockets, and its successor inherits them before it binds anything. The two then share
//! one accept queue for each socket, so no connection is refused or lost.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::{Arc, Weak},
    task::Poll,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use socket2::{SockRef, Socket};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Notify, RwLock, RwLockReadGuard, watch},
};

use crate::listen;

/// The listening sockets of one process. Clones share the table.
#[derive(Debug, Clone, Default)]
pub struct ListenerTable(Arc<Table>);

#[derive(Debug, Default)]
struct Table {
    sockets: Mutex<Sockets>,
    sharing: watch::Sender<Sharing>,
    /// Each [`ExportedSockets`] holds this for reading.
    exports: RwLock<()>,
    /// Has a permit if a socket has been bound since [`ListenerTable::wait_for_new_socket`] returned.
    new_socket: Notify,
}

#[derive(Debug, Default)]
struct Sockets {
    next_id: SocketId,
    bound: BTreeMap<SocketId, (SocketKey, Weak<TcpListener>)>,
    inherited: BTreeMap<SocketKey, std::net::TcpListener>,
}

/// Numbers the sockets of a table in the order in which they were bound. The default is the first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SocketId(u64);

/// Whether another process has this one's listening sockets too.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Sharing {
    /// No other process accepts connections on them.
    #[default]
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

/// The listening sockets that [`ListenerTable::export`] has found.
#[derive(Debug)]
pub struct ExportedSockets<'a> {
    pub sockets: Vec<(SocketKey, Arc<TcpListener>)>,
    /// Pass this to the next call to get only the sockets that were bound in between.
    pub next: SocketId,
    /// Declared last, so that `sockets` is dropped before [`Listener::into_std`] continues.
    _in_use: RwLockReadGuard<'a, ()>,
}

impl ListenerTable {
    /// Like [`listen::bind_with`], but takes the predecessor's socket for this `purpose` and
    /// address if there is one.
    ///
    /// # Errors
    ///
    /// Fails like [`listen::bind_with`].
    pub fn bind(
        &self,
        purpose: &str,
        address: SocketAddr,
        configure: impl Fn(&Socket) -> io::Result<()>,
    ) -> io::Result<Listener> {
        let key = SocketKey {
            purpose: purpose.to_owned(),
            requested: address,
        };

        let inherited = self.0.sockets.lock().take_inherited(&key);
        let Some(socket) = inherited else {
            return Ok(self.register(key, listen::bind_with(address, configure)?));
        };

        // The new version, or its configuration, may want other options.
        configure(&SockRef::from(&socket))?;
        self.adopt(key, socket)
    }

    /// The reverse of [`Listener::into_std`]. The socket must be listening and nonblocking.
    pub fn adopt(&self, key: SocketKey, socket: std::net::TcpListener) -> io::Result<Listener> {
        Ok(self.register(key, TcpListener::from_std(socket)?))
    }

    /// Returns the open sockets from `first` on.
    pub async fn export(&self, first: SocketId) -> ExportedSockets<'_> {
        let in_use = self.0.exports.read().await;
        let table = self.0.sockets.lock();
        let sockets = table
            .bound
            .range(first..)
            .filter_map(|(_, (key, socket))| Some((key.clone(), socket.upgrade()?)))
            .collect();

        ExportedSockets {
            sockets,
            next: table.next_id,
            _in_use: in_use,
        }
    }

    /// Waits until there may be more to export. Only one task may call this.
    pub async fn wait_for_new_socket(&self) {
        self.0.new_socket.notified().await;
    }

    /// Keeps a predecessor's socket for [`Self::bind`].
    pub fn inherit(&self, key: SocketKey, socket: std::net::TcpListener) {
        self.0.sockets.lock().inherited.insert(key, socket);
    }

    /// Returns whether a predecessor's socket for `address` is waiting for [`Self::bind`].
    pub fn is_unclaimed(&self, address: SocketAddr) -> bool {
        let sockets = self.0.sockets.lock();
        sockets.inherited.keys().any(|key| key.requested == address)
    }

    /// Closes the inherited sockets that nothing has asked for.
    pub fn close_unclaimed(&self) {
        self.0.sockets.lock().inherited.clear();
    }

    /// Applies `sharing` to every listener of the table.
    pub fn set_sharing(&self, sharing: Sharing) {
        self.0.sharing.send_replace(sharing);
    }

    /// Returns whether no hot restart is in progress.
    pub fn is_exclusive(&self) -> bool {
        *self.0.sharing.borrow() == Sharing::Exclusive
    }

    /// Waits until this process leaves its ports to another one.
    pub async fn wait_until_standby(&self) {
        self.wait_for(|sharing| *sharing == Sharing::Standby).await;
    }

    /// Waits until no hot restart is in progress.
    pub async fn wait_until_exclusive(&self) {
        self.wait_for(|sharing| *sharing == Sharing::Exclusive)
            .await;
    }

    async fn wait_for(&self, condition: fn(&Sharing) -> bool) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.0.sharing.subscribe().wait_for(condition).await;
    }

    fn register(&self, key: SocketKey, socket: TcpListener) -> Listener {
        let socket = Arc::new(socket);

        let mut sockets = self.0.sockets.lock();
        let id = sockets.next_id;
        sockets.next_id.0 += 1;
        sockets
            .bound
            .insert(id, (key.clone(), Arc::downgrade(&socket)));
        self.0.new_socket.notify_one();

        let table = self.clone();
        Listener {
            socket,
            key,
            registration: Registration { table, id },
        }
    }
}

impl Sockets {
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

/// A listening socket that a successor can inherit.
#[derive(Debug)]
pub struct Listener {
    socket: Arc<TcpListener>,
    key: SocketKey,
    registration: Registration,
}

impl Listener {
    /// Returns the table that the socket was bound through.
    pub fn table(&self) -> &ListenerTable {
        &self.registration.table
    }

    /// Returns the address that the socket is bound to.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Accepts a connection, but waits while the table is on [`Sharing::Standby`]. Cancel safe.
    ///
    /// An IPv4 client of a dual-stack listener gets its IPv4 address, not the IPv4-mapped one (RFC
    /// 4291, section 2.5.5.2), so that policies, limits and logs see one spelling.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let table = self.table();
        loop {
            // Checked at every poll, because standby can begin while this waits for a connection.
            let accepting = poll_fn(|context| {
                if *table.0.sharing.borrow() == Sharing::Standby {
                    return Poll::Ready(None);
                }
                self.socket.poll_accept(context).map(Some)
            });

            if let Some(accepted) = accepting.await {
                let (socket, mut from) = accepted?;
                from.set_ip(from.ip().to_canonical());
                return Ok((socket, from));
            }
            table.wait_for(|sharing| *sharing != Sharing::Standby).await;
        }
    }

    /// Returns the socket, which is no longer exported. Call
    /// [`ListenerTable::wait_until_exclusive`] before changing it.
    pub async fn into_std(self) -> io::Result<(SocketKey, std::net::TcpListener)> {
        let table = self.table().clone();
        drop(self.registration);

        // Later exports do not find the socket, but an earlier one may still be sending it.
        drop(table.0.exports.write().await);
        let socket = Arc::into_inner(self.socket).ok_or(io::ErrorKind::ResourceBusy)?;

        Ok((self.key, socket.into_std()?))
    }
}

/// Keeps a socket in its table until it is dropped.
#[derive(Debug)]
struct Registration {
    table: ListenerTable,
    id: SocketId,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.table.0.sockets.lock().bound.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures_util::FutureExt;

    use super::*;

    const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    fn bind(table: &ListenerTable, address: SocketAddr) -> Listener {
        table.bind("test", address, |_| Ok(())).unwrap()
    }

    /// Returns the table of a process that has inherited the sockets of `table`.
    async fn successor_of(table: &ListenerTable) -> ListenerTable {
        let successor = ListenerTable::default();
        for (key, socket) in &table.export(SocketId::default()).await.sockets {
            let copy = SockRef::from(&**socket).try_clone().unwrap();
            successor.inherit(key.clone(), copy.into());
        }
        successor
    }

    #[tokio::test]
    async fn successor_accepts_the_connections_that_were_already_waiting() {
        let mut listener = bind(&ListenerTable::default(), ANY_PORT);
        let address = listener.local_addr().unwrap();

        for requested in [ANY_PORT, address, address] {
            let client = TcpStream::connect(address).await.unwrap();
            let successor = successor_of(listener.table()).await;
            drop(listener);

            let for_another_purpose = successor.bind("other", address, |_| Ok(()));
            assert_eq!(
                for_another_purpose.unwrap_err().kind(),
                io::ErrorKind::AddrInUse
            );

            listener = bind(&successor, requested);
            let (_, from) = listener.accept().await.unwrap();
            assert_eq!(from, client.local_addr().unwrap());
        }
    }

    #[tokio::test]
    async fn export_lists_only_open_sockets_that_are_new() {
        let table = ListenerTable::default();
        let _first = bind(&table, ANY_PORT);
        let next = table.export(SocketId::default()).await.next;

        let second = bind(&table, ANY_PORT);
        assert_eq!(table.export(SocketId::default()).await.sockets.len(), 2);
        assert_eq!(table.export(next).await.sockets.len(), 1);

        drop(second);
        assert_eq!(table.export(SocketId::default()).await.sockets.len(), 1);
        assert_eq!(table.export(next).await.sockets.len(), 0);
    }

    #[tokio::test]
    async fn into_std_waits_for_an_export_that_has_the_socket() {
        let table = ListenerTable::default();
        let listener = bind(&table, ANY_PORT);
        let exported = table.export(SocketId::default()).await;

        let mut taking = Box::pin(listener.into_std());
        assert!(taking.as_mut().now_or_never().is_none());

        drop(exported);
        taking.await.unwrap();
    }

    #[tokio::test]
    async fn standby_leaves_connections_in_the_queue() {
        let table = ListenerTable::default();
        let listener = bind(&table, ANY_PORT);
        table.set_sharing(Sharing::Standby);
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await;

        let mut accepting = Box::pin(listener.accept());
        assert!(accepting.as_mut().now_or_never().is_none());

        table.set_sharing(Sharing::Shared);
        accepting.await.unwrap();
    }
}
