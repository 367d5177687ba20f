//! Tracks whether the agent is ready for traffic and, if it is not, why.

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use warren_core::group_view::GroupView;

use crate::{membership_task::is_member, uplink::UplinkStatus};

/// The conditions that determine whether the agent is ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Number of verified tunnels.
    pub tunnels: usize,
    /// The agent is a member of its group and has applied its config.
    pub is_member: bool,
    pub draining: bool,
    /// A gateway reported that this agent has been revoked.
    pub revoked: bool,
    /// There is no tunnel, and the outbound proxy rejects connections to the gateway.
    pub proxy_rejected: bool,
}

impl Readiness {
    /// Returns whether the agent is ready.
    ///
    /// The agent needs either a verified tunnel or membership in its group, so that a rollout does not wait
    /// for an unreachable gateway and traffic does not wait for quorum. It is never ready while it is
    /// draining, revoked or rejected by the outbound proxy.
    pub const fn is_ready(&self) -> bool {
        !self.draining && !self.revoked && !self.proxy_rejected && (self.tunnels > 0 || self.is_member)
    }

    /// Returns the reasons why the agent is not ready, or nothing if it is ready.
    pub fn not_ready_reasons(&self) -> Vec<&'static str> {
        let reasons = [
            (self.draining, "draining"),
            (self.revoked, "the agent has been revoked"),
            (self.proxy_rejected, "the proxy rejected the connection to the gateway"),
            (
                self.tunnels == 0 && !self.is_member,
                "no tunnel is established and the agent has not joined its group",
            ),
        ];
        reasons.into_iter().filter(|(applies, _)| *applies).map(|(_, reason)| reason).collect()
    }
}

/// Maintains the current [`Readiness`]. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct ReadinessTracker(watch::Sender<Readiness>);

impl ReadinessTracker {
    pub(super) fn subscribe(&self) -> watch::Receiver<Readiness> {
        self.0.subscribe()
    }

    pub(super) fn set_draining(&self) {
        self.0.send_modify(|readiness| readiness.draining = true);
    }

    /// Updates readiness from tunnel status and group membership until `stop` is canceled.
    pub(super) async fn run(
        self,
        mut views: watch::Receiver<Arc<GroupView>>,
        mut uplink: watch::Receiver<UplinkStatus>,
        stop: CancellationToken,
    ) {
        loop {
            let UplinkStatus { verified, revoked, proxy_rejected } = *uplink.borrow_and_update();
            let is_member = is_member(&views.borrow_and_update());
            self.0.send_if_modified(|readiness| {
                let proxy_rejected = proxy_rejected && verified == 0;
                let updated =
                    Readiness { tunnels: verified, is_member, revoked, proxy_rejected, ..*readiness };
                std::mem::replace(readiness, updated) != updated
            });
            tokio::select! {
                () = stop.cancelled() => return,
                Ok(()) = views.changed() => {}
                // Once the uplink has ended, its last status remains valid.
                Ok(()) = uplink.changed() => {}
                else => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunnel_or_membership_makes_agent_ready() {
        let nothing = Readiness::default();
        assert!(!nothing.is_ready());
        assert_eq!(
            nothing.not_ready_reasons(),
            ["no tunnel is established and the agent has not joined its group"]
        );
        let tunnel = Readiness { tunnels: 1, ..nothing };
        let member = Readiness { is_member: true, ..nothing };
        assert!(tunnel.is_ready() && member.is_ready() && member.not_ready_reasons().is_empty());
        assert!(!Readiness { draining: true, ..tunnel }.is_ready());
        assert!(!Readiness { proxy_rejected: true, ..member }.is_ready());
        assert_eq!(Readiness { revoked: true, ..member }.not_ready_reasons().len(), 1);
    }
}
