//! Declares a component's timeouts, and holds the values that components share.
//!
//! Each crate with long-running components lists their timeouts in its `timeouts.rs`. A component
//! reads them from a field, which a test can replace. A function that belongs to no component has
//! a constant instead. So do values that are not timeouts, such as the bounds of a setting or the
//! parameters of an algorithm.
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
