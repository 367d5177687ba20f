//! The edits that a gateway makes by itself.

use warren_core::group::state::Declarations;

use super::{AutomaticEdit, GroupController, Now, Task, WRITE_INTERVAL_MS};

impl GroupController {
    /// Returns the edit that creates a declared resource, or gives ports to the resources without
    /// one.
    pub fn automatic_edit(&self) -> Option<AutomaticEdit> {
        // In a config that lacks changes, an existing resource can look missing. Creating it again
        // could cause a conflict in the merge.
        if !self.is_saved() || self.awaits_report() {
            return None;
        }

        self.declared_resource()
            .or_else(|| self.resources_without_port())
    }

    /// Ends a [`Task::Edit`].
    pub fn finish_automatic_edit(&mut self, has_changed_config: bool, now: Now) {
        if has_changed_config {
            self.edits.succeed(now.ms + WRITE_INTERVAL_MS);
        } else {
            self.edits.fail(now.ms);
        }
    }

    pub(super) fn next_automatic_edit(&mut self, now: Now) -> Option<Task> {
        if !self.edits.is_ready(now.ms) || self.automatic_edit().is_none() {
            return None;
        }
        self.edits.try_start(now.ms).then_some(Task::Edit)
    }

    fn declared_resource(&self) -> Option<AutomaticEdit> {
        // A declaration is relative to the config that its agent has.
        let is_in_sync = self
            .working_members()
            .any(|(_, report)| report.replicated_config == self.config.version());
        if !is_in_sync {
            return None;
        }

        let members = &self.roster.site.membership.members;
        let declarations = Declarations {
            config: self.config.latest(),
            members: members.values().map(|member| &member.attributes).collect(),
        };

        members
            .iter()
            .filter(|(agent, _)| !self.surroundings.revoked.contains(agent))
            .find_map(|(agent, member)| {
                let declaration = member.attributes.quick_start.as_ref()?;
                Some(AutomaticEdit {
                    declared_by: Some(*agent),
                    settings: vec![declarations.setting_for(declaration, member.declared_at)?],
                })
            })
    }

    fn resources_without_port(&self) -> Option<AutomaticEdit> {
        // Only an operator may resolve a conflict. Including such an entry would fail the whole
        // edit, and keep the other resources from getting ports.
        let settings: Vec<_> = self
            .config
            .latest()
            .entries()
            .filter(|entry| !entry.is_in_conflict)
            .map(|entry| &entry.setting)
            .filter(|setting| {
                setting.as_resource().is_some_and(|(_, known)| {
                    known.listen.port == 0 && !known.resource.is_port_closed()
                })
            })
            .cloned()
            .collect();

        (!settings.is_empty()).then_some(AutomaticEdit {
            declared_by: None,
            settings,
        })
    }
}
