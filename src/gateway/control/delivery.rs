//! Paces the requests that carry a config to one agent, or from it.

use warren_core::{
    group::{signed_config::ConfigVersion, state::AppliedProposal, timing::millis},
    limits::backoff::Backoff,
};

/// How long to wait for the report that follows a successful install, and for the response of one
/// agent before another is asked too.
const RESPONSE_TIMEOUT_MS: u64 = 1_000;

/// The response to a [`Task::Install`](crate::Task::Install).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InstallResult {
    Applied(AppliedProposal),
    /// The group rejected the update, for this reason.
    Rejected(String),
    /// There was no decision.
    Failed,
}

/// Allows one request at a time, with exponential backoff after failures.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Pacer {
    started_ms: Option<u64>,
    not_before_ms: u64,
    pub(crate) failures: u32,
}

/// The state of the exchange with one connected agent.
#[derive(Debug, Default)]
pub(crate) struct AgentLink {
    pub(crate) arrival: u64,
    /// Whether the gateway's config has included the agent's at some time since it connected. Until
    /// then, the gateway's access rules may be older than the agent's, so it gets no sessions.
    pub(crate) is_routable: bool,
    /// Since when the agent has reported a config that the gateway's is not known to include.
    pub(crate) unknown_since_ms: Option<u64>,
    pub(crate) fetch: Pacer,
    pub(crate) install: Pacer,
    last_install: LastInstall,
    /// Whether the last update was rejected, so that the next one has every entry.
    pub(crate) needs_all_entries: bool,
}

/// The install that was last sent to an agent.
#[derive(Debug, Default)]
struct LastInstall {
    version: ConfigVersion,
    /// Whether the group had the config afterward.
    was_applied: bool,
    /// It bypassed the group, so it says nothing about the other members.
    was_catch_up: bool,
}

impl Pacer {
    const fn is_running(&self) -> bool {
        self.started_ms.is_some()
    }

    pub(crate) const fn is_ready(&self, now_ms: u64) -> bool {
        !self.is_running() && now_ms >= self.not_before_ms
    }

    /// Starts a request, regardless of the backoff.
    const fn start(&mut self, now_ms: u64) {
        self.started_ms = Some(now_ms);
    }

    /// Starts a request if one is allowed now.
    pub(crate) const fn try_start(&mut self, now_ms: u64) -> bool {
        let is_ready = self.is_ready(now_ms);
        if is_ready {
            self.start(now_ms);
        }
        is_ready
    }

    pub(crate) fn succeed(&mut self, not_before_ms: u64) {
        *self = Self {
            not_before_ms,
            ..Self::default()
        };
    }

    /// Like [`Self::succeed`], but the next failure continues the backoff.
    pub(crate) const fn succeed_partly(&mut self, not_before_ms: u64) {
        self.started_ms = None;
        self.not_before_ms = not_before_ms;
    }

    pub(crate) fn fail(&mut self, now_ms: u64) {
        let delay_ms = millis(Backoff::STANDARD.ceiling(self.failures));
        *self = Self {
            started_ms: None,
            not_before_ms: now_ms + delay_ms,
            failures: self.failures.saturating_add(1),
        };
    }
}

impl AgentLink {
    /// Returns whether `version` may be sent to this agent now. A new config need not wait for the
    /// backoff of an older one.
    pub(crate) fn may_install(&self, version: ConfigVersion, now_ms: u64) -> bool {
        if version == self.last_install.version {
            self.install.is_ready(now_ms)
        } else {
            !self.install.is_running()
        }
    }

    /// Returns whether a request to this agent may yet deliver `version`, so that no other agent
    /// needs to be asked.
    pub(crate) fn is_installing(&self, version: ConfigVersion, now_ms: u64) -> bool {
        let last = &self.last_install;
        if last.was_catch_up {
            return false;
        }

        match self.install.started_ms {
            Some(started_ms) => now_ms < started_ms + RESPONSE_TIMEOUT_MS,
            // The response can arrive before the reports that show the config. Without this wait,
            // the config would be sent again to another member.
            None => last.was_applied && last.version == version && !self.install.is_ready(now_ms),
        }
    }

    pub(crate) const fn start_install(
        &mut self,
        version: ConfigVersion,
        is_catch_up: bool,
        now_ms: u64,
    ) {
        self.install.start(now_ms);
        self.last_install.was_catch_up = is_catch_up;
        self.last_install.version = version;
    }

    /// Returns roughly when the last install of `version` ended, or 0 if there was none. Members take
    /// turns in this order.
    pub(crate) fn turn(&self, version: ConfigVersion) -> u64 {
        if self.last_install.version == version {
            self.install.not_before_ms
        } else {
            0
        }
    }

    pub(crate) fn finish_install(&mut self, result: &InstallResult, now_ms: u64) {
        self.last_install.was_applied = matches!(result, InstallResult::Applied(_));
        // The update was relative to the agent's last report, which may not match what the group
        // holds. A complete update does not depend on that.
        self.needs_all_entries = matches!(result, InstallResult::Rejected(_));

        if self.last_install.was_applied {
            self.install.succeed(now_ms + RESPONSE_TIMEOUT_MS)
        } else {
            self.install.fail(now_ms)
        }
    }
}
