//! Pools of unauthenticated connections or requests, shared by the listeners of gateways and
//! agents.
//!
//! [`warren_core::limits::preauth_admission`] decides whom to evict. This module notifies the
//! evicted task.

use std::{future::pending, net::IpAddr, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use warren_core::limits::preauth_admission::{Admission, EntryId};

use crate::descriptors::open_file_limit;

/// The number of evicted but still open connections at which [`Pool::wait_for_evicted_to_close`]
/// starts to wait.
const MAX_CLOSING: isize = 64;

/// A bounded pool that always admits a new client, by evicting another if necessary. Cheap to
/// clone.
#[derive(Debug, Clone)]
pub struct Pool(Arc<PoolInner>);

#[derive(Debug)]
struct PoolInner {
    admission: Mutex<Admission<oneshot::Sender<!>>>,
    /// The number of tickets that were evicted but not yet dropped. It is briefly negative if a
    /// drop is counted before its eviction.
    closing: watch::Sender<isize>,
}

/// A slot in a [`Pool`]. Drop it when the client has authenticated.
#[derive(Debug)]
pub struct Ticket {
    pool: Pool,
    id: EntryId,
    eviction: oneshot::Receiver<!>,
}

impl Pool {
    /// Creates a pool with `capacity` slots.
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(PoolInner {
            admission: Mutex::new(Admission::new(capacity)),
            closing: watch::Sender::new(0),
        }))
    }

    /// Creates a pool whose entries each hold a socket. On Linux, the capacity is capped at a
    /// quarter of the open file limit, so that the pool evicts before `accept` fails.
    pub fn for_sockets(capacity: usize) -> Self {
        Self::new(open_file_limit().map_or(capacity, |limit| capacity.min(limit / 4)))
    }

    /// The number of slots.
    pub fn capacity(&self) -> usize {
        self.0.admission.lock().capacity()
    }

    /// Whether no slot is in use.
    pub fn is_empty(&self) -> bool {
        self.0.admission.lock().is_empty()
    }

    /// Waits until few enough evicted connections are still open. An accept loop calls this before
    /// [`Self::admit`], so that it does not open sockets faster than evicted ones are closed.
    pub async fn wait_for_evicted_to_close(&self) {
        if *self.0.closing.borrow() >= MAX_CLOSING {
            // Cannot fail, since `self` owns the sender.
            drop(
                self.0
                    .closing
                    .subscribe()
                    .wait_for(|closing| *closing < MAX_CLOSING)
                    .await,
            );
        }
    }

    /// Takes a slot without waiting. If the pool is full, evicts the oldest ticket of the source
    /// network that holds the most.
    pub fn admit(&self, source: IpAddr) -> Ticket {
        let (sender, eviction) = oneshot::channel();
        let (id, evicted) = self.0.admission.lock().admit(source, sender);
        if evicted.is_some() {
            self.0.closing.send_modify(|closing| *closing += 1);
        }
        // Nothing is ever sent: the dropped sender is the signal.
        drop(evicted);
        Ticket {
            pool: self.clone(),
            id,
            eviction,
        }
    }
}

impl Ticket {
    /// Resolves once the ticket is evicted. The holder must then close its connection. Cancel safe.
    pub async fn evicted(&mut self) {
        if !self.eviction.is_terminated() {
            let Err(_closed) = (&mut self.eviction).await;
        }
    }

    /// Resolves if the ticket is evicted before the `authenticated` future completes. If
    /// `authenticated` completes first, the slot is freed and this future stays pending forever.
    pub async fn evicted_before(mut self, authenticated: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = authenticated => {}
            () = self.evicted() => return,
        }
        drop(self);
        pending::<()>().await;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let was_evicted = self.pool.0.admission.lock().remove(self.id).is_none();
        if was_evicted {
            self.pool.0.closing.send_modify(|closing| *closing -= 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn is_evicted(ticket: &mut Ticket) -> bool {
        ticket.evicted().now_or_never().is_some()
    }

    #[test]
    fn eviction_notifies_the_holder_and_drop_frees_the_slot() {
        let pool = Pool::new(2);
        let source = IpAddr::from([192, 0, 2, 1]);
        let mut first = pool.admit(source);
        let mut second = pool.admit(source);
        assert!(!is_evicted(&mut first));
        drop(pool.admit(source));
        assert!(is_evicted(&mut first));
        assert!(is_evicted(&mut first), "the result is repeatable");
        let _fourth = pool.admit(source);
        assert!(!is_evicted(&mut second));
    }

    #[test]
    fn accepting_waits_until_evicted_connections_are_closed() {
        let pool = Pool::new(1);
        let mut tickets: Vec<_> = (0..=MAX_CLOSING)
            .map(|_| pool.admit([192, 0, 2, 1].into()))
            .collect();
        let mut ready = Box::pin(pool.wait_for_evicted_to_close());
        assert!(ready.as_mut().now_or_never().is_none());
        tickets.remove(0);
        assert!(ready.now_or_never().is_some());
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn sockets_leave_most_file_descriptors_free() {
        assert_eq!(
            Pool::for_sockets(usize::MAX).capacity(),
            open_file_limit().unwrap() / 4
        );
    }
}
