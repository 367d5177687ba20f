//! The numeric codes in frames. A code never changes its meaning once released.

/// Declares an enum with stable `u8` codes, and an `Other` variant for codes from later versions.
macro_rules! open_codes {
    ($(#[$meta:meta])* pub enum $name:ident { $($(#[$vmeta:meta])* $variant:ident = $code:literal,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display, strum::IntoStaticStr)]
        #[strum(serialize_all = "snake_case", const_into_str)]
        pub enum $name {
            $($(#[$vmeta])* $variant,)*
            /// A code from a later version, preserved for logging.
            Other(u8),
        }

        impl $name {
            /// All named values, in code order.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The wire code of this value.
            pub const fn code(self) -> u8 {
                match self { $(Self::$variant => $code,)* Self::Other(code) => code }
            }

            /// The value for a wire code.
            pub const fn from_code(code: u8) -> Self {
                match code { $($code => Self::$variant,)* other => Self::Other(other) }
            }

            /// The name used in metrics, logs and the CLI.
            pub const fn as_str(self) -> &'static str {
                self.into_str()
            }

            /// Returns the peer's `detail`, prefixed with the numeric code if this release does not
            /// know it.
            pub(crate) fn explain(self, detail: String) -> String {
                match self {
                    Self::Other(code) => format!("unknown code {code}: {detail}"),
                    _ => detail,
                }
            }
        }
    };
}

/// A peer may skip an unknown frame whose type has this bit set.
pub(super) const SKIPPABLE: u8 = 0x80;

/// The purpose of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr, strum::VariantArray)]
#[repr(u8)]
pub enum SessionKind {
    /// Connects a caller to a target.
    Resource = 0,
    /// Carries the control RPCs.
    Control = 1,
    /// Served by the agent itself, to check that the tunnel carries data.
    Echo = 2,
    /// Carries traffic between two agents of a group. See [`crate::peer_relay`].
    Relay = 3,
}

open_codes! {
    /// The result of a request to open a session.
    pub enum OpenResult {
        Ok = 0,
        /// The target refused the connection.
        Refused = 1,
        /// The target did not respond in time.
        Timeout = 2,
        /// The target's name did not resolve.
        DnsFailed = 3,
        /// The site's config or egress policy forbids the connection.
        Denied = 4,
        /// The agent has reached a limit. Another agent may have capacity.
        Busy = 5,
        /// The agent is draining and accepts no new sessions.
        Draining = 6,
        /// The agent does not know the resource, or has not applied the required revision.
        Unknown = 7,
        /// No route to the target's network or host.
        Unreachable = 8,
        Internal = 9,
        /// The target rejected the site's account, or the agent has no password for it.
        LoginFailed = 10,
        /// The resource needs a secret, and the secret's policy forbids using it for this
        /// connection.
        SecretNotAllowed = 11,
        /// The resource has reached its own session limit, which applies to all agents together.
        MaxSessions = 12,
        /// The agent did not answer. Unlike after a rejection, early data may have reached the target.
        AgentTimeout = 13,
        /// The target closed the connection during the login, or a secret's source failed. Unlike
        /// after `LoginFailed`, a retry may succeed.
        LoginUnavailable = 14,
        /// The tunnel ended before the request reached the agent, so the target has seen nothing.
        TunnelLost = 15,
    }
}

open_codes! {
    /// Why a session was reset.
    pub enum ResetReason {
        /// The caller closed or reset its connection.
        CallerDisconnected = 0,
        /// The target closed or reset its connection.
        TargetReset = 1,
        /// The session's tunnel broke.
        TunnelLost = 2,
        /// The session was still open at the end of a drain.
        Draining = 3,
        /// A size limit was exceeded.
        Overflow = 4,
        /// The peer does not know the session.
        Unknown = 5,
        Internal = 6,
        /// Access was taken away: that of the caller, of the agent, or to the target.
        Revoked = 7,
        /// The agent or the resource was disabled.
        Disabled = 8,
        /// The peer's process has restarted and does not know the session.
        PeerRestarted = 9,
        /// An operator terminated the session.
        Terminated = 10,
        /// The session was closed between transactions, and all of its data has been delivered.
        /// Only the client has not closed its side.
        Retired = 11,
        /// The session's compressed data could not be decoded.
        CorruptData = 12,
        /// The gateway gave up on a caller that had stopped reading.
        CallerStalled = 13,
    }
}

open_codes! {
    /// Why a tunnel closed.
    pub enum CloseReason {
        /// One side is shutting down.
        Shutdown = 0,
        /// One side violated the protocol.
        ProtocolError = 1,
        /// A newer connection or a restart of the peer superseded the tunnel.
        Fenced = 2,
        /// The agent's credential was revoked.
        Revoked = 3,
        /// The two sides have no protocol version in common.
        VersionMismatch = 4,
        /// The peer was silent for too long, or the connection broke.
        ConnectionLost = 5,
        /// The agent already has the maximum number of tunnels to this gateway.
        Duplicate = 6,
        /// One side is replacing the connection. Its sessions resume on the new one.
        Recycled = 7,
    }
}

impl CloseReason {
    /// Whether sessions may resume on another tunnel after a close for this reason. True if the
    /// peer process is probably still running, or if this release does not know the reason.
    pub const fn allows_resume(self) -> bool {
        matches!(
            self,
            Self::ConnectionLost | Self::Fenced | Self::Recycled | Self::Other(_)
        )
    }

    /// The reset reason for the sessions of a tunnel that closes for this reason.
    pub const fn reset_reason(self) -> ResetReason {
        match self {
            Self::Revoked => ResetReason::Revoked,
            _ => ResetReason::TunnelLost,
        }
    }
}

/// The agent's response to a resume frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr, strum::VariantArray)]
#[repr(u8)]
pub enum ResumeResult {
    Ok = 0,
    /// The agent does not have the session, or no longer has it.
    Unknown = 1,
    /// The agent has the session, but has neither accepted nor rejected it yet.
    Pending = 2,
    /// The session completed normally: all data was received and read.
    Finished = 3,
    /// The agent's application never saw the session, because the `Open` frame was lost or
    /// rejected first. No data has reached a target.
    NotReceived = 4,
}
