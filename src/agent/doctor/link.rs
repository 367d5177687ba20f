//! Tests the link to a gateway: whether full-size packets get through and, on request, its
//! throughput.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::timeout,
};
use warren_agent::{gateway_tls::GatewayTls, identity::enrollment_client::error_chain};
use warren_agent_config::{AgentConfig, GatewayUrl};
use warren_net::{
    dial::{ConnectFuture, Connector, DialError},
    transport::Transport,
};
use warren_tunnel::{
    dial::{DialedStream, congestion_control::select_bbr, dial_with_headers},
    link_test::{self, LinkThroughput},
};

use super::{
    BbrSupport, CheckResult, CheckRunner, Timed, check_result::CheckKind, evaluate,
    identity_and_ca::AgentCredentials,
};
use crate::timeouts::CheckTimeouts;

/// Full-size probes are repeated and get more time than small ones, so that neither random loss nor
/// a long RTT looks like a black hole. Both timeouts are shorter than those of the dialer.
const FULL_SIZE_PROBES: usize = 4;
/// The size of the IP and TCP headers without options, in bytes.
const IPV4_HEADERS_LEN: u32 = 40;
const IPV6_HEADERS_LEN: u32 = 60;
/// Common path MTUs below Ethernet's, such as those of PPPoE, GRE, WireGuard and IPsec, largest
/// first.
const CANDIDATE_MTUS: [u32; 7] = [1500, 1492, 1460, 1420, 1360, 1280, 576];

/// The tests of one gateway.
pub(super) struct LinkTester<'a> {
    config: &'a AgentConfig,
    gateway: &'a GatewayUrl,
    tls: &'a GatewayTls,
    connector: Arc<dyn Connector>,
    timeouts: CheckTimeouts,
}

/// What happened to a request with padding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeOutcome {
    Answered,
    Stalled,
    /// Something else is wrong, which the other checks report.
    Failed,
}

impl<'a> LinkTester<'a> {
    /// Returns `None` if no CA certificates could be loaded.
    pub(super) fn new(
        config: &'a AgentConfig,
        credentials: &'a AgentCredentials,
        gateway: &'a GatewayUrl,
    ) -> Option<Self> {
        let connector = config.proxy.connector(credentials.trust_stores());
        Some(Self {
            config,
            gateway,
            tls: credentials.tls.as_ref()?,
            connector,
            timeouts: CheckTimeouts::DEFAULT,
        })
    }

    /// Looks for an MTU black hole (RFC 2923, section 2.1): a path on which a request stalls,
    /// unless both ends use a smaller maximum segment size. `address` is the gateway's, or `None`
    /// behind a proxy, which chooses its own segment size.
    pub(super) async fn check_mtu(
        &self,
        address: Option<SocketAddr>,
        runner: &mut CheckRunner<'_>,
    ) {
        let search = async {
            let connector = self.connector.as_ref();
            let first = self.probe(connector, self.timeouts.first_probe).await;
            if first != ProbeOutcome::Stalled {
                return mtu_check(&[first], &[]);
            }

            let full_size = join_all(
                (0..FULL_SIZE_PROBES).map(|_| self.probe(connector, self.timeouts.full_size_probe)),
            );
            let connectors: Vec<SmallSegments> = match address {
                Some(address) if cfg!(unix) => CANDIDATE_MTUS
                    .map(|mtu| SmallSegments { address, mtu })
                    .into(),
                _ => Vec::new(),
            };
            let small = join_all(
                connectors
                    .iter()
                    .map(|small| self.probe(small, self.timeouts.small_probe)),
            );

            let (full_size, small) = tokio::join!(full_size, small);
            mtu_check(&full_size, &small)
        };

        // The next check reports an expired deadline.
        if let Ok(Timed {
            result: Some(check),
            ..
        }) = runner
            .run_step(2 * self.timeouts.full_size_probe, Box::pin(search))
            .await
        {
            runner.record(check.with_subject(self.gateway));
        }
    }

    /// Measures one connection in each direction.
    pub(super) async fn check_throughput(&self, runner: &mut CheckRunner<'_>) {
        let test = async {
            let dialed = self
                .dial(self.connector.as_ref(), link_test::THROUGHPUT_HEADER, 1)
                .await;
            let stream = dialed.map_err(std::io::Error::other)?.stream;

            // Root could select BBR where the agent cannot.
            if self.config.bbr && BbrSupport::detect().advice().is_none() {
                // Like a tunnel, the test otherwise uses the system's default.
                let _ = select_bbr(stream.socket());
            }

            link_test::measure_throughput(stream).await
        };

        let check = match runner
            .run_step(2 * link_test::THROUGHPUT_TIMEOUT, Box::pin(test))
            .await
        {
            Ok(Timed {
                result: Ok(measured),
                ..
            }) => throughput_check(measured),
            Ok(Timed {
                result: Err(error), ..
            }) => CheckKind::Throughput.failed(
                error_chain(&error),
                "try again, and check the gateway's log",
            ),
            Err(expired) => evaluate::timed_out_result(CheckKind::Throughput, expired),
        };

        runner.record(check.with_subject(self.gateway));
    }

    async fn probe(&self, connector: &dyn Connector, limit: Duration) -> ProbeOutcome {
        match timeout(
            limit,
            self.dial(
                connector,
                link_test::PADDING_HEADER,
                link_test::PADDING_SIZE,
            ),
        )
        .await
        {
            Ok(Err(DialError::Rejected { reason, .. })) if reason == link_test::PADDING_REASON => {
                ProbeOutcome::Answered
            }
            Ok(_) => ProbeOutcome::Failed,
            Err(_) => ProbeOutcome::Stalled,
        }
    }

    /// Requests the tunnel path with a header whose value is `length` bytes long.
    async fn dial(
        &self,
        connector: &dyn Connector,
        header: &'static str,
        length: usize,
    ) -> Result<DialedStream, DialError> {
        let value =
            HeaderValue::try_from("1".repeat(length)).unwrap_or(HeaderValue::from_static("1"));
        let headers = HeaderMap::from_iter([(HeaderName::from_static(header), value)]);
        let url = self.gateway.to_string();
        let (tls, _) = self.tls.client_config(self.gateway);
        Box::pin(dial_with_headers(&url, tls, connector, headers)).await
    }
}

/// Connects with a maximum segment size that fits `mtu`. The peer learns it from the SYN, so it
/// limits both directions.
#[derive(Debug)]
struct SmallSegments {
    address: SocketAddr,
    mtu: u32,
}

impl Connector for SmallSegments {
    fn connect<'a>(&'a self, _host: &'a str, _port: u16) -> ConnectFuture<'a> {
        Box::pin(async move {
            self.open_socket()
                .await
                .map(Transport::Tcp)
                .map_err(|source| DialError::Connect {
                    address: self.address.to_string(),
                    source,
                })
        })
    }
}

impl SmallSegments {
    async fn open_socket(&self) -> std::io::Result<TcpStream> {
        let (socket, header_size) = if self.address.is_ipv4() {
            (TcpSocket::new_v4()?, IPV4_HEADERS_LEN)
        } else {
            (TcpSocket::new_v6()?, IPV6_HEADERS_LEN)
        };

        set_mss(&socket, self.mtu - header_size)?;
        socket.connect(self.address).await
    }
}

#[cfg(unix)]
fn set_mss(socket: &TcpSocket, mss: u32) -> std::io::Result<()> {
    socket2::SockRef::from(socket).set_tcp_mss(mss)
}

#[cfg(not(unix))]
fn set_mss(_socket: &TcpSocket, _mss: u32) -> std::io::Result<()> {
    Err(std::io::ErrorKind::Unsupported.into())
}

/// `small` has an outcome for each of [`CANDIDATE_MTUS`], or is empty if the segment size cannot be
/// chosen. Returns `None` if the probes failed for a reason other than their size.
fn mtu_check(full_size: &[ProbeOutcome], small: &[ProbeOutcome]) -> Option<CheckResult> {
    if full_size.contains(&ProbeOutcome::Answered) {
        return Some(CheckKind::Mtu.passed("full-size packets get through in both directions"));
    }
    if full_size.contains(&ProbeOutcome::Failed) {
        return None;
    }

    let fix = "clamp the TCP MSS on the router or VPN, or allow ICMP \"fragmentation needed\" and \"packet \
               too big\" through firewalls";
    if small.is_empty() {
        let message =
            "requests with full-size packets get no response, which may be an MTU black hole";
        return Some(CheckKind::Mtu.warning(message, fix));
    }

    let first_answered = small
        .iter()
        .position(|outcome| *outcome == ProbeOutcome::Answered)?;
    let mtu = CANDIDATE_MTUS[first_answered];
    let message = format!(
        "MTU black hole: full-size packets are dropped, but packets of {mtu} bytes get through"
    );
    Some(
        CheckKind::Mtu
            .failed(message, format!("set this host's MTU to {mtu}, {fix}"))
            .mark_gateway_unreachable(),
    )
}

fn throughput_check(LinkThroughput { outbound, inbound }: LinkThroughput) -> CheckResult {
    CheckKind::Throughput.passed(format!(
        "{:.1} Mbit/s to the gateway and {:.1} Mbit/s from it, on one connection",
        outbound.megabits_per_second(),
        inbound.megabits_per_second()
    ))
}

#[cfg(test)]
mod tests {
    use super::{ProbeOutcome::*, *};
    use crate::CheckStatus;

    #[test]
    fn black_hole_is_reported_only_if_size_alone_decides() {
        let cases = [
            (vec![Answered], vec![], Some(CheckStatus::Ok), "get through"),
            (vec![Failed], vec![], None, ""),
            (
                vec![Stalled, Answered],
                vec![Stalled, Answered],
                Some(CheckStatus::Ok),
                "get through",
            ),
            (vec![Stalled, Failed], vec![Answered], None, ""),
            (vec![Stalled, Stalled], vec![Stalled; 7], None, ""),
            (
                vec![Stalled, Stalled],
                vec![],
                Some(CheckStatus::Warn),
                "may be",
            ),
            (
                vec![Stalled, Stalled],
                vec![Stalled, Answered, Answered],
                Some(CheckStatus::Failed),
                "1492 bytes",
            ),
        ];
        for (full_size, small, status, text) in cases {
            let check = mtu_check(&full_size, &small);
            assert_eq!(
                check.as_ref().map(|check| check.status),
                status,
                "{full_size:?} {small:?}"
            );
            assert!(
                check.is_none_or(|check| check.message.contains(text)),
                "{full_size:?} {small:?}"
            );
        }
    }
}
