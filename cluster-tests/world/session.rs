//! One caller's session, as the gateway's dispatch keeps it.

use warren_core::id::{AgentId, Name};

use super::{
    queue::Ms,
    tunnel::{OpenResult, TunnelId},
};

pub(crate) const MAX_RETRIES: usize = 2;
pub(crate) const RETRY_DEADLINE: Ms = 8_000;
pub(crate) const MEMBER_WAIT_TIMEOUT: Ms = 5_000;
pub(crate) const OPEN_TIMEOUT: Ms = 6_500;

#[derive(Debug)]
pub(crate) struct SimSession {
    pub(crate) gateway: usize,
    pub(crate) gateway_boot: u32,
    pub(crate) resource: Name,
    pub(crate) caller: u64,
    /// Whether the caller sends first: then a lost open may have reached the target.
    pub(crate) sends_first: bool,
    pub(crate) started_at: Ms,
    pub(crate) tried: Vec<AgentId>,
    /// Members through which the target could not be reached.
    pub(crate) missed: Vec<AgentId>,
    /// The open in progress.
    pub(crate) attempt: Option<Attempt>,
    pub(crate) outcome: Option<SessionOutcome>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempt {
    pub(crate) tunnel: TunnelId,
    pub(crate) number: usize,
    pub(crate) started_at: Ms,
}

/// Why an open failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenFailure {
    Rejected(OpenResult),
    TunnelLost,
    TimedOut,
}

/// The result of opening a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionOutcome {
    Open,
    NoMember,
    /// The last attempt failed. `exhausted` means that the failure was retryable but no retries
    /// were left.
    Failed {
        failed: OpenFailure,
        exhausted: bool,
    },
    /// The gateway died.
    GatewayDied,
}

impl OpenFailure {
    /// Whether no byte of the caller can have reached a target.
    pub(crate) fn may_retry(self, sends_first: bool) -> bool {
        match self {
            Self::Rejected(_) => true,
            Self::TunnelLost | Self::TimedOut => !sends_first,
        }
    }

    pub(crate) fn is_members_fault(self) -> bool {
        matches!(
            self,
            Self::Rejected(OpenResult::Internal) | Self::TunnelLost | Self::TimedOut
        )
    }

    pub(crate) fn is_targets_fault(self) -> bool {
        self == Self::Rejected(OpenResult::Refused)
    }
}
