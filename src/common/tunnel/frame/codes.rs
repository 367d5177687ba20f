//! The numeric codes in frames. A code never changes its meaning once released.

/// Declares an enum with stable `u8` codes and the names used in metrics and the CLI. An
/// `open enum` also gets an `Other` variant for codes from later versions.
macro_rules! codes {
    (@with { $($more:tt)* } { $($unknown:tt)* } { $($code_of:tt)* } { $($text_of:tt)* }
     $(#[$meta:meta])* $vis:vis enum $name:ident { $($(#[$vmeta:meta])* $variant:ident = $code:literal $text:literal,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        $vis enum $name { $($(#[$vmeta])* $variant,)* $($more)* }

        impl $name {
            /// All named values, in code order.
            $vis const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The wire code of this value.
            $vis const fn code(self) -> u8 {
                match self { $(Self::$variant => $code,)* $($code_of)* }
            }

            /// The value for a wire code, if there is one.
            $vis const fn from_code(code: u8) -> Option<Self> {
                match code { $($code => Some(Self::$variant),)* $($unknown)* }
            }

            /// The name used in metrics, logs and the CLI.
            $vis const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text,)* $($text_of)* }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
    ($(#[$meta:meta])* $vis:vis open enum $name:ident { $($variants:tt)* }) => {
        codes! {
            @with
            {
                /// A code from a later version, preserved for logging.
                Other(u8),
            }
            { other => Some(Self::Other(other)), }
            { Self::Other(code) => code, }
            { Self::Other(_) => "other", }
            $(#[$meta])* $vis enum $name { $($variants)* }
        }

        impl $name {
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
    ($(#[$meta:meta])* $vis:vis enum $name:ident { $($variants:tt)* }) => {
        codes! { @with {} { _ => None, } {} {} $(#[$meta])* $vis enum $name { $($variants)* } }
    };
}

/// A peer may skip an unknown frame whose type has this bit set.
pub(super) const SKIPPABLE: u8 = 0x80;

codes! {
    /// The type of a frame.
    pub enum FrameType {
        Hello = 1 "hello",
        Open = 2 "open",
        OpenAck = 3 "open_ack",
        Data = 4 "data",
        Credit = 5 "credit",
        Fin = 6 "fin",
        Reset = 7 "reset",
        Ping = 8 "ping",
        Pong = 9 "pong",
        Drain = 10 "drain",
        Close = 11 "close",
        Resume = 12 "resume",
        ResumeAck = 13 "resume_ack",
        Abandon = 14 "abandon",
        ResumeDone = 15 "resume_done",
        BulkDemand = 16 "bulk_demand",
        BulkAck = 17 "bulk_ack",
        Retire = 18 "retire",
        Handover = 19 "handover",
    }
}

codes! {
    /// The purpose of a session.
    pub enum SessionKind {
        /// Connects a caller to a target.
        Resource = 0 "resource",
        /// Carries the control RPCs.
        Control = 1 "control",
        /// Served by the agent itself, to check that the tunnel carries data.
        Echo = 2 "echo",
        /// Carries traffic between two agents of a group. See [`crate::peer_relay`].
        Relay = 3 "relay",
    }
}

codes! {
    /// The result of a request to open a session.
    pub open enum OpenResult {
        Ok = 0 "ok",
        /// The target refused the connection.
        Refused = 1 "refused",
        /// The target did not respond in time.
        Timeout = 2 "timeout",
        /// The target's name did not resolve.
        DnsFailed = 3 "dns_failed",
        /// The site's config or egress policy forbids the connection.
        Denied = 4 "denied",
        /// The agent has reached a limit. Another agent may have capacity.
        Busy = 5 "busy",
        /// The agent is draining and accepts no new sessions.
        Draining = 6 "draining",
        /// The agent does not know the resource, or has not applied the required revision.
        Unknown = 7 "unknown",
        /// No route to the target's network or host.
        Unreachable = 8 "unreachable",
        Internal = 9 "internal",
        /// The target rejected the site's account, or the agent has no password for it.
        LoginFailed = 10 "login_failed",
        /// The resource needs a secret, and the secret's policy forbids using it for this
        /// connection.
        SecretNotAllowed = 11 "secret_not_allowed",
        /// The resource has reached its own session limit, which applies to all agents together.
        MaxSessions = 12 "max_sessions",
    }
}

codes! {
    /// Why a session was reset.
    pub open enum ResetReason {
        /// The caller closed or reset its connection.
        CallerDisconnected = 0 "caller_disconnected",
        /// The target closed or reset its connection.
        TargetReset = 1 "target_reset",
        /// The session's tunnel broke.
        TunnelLost = 2 "tunnel_lost",
        /// The session was still open at the end of a drain.
        Draining = 3 "draining",
        /// A size limit was exceeded.
        Overflow = 4 "overflow",
        /// The peer does not know the session.
        Unknown = 5 "unknown",
        Internal = 6 "internal",
        /// Access was taken away: that of the caller, of the agent, or to the target.
        Revoked = 7 "revoked",
        /// The agent or the resource was disabled.
        Disabled = 8 "disabled",
        /// The peer's process has restarted and does not know the session.
        PeerRestarted = 9 "peer_restarted",
        /// An operator terminated the session.
        Terminated = 10 "terminated",
        /// The session was closed between transactions, and all of its data has been delivered.
        /// Only the client has not closed its side.
        Retired = 11 "retired",
        /// The session's compressed data could not be decoded.
        CorruptData = 12 "corrupt_data",
    }
}

codes! {
    /// Why a tunnel closed.
    pub open enum CloseReason {
        /// One side is shutting down.
        Shutdown = 0 "shutdown",
        /// One side violated the protocol.
        ProtocolError = 1 "protocol_error",
        /// A newer connection or a restart of the peer superseded the tunnel.
        Fenced = 2 "fenced",
        /// The agent's credential was revoked.
        Revoked = 3 "revoked",
        /// The two sides have no protocol version in common.
        VersionMismatch = 4 "version_mismatch",
        /// The peer was silent for too long, or the connection broke.
        ConnectionLost = 5 "connection_lost",
        /// The agent already has the maximum number of tunnels to this gateway.
        Duplicate = 6 "duplicate",
        /// One side is replacing the connection. Its sessions resume on the new one.
        Recycled = 7 "recycled",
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

codes! {
    /// The agent's response to a resume frame.
    pub enum ResumeResult {
        Ok = 0 "ok",
        /// The agent does not have the session, or no longer has it.
        Unknown = 1 "unknown",
        /// The agent has the session, but has neither accepted nor rejected it yet.
        Pending = 2 "pending",
        /// The session completed normally: all data was received and read.
        Finished = 3 "finished",
        /// The agent's application never saw the session, because the `Open` frame was lost or
        /// rejected first. No data has reached a target.
        NotReceived = 4 "not_received",
    }
}
