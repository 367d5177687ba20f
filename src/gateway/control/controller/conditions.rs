//! The conditions that a controller reports for its group.

use warren_core::{
    condition::ConditionKind,
    group::{epoch_grant::GrantReason, signed_config::SettingKey},
    message_formatting::join,
};

use super::{CONDITION_DELAY_MS, GroupController, Now};
use crate::report::reports;

impl GroupController {
    /// Returns each condition that the controller is responsible for, with its detail if it is
    /// raised.
    pub fn conditions(&self, now: Now) -> [(ConditionKind, Option<String>); 5] {
        [
            (ConditionKind::ConfigPending, self.describe_pending(now)),
            (ConditionKind::ConfigRolledBack, self.describe_rollback(now)),
            (
                ConditionKind::ConfigUnconfirmed,
                self.awaits_report().then(String::new),
            ),
            (ConditionKind::ConfigConflict, self.describe_conflicts()),
            (ConditionKind::LogHoldersOffline, self.offline_log_holders()),
        ]
    }

    fn describe_pending(&self, now: Now) -> Option<String> {
        let since_ms = self.distribution.pending_since_ms?;

        // The delay hides the time that an install normally takes. If no member can install the
        // config, there is nothing to wait for.
        let is_within_reach =
            self.working_members().next().is_some() || self.surroundings.has_member_at_peer;
        if is_within_reach && now.ms < since_ms + CONDITION_DELAY_MS {
            return None;
        }
        Some(self.rejection().to_owned())
    }

    fn describe_rollback(&self, now: Now) -> Option<String> {
        if self.store.is_behind
            && let Some(since_ms) = self.store.unsaved_since_ms
            && now.ms >= since_ms + CONDITION_DELAY_MS
        {
            return Some("the store lacks changes that the group or a gateway has".to_owned());
        }

        // A peer gateway may have recorded a position that is later than the reports here. A grant
        // waits until they have had time to catch up.
        let reason = self.roster.site.pending_grant().map(|grant| grant.reason);
        let is_certain = self.surroundings.is_standalone || reason == Some(GrantReason::Rollback);
        if is_certain && self.evidence().is_rolled_back() {
            return Some("the agents have lost committed log entries".to_owned());
        }
        None
    }

    pub(super) fn describe_conflicts(&self) -> Option<String> {
        let mut keys = self.config.conflicts().to_vec();
        // The settings of a former member have no effect, and cannot be saved.
        keys.retain(
            |key| !matches!(key, SettingKey::Agent(agent) if !self.roster.is_member(*agent)),
        );

        (!keys.is_empty()).then(|| join(&keys, ", "))
    }

    /// Names the members if none of them is connected, while new agents wait to join.
    fn offline_log_holders(&self) -> Option<String> {
        let local = &self.surroundings.local;
        let has_waiting_agent = reports(local).next().is_some();
        let has_member = self.surroundings.has_member_at_peer
            || reports(local)
                .any(|(agent, report)| report.epoch > 0 || self.roster.is_member(agent));
        if has_member || !has_waiting_agent {
            return None;
        }

        let members = &self.roster.site.membership.members;
        let holders: Vec<_> = members
            .iter()
            .filter(|(id, _)| !self.surroundings.revoked.contains(id))
            .map(|(id, member)| format!("{id} ({})", member.name))
            .collect();
        (!holders.is_empty()).then(|| holders.join(", "))
    }
}
