//! Dials and accepts bulk connections. The state machine decides how many there are, and what they
//! carry.

use std::{future::pending, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing::{debug, warn};
use warren_core::{limits::backoff::Backoff, message_formatting::error_chain};
use warren_net::{dial::DialError, tls::TlsStream};

use super::{Bundles, NegotiatedTunnel, SharedBundle, TunnelClosed, TunnelHandle, attach_tunnel};
use crate::{dial::DialedStream, frame::Hello, machine::BulkCounts, metrics};

const BACKOFF: Backoff = Backoff::from_millis(0, 200, 30_000);
/// A connection that closes sooner counts as a failed attempt.
const MIN_UPTIME: Duration = Duration::from_secs(5);
/// The number of consecutive failures at which a warning is logged.
const FAILURES_BEFORE_WARNING: u32 = 5;

/// Why a bulk connection could not be established.
#[derive(Debug, thiserror::Error)]
enum BulkDialError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Closed(#[from] TunnelClosed),
    #[error("the connection reached a different gateway process than the tunnel")]
    OtherPeer,
}

/// What it takes to add a bulk connection to one bundle.
struct BulkDialer<'a, F> {
    bundles: &'a Bundles,
    shared: &'a Arc<SharedBundle>,
    hello: Hello,
    peer: Hello,
    dial: F,
}

impl Bundles {
    /// Opens bulk connections to the peer of `tunnel` whenever either side needs them. `dial` must
    /// connect and authenticate as it did for the tunnel. Poll this for as long as the tunnel is
    /// open. The connections close on their own.
    pub async fn dial_bulk_connections<F, D>(&self, tunnel: &TunnelHandle, dial: F) -> !
    where
        F: Fn() -> D,
        D: Future<Output = Result<DialedStream, DialError>>,
    {
        let shared = &tunnel.shared;
        let hellos = {
            let state = shared.state.lock();
            match state.bundle.tunnel(tunnel.signals.key) {
                Some(tunnel) if tunnel.supports_bulk() => {
                    tunnel.peer().map(|peer| (tunnel.bulk_hello(), *peer))
                }
                _ => None,
            }
        };
        let Some((hello, peer)) = hellos else {
            pending().await
        };

        // One tunnel dials for its whole bundle.
        let _turn = shared.bulk_dialer.lock().await;
        let mut counts = {
            let mut state = shared.state.lock();
            let current = state.bundle.bulk_counts();
            state
                .bulk_counts
                .insert(watch::Sender::new(current))
                .subscribe()
        };

        let dialer = BulkDialer {
            bundles: self,
            shared,
            hello,
            peer,
            dial,
        };
        let mut slots = FuturesUnordered::new();
        loop {
            let wanted = counts.borrow_and_update().wanted;
            for index in slots.len()..wanted {
                slots.push(Box::pin(dialer.run_slot(index, counts.clone())));
            }
            tokio::select! {
                Ok(()) = counts.changed() => {}
                Some(()) = slots.next() => {}
                else => pending().await,
            }
        }
    }

    /// Runs a bulk connection that a peer has opened, until it closes. Drops it if the peer process
    /// has no tunnel. `peer_id` is the same as for [`Self::join`].
    pub async fn serve_bulk_connection(
        &self,
        peer_id: u64,
        negotiated: NegotiatedTunnel<TlsStream>,
    ) {
        match self.find(peer_id, negotiated.peer.process()) {
            Some(shared) => drop(spawn_connection(&shared, negotiated).await),
            None => debug!("bulk connection rejected: the peer has no tunnel"),
        }
    }
}

impl<F, D> BulkDialer<'_, F>
where
    F: Fn() -> D,
    D: Future<Output = Result<DialedStream, DialError>>,
{
    /// Keeps one connection open while more than `index` are wanted. The first slot tries alone, so
    /// that a path that refuses connections sees one at a time.
    async fn run_slot(&self, index: usize, mut counts: watch::Receiver<BulkCounts>) {
        let mut backoff = BACKOFF;
        let mut failures = 0;
        while counts
            .wait_for(|counts| is_slot_wanted(index, counts))
            .await
            .is_ok()
        {
            match self.dial_and_run().await {
                Ok(()) => {
                    backoff = BACKOFF;
                    failures = 0;
                }
                Err(error) => {
                    metrics::record_bulk_failure();
                    failures += 1;
                    let error = error_chain(&error);
                    if index == 0 && failures == FAILURES_BEFORE_WARNING {
                        warn!(
                            error,
                            "failed to open a bulk connection; large transfers may be slow"
                        );
                    } else {
                        debug!(index, error, "failed to open a bulk connection, retrying");
                    }
                    sleep(backoff.next_delay(rand::random())).await;
                }
            }
        }
    }

    async fn dial_and_run(&self) -> Result<(), BulkDialError> {
        let dialed = (self.dial)().await?;
        let negotiated = self
            .bundles
            .handshake(dialed.stream, dialed.read_buf, self.hello)
            .await?;
        if (negotiated.peer.gateway_id, negotiated.peer.process())
            != (self.peer.gateway_id, self.peer.process())
        {
            return Err(BulkDialError::OtherPeer);
        }
        let opened_at = Instant::now();
        match spawn_connection(self.shared, negotiated.with_socket_features()).await {
            Ok(closed) if opened_at.elapsed() < MIN_UPTIME => Err(closed.into()),
            _ => Ok(()),
        }
    }
}

/// Returns whether the slot `index` should dial now.
fn is_slot_wanted(index: usize, counts: &BulkCounts) -> bool {
    index < counts.wanted && counts.open < counts.wanted && (index == 0 || counts.open > 0)
}

fn spawn_connection(
    shared: &Arc<SharedBundle>,
    negotiated: NegotiatedTunnel<TlsStream>,
) -> tokio::task::JoinHandle<TunnelClosed> {
    let NegotiatedTunnel {
        wire,
        tunnel,
        frames,
        ..
    } = negotiated;
    // The accepting side has not set the options yet. Without them, the connection is only slower.
    let _ = crate::dial::configure_socket(wire.socket());
    let (_, driver) = attach_tunnel(shared, tunnel, wire, frames);

    tokio::spawn(async move {
        debug!("bulk connection established");
        metrics::add_bulk_connections(1.0);
        let closed = driver.into_task().await;
        metrics::add_bulk_connections(-1.0);
        debug!(reason = %closed.reason, detail = closed.detail, by_peer = closed.by_peer, "bulk connection closed");
        closed
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bytes::Bytes;
    use futures_util::future::join_all;
    use tokio::{io::duplex, time::timeout};

    use super::*;
    use crate::{
        machine::{Config, TunnelRole},
        memory_budget::Budget,
    };

    #[tokio::test]
    async fn failed_dial_is_repeated_soon_by_one_slot() {
        let attempts = Cell::new(0);
        tokio::time::pause();
        let hello = Hello::new(1, 1, 0);
        let budget = Budget::default();
        let role = TunnelRole::Agent;
        let (tunnel, _driver) = crate::connection::run(
            duplex(1).0,
            Bytes::new(),
            role,
            Config::default(),
            hello,
            &budget,
        );
        let dial = || {
            attempts.set(attempts.get() + 1);
            async { Err::<DialedStream, _>(DialError::Url { url: String::new() }) }
        };
        let bundles = &Bundles::new(role, Config::default(), budget);
        let dialer = BulkDialer {
            bundles,
            shared: &tunnel.shared,
            hello,
            peer: hello,
            dial,
        };
        let counts = watch::Sender::new(BulkCounts { wanted: 8, open: 0 });
        let mut slots = join_all((0..8).map(|index| dialer.run_slot(index, counts.subscribe())));
        let _ = timeout(Duration::from_secs(300), &mut slots).await;
        // Eight slots would make about 200 attempts.
        assert!((10..100).contains(&attempts.get()), "{}", attempts.get());
    }
}
