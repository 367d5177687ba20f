//! Checks the path to one gateway hop by hop, stopping at the first failure.

use std::{
    net::IpAddr,
    time::{Duration, SystemTime},
};

use rustls_pki_types::CertificateDer;
use tokio::net::lookup_host;
use warren_agent::request_proxy_retry;
use warren_agent_config::{AgentConfig, GatewayUrl};
use warren_identity::{Validity, peer_identity::issuer_name};
use warren_net::{
    dial::{Connector, Direct},
    offload,
    tls::TlsStream,
    transport::Transport,
};
use warren_tunnel::dial::{probe_authorization, probe_tls, probe_websocket};

use super::{
    CheckResult, CheckRunner, DoctorOptions, Timed,
    check_result::CheckKind,
    evaluate::{self, TlsObservation},
    identity_and_ca::AgentCredentials,
    link::LinkTester,
};
use crate::timeouts::CheckTimeouts;

/// Records a check for each hop, and stops at the first that fails.
pub(super) async fn check_gateway(
    config: &AgentConfig,
    credentials: &AgentCredentials,
    gateway: &GatewayUrl,
    options: DoctorOptions,
    runner: &mut CheckRunner<'_>,
) {
    let mut checker = GatewayChecker {
        config,
        credentials,
        gateway,
        runner,
        timeouts: CheckTimeouts::DEFAULT,
    };

    checker.check_proxy_settings();
    let Some(socket) = checker.check_connect().await else {
        return;
    };

    let address = match socket.socket().peer_addr() {
        Ok(address) if config.proxy.proxy_for(gateway.target()).is_none() => Some(address),
        _ => None,
    };

    let stream = checker.check_tls(socket).await;
    let has_tls = stream.is_some();
    if let Some(stream) = stream {
        checker.check_auth(stream).await;
    }

    let Some(link) = LinkTester::new(config, credentials, gateway) else {
        return;
    };
    // This runs after a failed handshake too, because an MTU black hole may be the cause.
    link.check_mtu(address, runner).await;

    if !options.test_throughput || !has_tls {
        return;
    }
    match credentials.agent_id() {
        Some(_) => link.check_throughput(runner).await,
        None => runner.record(
            CheckKind::Throughput
                .skipped("the agent is not enrolled yet")
                .with_subject(gateway),
        ),
    }
}

struct GatewayChecker<'a, 's> {
    config: &'a AgentConfig,
    credentials: &'a AgentCredentials,
    gateway: &'a GatewayUrl,
    runner: &'a mut CheckRunner<'s>,
    timeouts: CheckTimeouts,
}

impl GatewayChecker<'_, '_> {
    fn record(&mut self, mut check: CheckResult) {
        if self.config.proxy.proxy_for(self.gateway.target()).is_none() {
            check = evaluate::suggest_proxy(check);
        }
        self.runner.record(check.with_subject(self.gateway));
    }

    /// Runs one step. If it times out, records the failure and returns `None`.
    async fn run_step<F: Future>(
        &mut self,
        kind: CheckKind,
        limit: Duration,
        step: F,
    ) -> Option<Timed<F::Output>> {
        match self.runner.run_step(limit, step).await {
            Ok(timed) => Some(timed),
            Err(error) => {
                self.record(evaluate::timed_out_result(kind, error).mark_gateway_unreachable());
                None
            }
        }
    }

    fn check_proxy_settings(&mut self) {
        let settings = &self.config.proxy;
        let proxy = settings.proxy_for(self.gateway.target());
        let source = settings.source.as_deref();
        self.record(evaluate::proxy_settings_check(
            proxy,
            source,
            &settings.ignored,
        ));
    }

    async fn check_connect(&mut self) -> Option<Transport> {
        let config = self.config;
        let (host, port) = config.proxy.first_hop(self.gateway);
        self.check_dns(host, port).await?;

        let proxy = config.proxy.proxy_for(self.gateway.target());
        let Timed { result, elapsed } = self
            .run_step(
                CheckKind::Tcp,
                self.timeouts.backstop,
                Direct.connect(host, port),
            )
            .await?;

        let peer = result
            .as_ref()
            .ok()
            .and_then(|socket| socket.socket().peer_addr().ok());
        let address = match peer {
            Some(peer) => peer.to_string(),
            None => format!("{host}:{port}"),
        };
        self.record(
            evaluate::tcp_check(&address, result.as_ref().map(drop), proxy).with_duration(elapsed),
        );

        let socket = result.ok()?;
        if proxy.is_none() {
            return Some(socket);
        }

        // That connection only showed that the proxy is reachable. The connector opens its own.
        drop(socket);
        let connector = config.proxy.connector(self.credentials.trust_stores());
        let connecting = connector.connect(self.gateway.host(), self.gateway.port());
        let Timed { result, elapsed } = self
            .run_step(CheckKind::ProxyConnect, self.timeouts.backstop, connecting)
            .await?;
        let check = evaluate::proxy_connect_check(self.gateway, result.as_ref().map(drop));
        self.record(check.with_duration(elapsed));

        // The agent may have suspended a password that has now been seen to work.
        if result.is_ok() && proxy.is_some_and(|proxy| proxy.user().is_some()) {
            let data_dir = config.data_dir.clone();
            if let Err(error) = offload!(request_proxy_retry(&data_dir)).await {
                self.record(CheckKind::ProxyConnect.warning(
                    format!(
                        "failed to tell the agent that the proxy accepts its password: {error}"
                    ),
                    "if the agent has suspended its logins, run this command as root",
                ));
            }
        }
        result.ok()
    }

    /// Checks that `host` resolves, unless it is an IP address. Returns `None` on failure.
    async fn check_dns(&mut self, host: &str, port: u16) -> Option<()> {
        if host.parse::<IpAddr>().is_ok() {
            return Some(());
        }

        let lookup = async {
            let mut addresses: Vec<IpAddr> = lookup_host((host, port))
                .await?
                .map(|resolved| resolved.ip())
                .collect();
            addresses.dedup();
            Ok(addresses)
        };

        let Timed { result, elapsed } = self
            .run_step(CheckKind::Dns, self.timeouts.step, lookup)
            .await?;

        self.record(evaluate::dns_check(host, &result).with_duration(elapsed));
        match result {
            Ok(addresses) if !addresses.is_empty() => Some(()),
            _ => None,
        }
    }

    async fn check_tls(&mut self, mut socket: Transport) -> Option<TlsStream> {
        let Some(tls) = &self.credentials.tls else {
            self.record(
                CheckKind::Tls.skipped("no CA certificates are available to verify the gateway"),
            );
            return None;
        };

        let (tls, observer) = tls.client_config(self.gateway);
        let url = self.gateway.to_string();
        if self.gateway.is_websocket() {
            let step = self.run_step(
                CheckKind::Websocket,
                self.timeouts.backstop,
                probe_websocket(&url, &tls, socket),
            );
            let Timed { result, elapsed } = step.await?;
            self.record(
                evaluate::websocket_check(result.as_ref().map(drop)).with_duration(elapsed),
            );
            socket = result.ok()?;
        }

        let Timed { result, elapsed } = self
            .run_step(
                CheckKind::Tls,
                self.timeouts.backstop,
                probe_tls(&url, tls, socket),
            )
            .await?;

        let chain = observer.chain();
        let leaf = chain.first().map(CertificateDer::as_ref);
        let verified_by = self
            .credentials
            .find_verifying_ca(&chain, self.gateway.host());
        let observed = TlsObservation {
            issuer: leaf.and_then(|leaf| issuer_name(leaf).ok()),
            validity: leaf.and_then(|leaf| Validity::from_der(leaf).ok()),
            verified_by: verified_by.map(str::to_owned),
            is_terminated: observer.is_terminated(),
            ca_file: self.config.ca.clone(),
        };

        // With a middlebox, the certificate was valid and the agent aborted the handshake.
        let verified = if observed.is_terminated {
            Ok(())
        } else {
            result.as_ref().map(drop)
        };
        let check = evaluate::tls_check(self.gateway, verified, &observed, SystemTime::now());
        self.record(check.with_duration(elapsed));
        result.ok()
    }

    async fn check_auth(&mut self, stream: TlsStream) {
        let url = self.gateway.to_string();
        let start = SystemTime::now();
        let step = self.run_step(
            CheckKind::Auth,
            self.timeouts.backstop,
            probe_authorization(&url, stream),
        );
        let Some(Timed { result, elapsed }) = step.await else {
            return;
        };
        let end = SystemTime::now();

        let enrolled = self.credentials.agent_id().is_some();
        self.record(
            evaluate::auth_check(self.gateway, result.as_ref(), enrolled).with_duration(elapsed),
        );

        let date = result
            .ok()
            .and_then(|response| httpdate::parse_http_date(&response.date?).ok());
        if let Some(date) = date {
            self.record(evaluate::clock_skew_check(date, start, end));
        }
    }
}
