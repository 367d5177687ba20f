//! Selects the TCP congestion control of tunnels.
//!
//! CUBIC takes every lost packet for congestion, so random loss limits it to a fraction of a long
//! path. BBR paces by the measured bandwidth instead (draft-ietf-ccwg-bbr).

use std::{io, time::Duration};

use tokio::net::TcpStream;
use tracing::debug;
use warren_net::tcp_info::TcpEndpoints;

/// What this side knows about the TCP connection on which it sends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SenderPath {
    pub uses_bbr: bool,
    /// The kernel's RTT, if it reports one.
    pub tcp_rtt: Option<Duration>,
}

impl SenderPath {
    /// Whether BBR controls most of a path whose end-to-end RTT is `rtt`. If the TCP connection is
    /// much shorter, it ends at a proxy or load balancer, whose congestion control is unknown.
    pub fn tolerates_loss(&self, rtt: Duration) -> bool {
        self.uses_bbr && (self.tcp_rtt.is_none() || self.is_direct(rtt))
    }

    /// Whether the TCP connection is known to span most of a path whose end-to-end RTT is `rtt`.
    pub fn is_direct(&self, rtt: Duration) -> bool {
        self.tcp_rtt.is_some_and(|tcp_rtt| tcp_rtt * 2 >= rtt)
    }
}

/// Switches a connected socket to BBR.
///
/// # Errors
///
/// Fails on systems other than Linux, and if the kernel lacks BBR or does not allow it for this
/// process or route.
pub fn select_bbr(socket: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    return socket2::SockRef::from(socket).set_tcp_congestion(b"bbr");
    #[cfg(not(target_os = "linux"))]
    socket
        .peer_addr()
        .and_then(|_| Err(io::ErrorKind::Unsupported.into()))
}

/// Selects BBR if `bbr` is set, and reports the result. A loopback connection is left alone,
/// because pacing would only cost CPU time there.
pub(crate) fn configure(socket: &TcpStream, bbr: bool) -> SenderPath {
    let Some(endpoints) = TcpEndpoints::of(socket) else {
        return SenderPath::default();
    };
    if endpoints.peer.ip().to_canonical().is_loopback() {
        return SenderPath::default();
    }

    // The accepting side has not set this yet. Without it, small messages only wait longer.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(socket).set_tcp_notsent_lowat(crate::dial::NOTSENT_LOWAT);

    let selected = bbr.then(|| select_bbr(socket));

    // BBR may also be the system's default.
    let info = endpoints.info().ok();
    let path = SenderPath {
        uses_bbr: matches!(selected, Some(Ok(())))
            || info
                .as_ref()
                .is_some_and(|info| info.congestion_control.starts_with("bbr")),
        tcp_rtt: info.map(|info| info.rtt),
    };

    debug!(
        bbr = path.uses_bbr,
        tcp_rtt_ms = path.tcp_rtt.map(|rtt| rtt.as_secs_f64() * 1e3),
        error = selected.and_then(Result::err).map(tracing::field::display),
        "selected congestion control"
    );
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bbr_does_not_help_beyond_a_proxy() {
        let ms = Duration::from_millis;
        for (uses_bbr, tcp_rtt, expected) in [
            (true, Some(ms(48)), true),
            (true, None, true),
            (true, Some(ms(1)), false),
            (false, Some(ms(50)), false),
        ] {
            let path = SenderPath { uses_bbr, tcp_rtt };
            assert_eq!(path.tolerates_loss(ms(50)), expected, "{path:?}");
        }
    }
}
