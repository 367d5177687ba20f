//! Declares a component's timeouts, and holds the values that components share.
//!
//! Each crate with long-running components lists their timeouts in its `timeouts.rs`. A component
//! reads them from a field, which a test can replace. A function that belongs to no component has
//! a constant instead. So do values that are not timeouts, such as the bounds of a setting or the
//! parameters of an algorithm.
//!
//! A timeout that must be longer or shorter than another is computed from it, with [`after`] or
//! [`before`], so that changing one cannot reverse their order.
//!
//! Waiting periods on which gateways and agents must agree are in [`crate::group::timing`].

use std::time::Duration;

/// Timeout for one handshake on an established connection: TLS, HTTP/2, a WebSocket upgrade or a
/// tunnel's first echo. It covers a few round trips and retransmissions on a slow link.
pub const HANDSHAKE: Duration = Duration::from_secs(5);
/// How long a close waits for the last bytes to be sent, or for canceled tasks to end. A peer that
/// does not respond must not hold up a shutdown.
pub const CLOSE: Duration = Duration::from_secs(2);
/// Timeout for a change that an agent proposes to its group by itself, and repeats after a failure.
/// It leaves time for a leader election.
pub const PROPOSAL: Duration = Duration::from_secs(5);
/// Interval at which something on this host is checked, if the check is cheap and no event announces
/// a change. Users do not notice this delay.
pub const LOCAL_POLL: Duration = Duration::from_millis(50);

/// How long a client of the admin API waits for a response.
pub const API_CLIENT: Duration = Duration::from_secs(10);
/// How long the gateway waits for an agent's answer to an open, after the session's own deadline.
pub const OPEN_GRACE: Duration = Duration::from_millis(1_500);
/// How long the sessions of a broken tunnel wait for another, unless that is configured.
pub const RESUME: Duration = Duration::from_secs(30);
/// How long a gateway waits for an agent's process to show that it is still running.
pub const LIVENESS_ECHO: Duration = Duration::from_secs(2);
/// Timeout for a ping between two members of a group.
pub const MEMBER_PING: Duration = Duration::from_secs(1);
/// The longest time between two pings to a member whose report does not change.
pub const MAX_MEMBER_PING_PAUSE: Duration = Duration::from_secs(6);
/// Upper limit on the timeout of a proposal that a member forwards to its leader.
pub const MAX_FORWARDED_PROPOSAL: Duration = Duration::from_secs(60);
/// How long an agent waits for each part of a release.
pub const RELEASE_PART: Duration = Duration::from_secs(60);
/// How long an agent's successor in a hot restart may take to open a tunnel.
pub const SUCCESSOR_READY: Duration = Duration::from_secs(10);
/// Timeout for reading a secret from a file or a command.
pub const SECRET_READ: Duration = Duration::from_secs(3);

/// Returns a timeout that expires `margin_ms` milliseconds after `inner`.
pub const fn after(inner: Duration, margin_ms: u64) -> Duration {
    inner.saturating_add(Duration::from_millis(margin_ms))
}

/// Returns a timeout that expires `margin_ms` milliseconds before `outer`.
///
/// # Panics
///
/// Panics if that leaves no time. In a constant, this is a compile error.
pub const fn before(outer: Duration, margin_ms: u64) -> Duration {
    assert!(
        outer.as_millis() > margin_ms as u128,
        "the margin exceeds the timeout"
    );
    outer.saturating_sub(Duration::from_millis(margin_ms))
}

/// Declares a struct of [`Duration`] fields, with each default beside its reason.
///
/// The struct is `Copy`, and has the defaults as `DEFAULT` and through [`Default`]. A field without
/// a doc comment does not compile.
///
/// ```text
/// timeouts! {
///     /// Idle connections.
///     pub(crate) struct PoolTimeouts {
///         /// Many servers close a connection after 5 s.
///         idle = Duration::from_secs(4),
///     }
/// }
/// ```
#[macro_export]
macro_rules! timeouts {
    (
        $(#[doc = $doc:literal])+
        $visibility:vis struct $name:ident {
            $($(#[doc = $reason:literal])+ $field:ident = $default:expr,)+
        }
    ) => {
        $(#[doc = $doc])+
        #[derive(Debug, Clone, Copy)]
        $visibility struct $name {
            $($(#[doc = $reason])+ $visibility $field: ::std::time::Duration,)+
        }

        impl $name {
            $visibility const DEFAULT: Self = Self { $($field: $default,)+ };
        }

        impl Default for $name {
            fn default() -> Self {
                Self::DEFAULT
            }
        }
    };
}
