//! TCP keepalive settings for connections to callers and targets.
//!
//! A connection can survive minutes of silence while a laptop sleeps, a VM migrates or a switch
//! restarts. An idle connection is therefore probed every minute, but dropped only after a long
//! timeout. The kernel retransmits on a busy connection for about as long.

use std::time::Duration;

use socket2::TcpKeepalive;

/// Returns keepalive options that drop a connection whose peer has not responded for
/// `dead_peer_timeout`.
pub fn keepalive(dead_peer_timeout: Duration) -> TcpKeepalive {
    // Firewalls drop connections that are idle for a few minutes.
    let interval = (dead_peer_timeout / 15).clamp(Duration::from_secs(5), Duration::from_secs(60));
    let keepalive = TcpKeepalive::new()
        .with_time(interval)
        .with_interval(interval);

    // Windows sends ten probes, and older versions do not allow changing that.
    #[cfg(not(windows))]
    let keepalive = {
        let probes = dead_peer_timeout.as_secs() / interval.as_secs();
        keepalive.with_retries(
            u32::try_from(probes)
                .unwrap_or(u32::MAX)
                .saturating_sub(1)
                .max(1),
        )
    };
    keepalive
}

#[cfg(test)]
mod tests {
    use socket2::{Domain, Socket, Type};

    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn keepalive_probes_add_up_to_dead_peer_timeout() {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        for dead_peer_timeout in [30, 15 * 60, 2 * 3_600].map(Duration::from_secs) {
            socket
                .set_tcp_keepalive(&keepalive(dead_peer_timeout))
                .unwrap();
            let probing =
                socket.tcp_keepalive_interval().unwrap() * socket.tcp_keepalive_retries().unwrap();
            assert_eq!(
                socket.tcp_keepalive_time().unwrap() + probing,
                dead_peer_timeout
            );
        }
    }
}
