//! Pings every peer periodically and records the results in the peer table.

use std::{error::Error, io, sync::Arc, time::Duration};

use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::task::TaskTracker;
use tonic::{Request, Status};
use warren_api::v1;
use warren_core::id::AgentId;

use crate::{
    member::{Member, Standing},
    peer_table::Said,
    raft::Seat,
};

/// Time between two pings to the same peer.
const PING_EVERY: Duration = Duration::from_millis(500);
/// Timeout for a periodic ping.
const PING_DEADLINE: Duration = Duration::from_secs(1);

/// Pings all peers until the member stops.
pub(crate) async fn run(member: Arc<Member>) {
    let pings = TaskTracker::new();
    let mut tick = interval(PING_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while member.stop.run_until_cancelled(tick.tick()).await.is_some() {
        // A stopped member must not look alive to its peers.
        if matches!(member.standing(), Standing::Stopped(_)) {
            continue;
        }
        let seats = member.roster().seats;
        let others = seats.keys().copied().filter(|peer| *peer != member.me()).collect();
        // Each peer has at most one ping in flight, so the group's size bounds the number of tasks.
        for peer in member.watched.due(&others, Instant::now()) {
            let Some(seat) = seats.get(&peer).cloned() else { continue };
            let member = member.clone();
            pings.spawn(async move {
                let asked = ping(&member, peer, &seat, PING_DEADLINE);
                let answer = member.stop.run_until_cancelled(asked).await.flatten();
                let now = Instant::now();
                match answer {
                    Some(answer) => {
                        member.watched.answered(peer, Said::read(&answer), now);
                    }
                    None => member.watched.missed(peer, now),
                }
            });
        }
    }
    pings.close();
    pings.wait().await;
}

/// Pings one peer. Returns `None` if the peer is revoked, or if the RPC fails or times out.
pub(crate) async fn ping(
    member: &Member,
    peer: AgentId,
    seat: &Seat,
    deadline: Duration,
) -> Option<v1::PingResponse> {
    if member.trust.is_revoked(peer) {
        return None;
    }
    let mut client = member.pool.client(peer, &seat.address);
    let envelope = member.pool.envelope(peer, member.log.mark(), seat.log);
    let mut request = Request::new(v1::PingRequest { envelope });
    request.set_timeout(deadline);
    let answer = timeout(deadline, client.ping(request)).await;
    member.pool.outcome(peer, matches!(answer, Ok(Ok(_))));
    match answer {
        Ok(Ok(answer)) => Some(answer.into_inner()),
        Ok(Err(status)) => {
            member.trust.heed(peer, &status, member.log.mark().epoch);
            if is_refusal(&status) {
                member.watched.refused(peer);
            }
            tracing::debug!(%peer, error = status.message(), "peer ping failed");
            None
        }
        Err(_) => None,
    }
}

/// Returns whether an RPC failed because no process listens on the peer's port.
fn is_refusal(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        {
            return true;
        }
        cause = error.source();
    }
    false
}
