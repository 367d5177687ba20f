//! The test scenarios. Most inject a fault, wait for its alerts to fire, repair it and wait for
//! them to resolve.

use std::{
    io::Write,
    net::SocketAddr,
    time::{Duration, Instant},
};

use serde_json::Value;
use warren_cluster_tests::cluster::Fault;
use warren_testkit::{
    AgentProcess, ExtraGateway, GROUP, Relay, caller, eventually,
    faults::{disk::SmallDisk, relay::CloseMode},
    http,
    servers::http_app,
    target,
    tls::AgentCredentials,
    tunnel::{self, Hello, RawTunnel},
    wait::sleep,
};

use super::{MonitoredSite, WAIT_TIMEOUT, as_strs, firing_query, other_version};

impl MonitoredSite {
    pub(super) fn assert_no_alerts(&self) {
        self.prometheus
            .wait_for("all are scraped", "sum(up) == 4", WAIT_TIMEOUT);
        sleep(Duration::from_secs(20));
        // The machine's own disk may be nearly full.
        let fired = self
            .prometheus
            .query("ALERTS{alertname!=\"WarrenDiskSpaceLow\"}")
            .expect("the expression is valid");
        assert!(fired.is_empty(), "alerts fired without a fault: {fired:?}");
    }

    pub(super) fn drain_agent(&self) {
        self.cluster
            .site
            .run(&["agents", "drain", "agent-2"])
            .assert_success();
        let draining = "warren_gateway_agents{status=\"draining\"} > 0";
        self.prometheus
            .wait_for("the drain is seen", draining, WAIT_TIMEOUT);
        self.cluster
            .site
            .run(&["agents", "enable", "agent-2"])
            .assert_success();
        self.cluster.site.wait_for_members(3);
    }

    pub(super) fn create_resources(&self) {
        for number in 0..5 {
            self.cluster
                .site
                .create_resource(&format!("edit-{number}"), target::echo());
        }
        let shop =
            self.cluster
                .site
                .create_resource_with("shop", http_app::mirror(), &["--http", "on"]);
        eventually("a request is counted", WAIT_TIMEOUT, || {
            http::get(shop, "/").ok().filter(|got| got.0 == 200)
        });
    }

    pub(super) fn compress_and_limit_traffic(&self) {
        let args = ["--compression", "zstd", "--bandwidth", "1Mbit"];
        let site = &self.cluster.site;
        let limited = site.create_resource_with("limited", target::echo(), &args);
        let (mut session, _) = caller::open_echo(limited).expect("the session opens");
        let counted = "rate(warren_tunnel_compressed_bytes_total[10s]) > 0 \
            and on () rate(warren_agent_bandwidth_bytes_total[10s]) > 0";
        eventually("the traffic is counted", WAIT_TIMEOUT, || {
            caller::round_trip(&mut session, &[b'a'; 16 << 10]).expect("the data is echoed");
            self.matches(counted).then_some(())
        });
    }

    pub(super) fn cut_tunnels(&mut self) {
        for _ in 0..3 {
            self.cluster.inject(Fault::Cut(CloseMode::Reset), &[0]);
            sleep(Duration::from_secs(3));
        }
        self.cluster.site.wait_for_members(3);
    }

    pub(super) fn fail_targets(&mut self) {
        self.last_change = Instant::now();
        // By default the ports would close once the targets are down, and no more sessions would
        // fail.
        let accept = ["--when-down", "accept"];
        let refusing =
            self.cluster
                .site
                .create_resource_with("refusing", target::refusing(), &accept);
        let denied = self
            .cluster
            .site
            .create_resource_with("denied", "127.0.0.99:5432", &accept);
        eventually("opens are refused and denied", WAIT_TIMEOUT, || {
            assert!(caller::closes_without_data(refusing) && caller::closes_without_data(denied));
            self.matches(&firing_query("WarrenTargetErrors"))
                .then_some(())
        });
        let alerts = ["WarrenTargetErrors", "WarrenResourceUnreachable"];
        self.wait_until_firing(&alerts);
        self.last_change = Instant::now();
        for name in ["refusing", "denied"] {
            self.cluster
                .site
                .run(&["resources", "delete", name, "--group", GROUP])
                .assert_success();
        }
        self.wait_until_resolved(&alerts);
    }

    pub(super) fn kill_one_agent(&mut self) {
        // Hold sessions open so that killing the agent interrupts some.
        let held: Vec<_> = (0..9)
            .map(|_| caller::open_echo(self.echo).expect("the session opens"))
            .collect();
        let open: Vec<_> = self.cluster.site.sessions("echo");
        let session_count = |agent: &AgentProcess| {
            let of_it = |session: &&Value| {
                session["outcome"] == "open" && session["agent_id"] == agent.id.as_str()
            };
            open.iter().filter(of_it).count()
        };
        let busiest = (0..3)
            .max_by_key(|index| session_count(&self.cluster.site.agents[*index]))
            .expect("three members");
        let alerts = [
            "WarrenProcessDown",
            "WarrenAgentNotResponding",
            "WarrenGroupAtRisk",
        ];
        self.inject_until_firing(Fault::Kill, &[busiest], &alerts);
        self.wait_until_firing(&["WarrenSessionsInterrupted"]);
        drop(held);
        self.wait_until_resolved(&alerts);
        self.wait_until_resolved(&["WarrenSessionsInterrupted"]);
    }

    /// Kills two agents, then all agents, and then the gateway.
    pub(super) fn kill_several_processes(&mut self) {
        let leader = self.cluster.site.leader_index();
        let group_down = [
            "WarrenGroupDown",
            "WarrenErrorBudgetFastBurn",
            "WarrenErrorBudgetSlowBurn",
        ];
        let cases: [(Fault, &[usize], &[&str]); 3] = [
            (
                Fault::LoseQuorum,
                &[leader, (leader + 1) % 3],
                &["WarrenGroupNoQuorum"],
            ),
            (Fault::KillAll, &[0, 1, 2], &group_down),
            (Fault::KillGateway, &[], &["WarrenAgentDisconnected"]),
        ];
        for (fault, victims, alerts) in cases {
            self.inject_until_firing(fault, victims, alerts);
            self.wait_until_resolved(alerts);
        }
    }

    /// Adds an agent with a small disk and fills that disk.
    pub(super) fn fill_disk(&mut self) {
        let disk = SmallDisk::mount(&self.cluster.site.path("agent-4").join("data"), 16 << 10);
        self.cluster
            .site
            .add_agent_in(&disk.launch_env(), "agent-4", &[]);
        self.cluster.site.wait_for_members(4);
        self.update_scrape_targets();
        self.prometheus
            .wait_for("all are scraped", "sum(up) == 5", WAIT_TIMEOUT);
        self.last_change = Instant::now();
        disk.fill();
        let mut edits = 0;
        let full = firing_query("WarrenRaftStopped");
        eventually("the Raft log fails on the full disk", WAIT_TIMEOUT, || {
            edits += 1;
            self.cluster
                .site
                .create_resource(&format!("full-{edits}"), target::echo());
            self.matches(&full).then_some(())
        });
        let alerts = [
            "WarrenRaftStopped",
            "WarrenDiskSpaceLow",
            "WarrenAgentDegraded",
        ];
        self.wait_until_firing(&alerts);
        self.last_change = Instant::now();
        disk.free_space();
        self.wait_until_resolved(&alerts);
        self.revoke_last_agent();
    }

    /// Opens misbehaving tunnels with credentials taken from an agent.
    pub(super) fn open_rogue_tunnels(&mut self) {
        self.cluster
            .site
            .run(&["groups", "create", "other"])
            .assert_success();
        let mut donor = self.cluster.site.start_agent(
            "lent",
            &self.cluster.site.create_token_for("other", &[]),
            &[],
        );
        donor.process.wait_ready();
        donor.process.kill();
        let credentials = AgentCredentials::load(&donor.data_dir());
        self.send_invalid_frame(&credentials);
        self.fail_tunnel_verification(&credentials);
        self.cluster
            .site
            .run(&["groups", "delete", "other", "--force"])
            .assert_success();
    }

    fn send_invalid_frame(&self, credentials: &AgentCredentials) {
        let hello = Hello {
            boot_id: 0x5EED,
            epoch: 1,
            slot: 0,
        };
        let mut tunnel = RawTunnel::connect(self.cluster.site.listen_addr(), credentials, hello)
            .expect("a tunnel comes up");
        // The gateway may close the tunnel before it has read everything.
        let _ = tunnel.send_raw(&tunnel::encode_websocket_frame(
            2,
            &tunnel::encode_frame(99, 0, b""),
        ));
        let counted = r#"warren_tunnel_closed_total{reason="protocol_error"} > 0"#;
        self.prometheus
            .wait_for("the broken frame is counted", counted, WAIT_TIMEOUT);
    }

    /// Opens tunnels that connect but never respond, as if a proxy were dropping their data.
    fn fail_tunnel_verification(&mut self, credentials: &AgentCredentials) {
        self.last_change = Instant::now();
        let silent = firing_query("WarrenTunnelVerificationFailing");
        eventually("unverified tunnels are closed", WAIT_TIMEOUT, || {
            let mut tunnel = RawTunnel::upgrade(self.cluster.site.listen_addr(), credentials)
                .expect("the upgrade is accepted");
            tunnel
                .send(
                    &Hello {
                        boot_id: 0x51E7,
                        epoch: 1,
                        slot: 0,
                    }
                    .encode(),
                )
                .expect("the hello is sent");
            let closed = tunnel.wait_for_close();
            assert!(closed.is_ok(), "the gateway closes the tunnel: {closed:?}");
            self.matches(&silent).then_some(())
        });
        self.wait_until_firing(&["WarrenTunnelVerificationFailing"]);
        self.last_change = Instant::now();
        self.wait_until_resolved(&["WarrenTunnelVerificationFailing"]);
    }

    /// Sends sessions through a second gateway that has no agent tunnels and must forward them.
    pub(super) fn forward_through_peer_gateway(&mut self) {
        self.second_gateway = Some(ExtraGateway::start(
            &self.cluster.site,
            2,
            &as_strs(&self.gateway_args),
        ));
        self.update_scrape_targets();
        let peer_address = SocketAddr::from(([127, 0, 0, 2], self.echo.port()));
        let (mut held, _) =
            eventually("the second gateway forwards sessions", WAIT_TIMEOUT, || {
                caller::open_echo(peer_address).ok()
            })
            .0;
        let forwarding_query = "sum(rate(warren_gateway_forwarded_total[10s])) > 0 and sum(warren_gateway_peer_sessions) > 0";
        eventually("the metrics are scraped", WAIT_TIMEOUT, || {
            caller::open_echo(peer_address).expect("the session is forwarded");
            caller::round_trip(&mut held, b"it goes on").expect("the session is forwarded");
            self.matches(forwarding_query).then_some(())
        });
    }

    /// Sends plaintext HTTP to the TLS ports of the gateway and of an agent.
    pub(super) fn send_plaintext_to_tls_ports(&mut self) {
        let peer = self.cluster.site.agents[0].process.address("peer");
        for address in [self.cluster.site.listen_addr(), peer] {
            for _ in 0..10 {
                let mut socket = caller::connect(address).expect("the port is open");
                let _ = socket.write_all(b"GET / HTTP/1.1\r\n\r\n");
            }
        }
        sleep(Duration::from_secs(5));
    }

    /// Drops all packets to one follower's peer port.
    pub(super) fn partition_follower(&mut self) {
        let follower = self.cluster.follower_index();
        let peer = self.cluster.site.agents[follower].process.address("peer");
        self.last_change = Instant::now();
        self.firewall.drop_port(peer.port());
        self.wait_until_firing(&["WarrenAgentPartitioned"]);
        self.last_change = Instant::now();
        self.firewall.clear();
        self.wait_until_resolved(&["WarrenAgentPartitioned"]);
    }

    /// Adds an agent, cuts it off from the gateway and from its peers, and changes the config.
    pub(super) fn isolate_agent(&mut self) {
        let site = &mut self.cluster.site;
        let relay = Relay::start(site.listen_addr());
        let agent = site.add_agent_through(&relay, "agent-7", &[]);
        let peer = agent.process.address("peer");
        site.wait_for_members(4);
        self.update_scrape_targets();
        self.last_change = Instant::now();
        self.firewall.drop_port(peer.port());
        self.firewall.drop_port(relay.address().port());
        self.cluster.site.create_resource("missed", target::echo());
        self.wait_until_firing(&["WarrenConfigLag"]);
        self.last_change = Instant::now();
        self.firewall.clear();
        self.wait_until_resolved(&["WarrenConfigLag"]);
        self.cluster.site.wait_for_members(4);
        self.revoke_last_agent();
    }

    /// Repeatedly freezes the leader to force elections.
    pub(super) fn freeze_leaders(&mut self) {
        // Earlier elections must not count.
        let calm = "max(increase(warren_raft_leader_changes_total[60s])) < 1";
        self.prometheus
            .wait_for("earlier elections are past", calm, WAIT_TIMEOUT * 2);
        self.last_change = Instant::now();
        let unsteady = firing_query("WarrenFrequentLeaderChanges");
        eventually("the leader change alert fires", WAIT_TIMEOUT * 2, || {
            let leader = self.cluster.site.leader_index();
            let freeze = self.cluster.inject(Fault::Freeze, &[leader]);
            let another = format!(
                "max(warren_raft_is_leader{{instance!=\"{}\"}}) == 1",
                self.cluster.site.agents[leader].name
            );
            self.prometheus
                .wait_for("another agent is elected", &another, WAIT_TIMEOUT);
            self.cluster.heal(freeze);
            self.matches(&unsteady).then_some(())
        });
        self.wait_until_firing(&["WarrenFrequentLeaderChanges"]);
        self.last_change = Instant::now();
        self.cluster.site.wait_for_members(3);
        self.wait_until_resolved(&["WarrenFrequentLeaderChanges"]);
    }

    pub(super) fn slow_down_disk(&mut self) {
        let slow = self.cluster.follower_index();
        let syncs = self
            .cluster
            .inject(Fault::SlowFsync(Duration::from_millis(200)), &[slow]);
        self.last_change = Instant::now();
        let mut edits = 0;
        let firing = firing_query("WarrenSlowDisk");
        eventually("the slow disk alert fires", WAIT_TIMEOUT, || {
            edits += 1;
            self.cluster
                .site
                .create_resource(&format!("slow-{edits}"), target::echo());
            self.matches(&firing).then_some(())
        });
        self.wait_until_firing(&["WarrenSlowDisk"]);
        self.cluster.heal(syncs);
        self.last_change = Instant::now();
        self.wait_until_resolved(&["WarrenSlowDisk"]);
        for number in 1..=edits {
            self.cluster
                .site
                .run(&[
                    "resources",
                    "delete",
                    &format!("slow-{number}"),
                    "--group",
                    GROUP,
                ])
                .assert_success();
        }
    }

    /// Temporarily reduces the lifetime of agent certificates to one minute. Agents renew after
    /// half of that.
    pub(super) fn shorten_certificates(&mut self) {
        self.configure_gateway("certificate_lifetime: 1m\n");
        self.cluster.site.add_agent("agent-5", &[]);
        self.cluster.site.wait_for_members(4);
        self.last_change = Instant::now();
        self.update_scrape_targets();
        let alerts = [
            "WarrenCertificateExpiringSoon",
            "WarrenCertificateExpiryImminent",
        ];
        self.wait_until_firing(&alerts);
        self.last_change = Instant::now();
        self.configure_gateway("");
        self.cluster.site.wait_for_members(4);
        self.update_scrape_targets();
        self.wait_until_resolved(&alerts);
        self.revoke_last_agent();
    }

    /// Revokes the member that joined last.
    fn revoke_last_agent(&mut self) {
        let last = self.cluster.site.agents.pop().expect("it was just added");
        self.cluster
            .site
            .run(&["agents", "revoke", &last.id])
            .assert_success();
        drop(last);
        self.update_scrape_targets();
    }

    fn configure_gateway(&mut self, yaml: &str) {
        self.cluster.site.write_file("gateway.yaml", yaml);
        self.cluster.site.kill_gateway();
        self.cluster.site.restart_gateway();
    }

    /// Adds an agent of another version if `WARREN_OLD_BIN` is set.
    pub(super) fn mix_versions(&mut self) {
        let Some(place) = other_version() else { return };
        self.last_change = Instant::now();
        self.cluster.site.add_agent_in(&place, "agent-6", &[]);
        self.cluster.site.wait_for_members(4);
        self.update_scrape_targets();
        self.wait_until_firing(&["WarrenVersionSkew"]);
        self.last_change = Instant::now();
        self.revoke_last_agent();
        self.wait_until_resolved(&["WarrenVersionSkew"]);
    }
}
