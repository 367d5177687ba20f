//! Which members hear each other: every member pings every other, and keeps the results in one table.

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

/// Time between two pings to a member.
const PING_EVERY: Duration = Duration::from_millis(500);
/// How long a ping may take.
const PING_DEADLINE: Duration = Duration::from_secs(1);

/// Pings until the member stops.
pub(crate) async fn run(member: Arc<Member>) {
    let pings = TaskTracker::new();
    let mut tick = interval(PING_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while member.stop.run_until_cancelled(tick.tick()).await.is_some() {
        // Pings of a stopped member would make the others believe that it takes part.
        if matches!(member.standing(), Standing::Stopped(_)) {
            continue;
        }
        let seats = member.roster().seats;
        let others = seats.keys().copied().filter(|peer| *peer != member.me()).collect();
        // At most one ping per member is on its way, so their number is bounded by the group's size.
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

/// Asks a member what it knows; `None` when it did not answer in time, or refused, or was revoked.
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

/// Whether a call failed because no process listens at the port.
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
