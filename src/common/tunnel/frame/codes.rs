//! The numeric codes in frames. A released code keeps its meaning.

/// Declares an enum with stable `u8` codes and the names that metrics and the CLI show. An `open enum` also
/// has `Other`: a peer of a later version may have codes that this release does not know.
macro_rules! codes {
    (@with { $($more:tt)* } { $($unknown:tt)* } { $($code_of:tt)* } { $($text_of:tt)* }
     $(#[$meta:meta])* $vis:vis enum $name:ident { $($(#[$vmeta:meta])* $variant:ident = $code:literal $text:literal,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        $vis enum $name { $($(#[$vmeta])* $variant,)* $($more)* }

        impl $name {
            /// Every value with a code of its own, in the order of the codes.
            $vis const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The byte for this value in a frame.
            $vis const fn code(self) -> u8 {
                match self { $(Self::$variant => $code,)* $($code_of)* }
            }

            /// The value for a byte, if there is one.
            $vis const fn from_code(code: u8) -> Option<Self> {
                match code { $($code => Some(Self::$variant),)* $($unknown)* }
            }

            /// Name for metrics, logs and the CLI.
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
                /// A code of a later version, kept for the log.
                Other(u8),
            }
            { other => Some(Self::Other(other)), }
            { Self::Other(code) => code, }
            { Self::Other(_) => "other", }
            $(#[$meta])* $vis enum $name { $($variants)* }
        }

        impl $name {
            /// The peer's `detail`, with the number of the code if this release does not know it.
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

/// A frame whose type has this bit may be skipped by a peer that does not know the type.
pub(super) const SKIPPABLE: u8 = 0x80;

codes! {
    /// Kind of a frame.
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
    }
}

codes! {
    /// What a session is for.
    pub enum SessionKind {
        /// Carries a caller to a target.
        Resource = 0 "resource",
        /// Carries the control rpc.
        Control = 1 "control",
        /// Answered by the agent itself, to prove that the tunnel carries data.
        Echo = 2 "echo",
    }
}

codes! {
    /// How an open ended.
    pub open enum OpenResult {
        Ok = 0 "ok",
        /// The target refused the connection.
        Refused = 1 "refused",
        /// The target did not answer in time.
        Timeout = 2 "timeout",
        /// The target's name did not resolve.
        Dns = 3 "dns_failed",
        /// The site's config or veto forbids it.
        Denied = 4 "denied",
        /// A limit of the member is reached; another member may have room.
        Busy = 5 "busy",
        /// The member takes no new sessions.
        Draining = 6 "draining",
        /// The member does not know the resource, or not yet at that revision.
        Unknown = 7 "unknown",
        /// No route to the target's network or host.
        Unreachable = 8 "unreachable",
        Internal = 9 "internal",
        /// The target refused the site's account, or the member has no password for it.
        Login = 10 "login_failed",
        /// The policy of a secret that the resource names does not allow this use.
        SecretNotAllowed = 11 "secret_not_allowed",
    }
}

codes! {
    /// Why a session was cut.
    pub open enum ResetReason {
        /// The caller closed or reset its connection.
        CallerGone = 0 "caller_disconnected",
        /// The target closed or reset its connection.
        TargetReset = 1 "target_reset",
        /// The session's tunnel broke.
        TunnelLost = 2 "tunnel_lost",
        /// The session was still open at the end of a drain.
        Draining = 3 "draining",
        /// More was queued than a limit allows.
        Overflow = 4 "overflow",
        /// The peer does not know the session.
        Unknown = 5 "unknown",
        Internal = 6 "internal",
        /// The agent's credential was revoked.
        Revoked = 7 "revoked",
        /// The member or the resource was disabled.
        Disabled = 8 "disabled",
        /// The peer's process has restarted and does not know the session.
        PeerRestarted = 9 "peer_restarted",
        /// An authorized user ended it.
        Ended = 10 "terminated",
    }
}

codes! {
    /// Why a tunnel ended.
    pub open enum CloseReason {
        /// One side stops.
        Shutdown = 0 "shutdown",
        /// One side broke the protocol.
        ProtocolError = 1 "protocol_error",
        /// A newer connection or a newer start of the peer replaced it.
        Fenced = 2 "fenced",
        /// The agent's credential was revoked.
        Revoked = 3 "revoked",
        /// The two sides have no protocol version in common.
        VersionMismatch = 4 "version_mismatch",
        /// The peer was silent for too long, or the connection broke.
        NotAlive = 5 "connection_lost",
        /// The agent already has the most tunnels allowed to this gateway.
        Duplicate = 6 "duplicate",
        /// One side wants a new connection; the sessions continue there.
        Recycled = 7 "recycled",
    }
}

impl CloseReason {
    /// Whether the sessions may continue on another connection, because the peer's process probably still
    /// runs. After an unknown reason, the peer's answer to each resume decides.
    pub const fn keeps_sessions(self) -> bool {
        matches!(self, Self::NotAlive | Self::Fenced | Self::Recycled | Self::Other(_))
    }

    /// Why sessions are cut when their tunnel ends for this reason.
    pub const fn of_sessions(self) -> ResetReason {
        match self {
            Self::Revoked => ResetReason::Revoked,
            _ => ResetReason::TunnelLost,
        }
    }
}

codes! {
    /// Answer to a request to continue a session.
    pub enum ResumeResult {
        Ok = 0 "ok",
        /// The agent does not have the session (any more).
        Unknown = 1 "unknown",
        /// The agent has the session, but has not answered its open yet.
        Unanswered = 2 "pending",
        /// The session ended normally: all was received and read.
        Over = 3 "finished",
        /// The open was lost with the tunnel, or refused before the application saw it. No byte can have
        /// reached a target.
        Unheard = 4 "not_received",
    }
}
