//! Schedules authorization code exchanges, so that invalid codes can neither overload the identity
//! provider nor lock out valid sign-ins.
//!
//! Only the provider can tell a valid code from an invalid one, so a rate limit would reject both
//! alike. Exchanges wait instead. Each passes three FIFO semaphores: its connection's, its
//! address's and the global one. A flood therefore queues behind itself, and delays another client
//! by one turn per connection that it keeps busy. An exchange that has started is never
//! interrupted.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{sleep, timeout},
};
use warren_core::limits::{
    keyed_rate_limit::RateLimit, preauth_admission::client_source_address, weak_map::WeakMap,
};
use warren_net::preauth_pool::Pool;

use super::{
    attempt::{ATTEMPT_LIFETIME, SignInAttempt},
    error::SignInError,
};
use crate::timeouts::SsoTimeouts;

const MAX_EXCHANGES: usize = 32;
const MAX_EXCHANGES_PER_ADDRESS: usize = 8;
/// Maximum number of authorization code exchanges that may wait. Beyond it, the source address with
/// the most waiting exchanges loses its oldest one.
const MAX_WAITING: usize = 4_096;

/// The semaphore permits that an authorization code exchange holds while it runs.
pub(super) type ExchangePermit = Arc<[OwnedSemaphorePermit; 3]>;

#[derive(Debug)]
pub(super) struct ExchangeQueue {
    /// The `state` values of the sign-in attempts that have already exchanged an authorization
    /// code. The oldest are forgotten under load, but the provider accepts a code only once.
    used_attempts: Mutex<RateLimit<String>>,
    waiting: Pool,
    connections: Mutex<WeakMap<SocketAddr, Semaphore>>,
    addresses: Mutex<WeakMap<IpAddr, Semaphore>>,
    global: Arc<Semaphore>,
    timeouts: SsoTimeouts,
}

impl ExchangeQueue {
    pub(super) fn new() -> Self {
        Self {
            used_attempts: Mutex::new(RateLimit::new(ATTEMPT_LIFETIME, 1)),
            waiting: Pool::new(MAX_WAITING),
            connections: Mutex::default(),
            addresses: Mutex::default(),
            global: Arc::new(Semaphore::new(MAX_EXCHANGES)),
            timeouts: SsoTimeouts::DEFAULT,
        }
    }

    /// Waits until the client at `remote_addr` may exchange an authorization code. Each sign-in
    /// attempt gets only one exchange.
    ///
    /// Fails if the attempt was already used, the wait times out or the client is evicted from the
    /// queue. The attempt counts as used only once this succeeds, so a client can retry after an
    /// interrupted wait.
    pub(super) async fn acquire(
        &self,
        attempt: &SignInAttempt,
        remote_addr: SocketAddr,
    ) -> Result<ExchangePermit, SignInError> {
        let mut ticket = self.waiting.admit(remote_addr.ip());
        let connection = self
            .connections
            .lock()
            .get_or_insert(remote_addr, Semaphore::new(1));
        let source = client_source_address(remote_addr.ip());
        let address = self
            .addresses
            .lock()
            .get_or_insert(source, Semaphore::new(MAX_EXCHANGES_PER_ADDRESS));

        let permits = async {
            let connection = connection.acquire_owned().await.ok()?;
            let address = address.acquire_owned().await.ok()?;
            let global = self.global.clone().acquire_owned().await.ok()?;
            Some(Arc::new([connection, address, global]))
        };
        let permits = tokio::select! {
            permits = timeout(self.timeouts.exchange_wait, permits) => permits.ok().flatten(),
            () = ticket.evicted() => None,
        };
        let permits = permits.ok_or(SignInError::Overloaded)?;

        if !self
            .used_attempts
            .lock()
            .admit(attempt.state(), Instant::now())
        {
            return Err(SignInError::InvalidState);
        }

        // Without a minimum time per permit, codes that fail quickly could flood the identity provider.
        let held = permits.clone();
        let min_time = self.timeouts.min_exchange_time;
        tokio::spawn(async move {
            sleep(min_time).await;
            drop(held);
        });

        Ok(permits)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    fn client(host: u8, port: u16) -> SocketAddr {
        ([192, 0, 2, host], port).into()
    }

    /// Queues one exchange per client, each of which ends at once. Returns a count of those that
    /// have run.
    async fn flood(
        queue: &Arc<ExchangeQueue>,
        clients: impl Iterator<Item = SocketAddr>,
    ) -> Arc<AtomicUsize> {
        let exchanges = Arc::new(AtomicUsize::new(0));
        for remote_addr in clients {
            let queue = queue.clone();
            let exchanges = exchanges.clone();
            tokio::spawn(async move {
                if queue
                    .acquire(&SignInAttempt::new(), remote_addr)
                    .await
                    .is_ok()
                {
                    exchanges.fetch_add(1, SeqCst);
                }
            });
        }
        sleep(SsoTimeouts::DEFAULT.min_exchange_time / 2).await;
        exchanges
    }

    #[tokio::test(start_paused = true)]
    async fn flood_delays_other_connection_by_one_turn_per_flooding_connection() {
        let queue = Arc::new(ExchangeQueue::new());
        let exchanges = flood(&queue, (0..5_000).map(|n| client(1, n % 50))).await;
        queue
            .acquire(&SignInAttempt::new(), client(1, 50))
            .await
            .unwrap();
        assert!(exchanges.load(SeqCst) <= 50 + MAX_EXCHANGES_PER_ADDRESS);
    }

    #[tokio::test(start_paused = true)]
    async fn flood_does_not_delay_other_address() {
        let queue = Arc::new(ExchangeQueue::new());
        let exchanges = flood(&queue, (0..5_000).map(|port| client(1, port))).await;
        queue
            .acquire(&SignInAttempt::new(), client(2, 1))
            .await
            .unwrap();
        assert_eq!(exchanges.load(SeqCst), MAX_EXCHANGES_PER_ADDRESS);
    }

    #[tokio::test(start_paused = true)]
    async fn total_rate_is_bounded_even_if_exchanges_end_at_once() {
        let queue = Arc::new(ExchangeQueue::new());
        let exchanges = flood(&queue, (0..=255).map(|host| client(host, 1))).await;
        assert_eq!(exchanges.load(SeqCst), MAX_EXCHANGES);
        sleep(SsoTimeouts::DEFAULT.min_exchange_time).await;
        assert_eq!(exchanges.load(SeqCst), 2 * MAX_EXCHANGES);
    }

    #[tokio::test(start_paused = true)]
    async fn interrupted_wait_does_not_use_the_attempt() {
        let queue = ExchangeQueue::new();
        let attempt = SignInAttempt::new();
        let running = queue
            .acquire(&SignInAttempt::new(), client(1, 1))
            .await
            .unwrap();
        assert!(
            timeout(
                SsoTimeouts::DEFAULT.exchange_wait / 2,
                queue.acquire(&attempt, client(1, 1))
            )
            .await
            .is_err()
        );
        assert!(matches!(
            queue.acquire(&attempt, client(1, 1)).await,
            Err(SignInError::Overloaded)
        ));
        drop(running);
        queue.acquire(&attempt, client(1, 1)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn attempt_gets_only_one_exchange() {
        let queue = ExchangeQueue::new();
        let attempt = SignInAttempt::new();
        queue.acquire(&attempt, client(1, 1)).await.unwrap();
        assert!(matches!(
            queue.acquire(&attempt, client(1, 2)).await,
            Err(SignInError::InvalidState)
        ));
    }
}
