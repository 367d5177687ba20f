//! The test scenarios. Most inject a fault, wait for its alerts to fire, repair it and wait for them to
//! resolve.

use std::{
    fs,
    io::Write,
    net::SocketAddr,
    time::{Duration, Instant},
};

use serde_json::Value;
use warren_testkit::{
    AgentProcess, GROUP, OtherGateway, application, caller,
    disk::{SmallDisk, Syncs},
    eventually, hold, http,
    relay::End,
    target,
    tls::Credentials,
    tunnel::{self, Hello, Tunnel},
};

use super::{Run, SLOW, firing, other_version, strs};

impl Run {
    pub(super) fn calm(&self) {
        self.prometheus.wait_for("all are scraped", "sum(up) == 4", SLOW);
        hold("calm", Duration::from_secs(20), || true);
        // The machine's own disk may be nearly full.
        let fired = self
            .prometheus
            .now("ALERTS{alertname!=\"WarrenDiskSpaceLow\"}")
            .expect("the expression is valid");
        assert!(fired.is_empty(), "alerts fired without a fault: {fired:?}");
    }

    pub(super) fn drain(&self) {
        self.site.run(&["agents", "drain", "agent-2"]).ok();
        let draining = "warren_gateway_agents{status=\"draining\"} > 0";
        self.prometheus.wait_for("the drain is seen", draining, SLOW);
        self.site.run(&["agents", "enable", "agent-2"]).ok();
        self.site.wait_for_members(3);
    }

    pub(super) fn edit(&self) {
        for number in 0..5 {
            self.site.resource(&format!("edit-{number}"), target::echo());
        }
        let shop = self.site.resource_with("shop", application::mirror(), &["--http", "on"]);
        eventually("a request is counted", SLOW, || http::get(shop, "/").ok().filter(|got| got.0 == 200));
    }

    pub(super) fn cut_tunnels(&self) {
        for _ in 0..3 {
            self.relay.cut(End::Reset);
            hold("sessions make progress", Duration::from_secs(3), || true);
        }
        self.site.wait_for_members(3);
    }

    pub(super) fn lose_target(&mut self) {
        self.made = Instant::now();
        // By default the ports would close once the targets are down, and no more sessions would fail.
        let accept = ["--when-down", "accept"];
        let refusing = self.site.resource_with("refusing", target::refusing(), &accept);
        let denied = self.site.resource_with("denied", "127.0.0.99:5432", &accept);
        eventually("opens are refused and denied", SLOW, || {
            assert!(caller::ends_silently(refusing) && caller::ends_silently(denied));
            let found = self.prometheus.now(&firing("WarrenTargetErrors")).expect("the expression is valid");
            (!found.is_empty()).then_some(())
        });
        let alerts = ["WarrenTargetErrors", "WarrenResourceUnreachable"];
        self.all_fire(&alerts);
        self.made = Instant::now();
        for name in ["refusing", "denied"] {
            self.site.run(&["resources", "delete", name, "--group", GROUP]).ok();
        }
        self.all_end(&alerts);
    }

    pub(super) fn kill_one(&mut self) {
        // Hold sessions open so that killing the agent interrupts some.
        let held: Vec<_> = (0..9).map(|_| caller::open_echo(self.echo).expect("the session opens")).collect();
        let open: Vec<_> = self.site.sessions("echo");
        let carried = |agent: &AgentProcess| {
            let of_it =
                |session: &&Value| session["outcome"] == "open" && session["agent_id"] == agent.id.as_str();
            open.iter().filter(of_it).count()
        };
        let busiest = (0..3).max_by_key(|index| carried(&self.site.agents[*index])).expect("three members");
        self.kill(&[busiest]);
        let alerts = ["WarrenProcessDown", "WarrenAgentNotResponding", "WarrenGroupAtRisk"];
        self.all_fire(&alerts);
        self.restart(&[busiest]);
        self.fires("WarrenSessionsInterrupted");
        drop(held);
        self.all_end(&alerts);
        self.ends("WarrenSessionsInterrupted");
    }

    pub(super) fn kill_two(&mut self) {
        let leader = self.site.leader();
        let two = [leader, (leader + 1) % 3];
        self.kill(&two);
        self.fires("WarrenGroupNoQuorum");
        self.restart(&two);
        self.ends("WarrenGroupNoQuorum");
    }

    pub(super) fn kill_all(&mut self) {
        self.kill(&[0, 1, 2]);
        let alerts = ["WarrenGroupDown", "WarrenErrorBudgetFastBurn", "WarrenErrorBudgetSlowBurn"];
        self.all_fire(&alerts);
        self.restart(&[0, 1, 2]);
        self.all_end(&alerts);
    }

    pub(super) fn kill_gateway(&mut self) {
        self.made = Instant::now();
        self.site.kill_gateway();
        self.fires("WarrenAgentDisconnected");
        self.made = Instant::now();
        self.site.restart_gateway();
        self.site.wait_for_members(3);
        self.scrape();
        self.ends("WarrenAgentDisconnected");
    }

    /// Adds an agent with a small disk and fills that disk.
    pub(super) fn fill_disk(&mut self) {
        let disk = SmallDisk::over(&self.site.path("agent-4").join("data"), 16 << 10);
        self.site.add_agent_in(&disk.place(), "agent-4", &[]);
        self.site.wait_for_members(4);
        self.scrape();
        self.prometheus.wait_for("all are scraped", "sum(up) == 5", SLOW);
        self.made = Instant::now();
        disk.fill();
        let mut edits = 0;
        let full = firing("WarrenRaftStopped");
        eventually("the Raft log fails on the full disk", SLOW, || {
            edits += 1;
            self.site.resource(&format!("full-{edits}"), target::echo());
            let found = self.prometheus.now(&full).expect("the expression is valid");
            (!found.is_empty()).then_some(())
        });
        let alerts = ["WarrenRaftStopped", "WarrenDiskSpaceLow", "WarrenConfigLag"];
        self.all_fire(&alerts);
        self.made = Instant::now();
        disk.free();
        self.all_end(&alerts);
        self.lose_last();
    }

    /// Opens misbehaving tunnels with credentials taken from an agent.
    pub(super) fn intrude(&mut self) {
        self.site.run(&["groups", "create", "other"]).ok();
        let mut lent = self.site.start_agent("lent", &self.site.token_of("other", &[]), &[]);
        lent.process.ready();
        lent.process.kill();
        let credentials = Credentials::of_agent(&lent.data());
        self.break_protocol(&credentials);
        self.lose_proofs(&credentials);
        self.site.run(&["groups", "delete", "other", "--force"]).ok();
    }

    fn break_protocol(&self, credentials: &Credentials) {
        let hello = Hello { boot: 0x5EED, epoch: 1, slot: 0 };
        let mut tunnel = Tunnel::connect(self.site.listen(), credentials, hello).expect("a tunnel comes up");
        // The gateway may close the tunnel before it has read everything.
        let _ = tunnel.say_raw(&tunnel::message(2, &tunnel::frame(99, 0, b"")));
        let counted = "warren_tunnel_protocol_errors_total > 0";
        self.prometheus.wait_for("the broken frame is counted", counted, SLOW);
    }

    /// Opens tunnels that connect but never respond, as if a proxy were dropping their data.
    fn lose_proofs(&mut self, credentials: &Credentials) {
        self.made = Instant::now();
        let silent = firing("WarrenTunnelVerificationFailing");
        eventually("unverified tunnels are closed", SLOW, || {
            let mut tunnel =
                Tunnel::upgrade(self.site.listen(), credentials).expect("the upgrade is accepted");
            tunnel.say(&Hello { boot: 0x51E7, epoch: 1, slot: 0 }.frame()).expect("the hello is sent");
            let closed = tunnel.closed();
            assert!(closed.is_ok(), "the gateway closes the tunnel: {closed:?}");
            let found = self.prometheus.now(&silent).expect("the expression is valid");
            (!found.is_empty()).then_some(())
        });
        self.fires("WarrenTunnelVerificationFailing");
        self.made = Instant::now();
        self.ends("WarrenTunnelVerificationFailing");
    }

    /// Sends sessions through a second gateway that has no agent tunnels and must forward them.
    pub(super) fn pass_on(&mut self) {
        self.other = Some(OtherGateway::start(&self.site, 2, &strs(&self.shared)));
        self.scrape();
        let there = SocketAddr::from(([127, 0, 0, 2], self.echo.port()));
        let (mut held, _) =
            eventually("the second gateway forwards sessions", SLOW, || caller::open_echo(there).ok()).0;
        let passing =
            "sum(rate(warren_gateway_forwarded_total[10s])) > 0 and sum(warren_gateway_peer_sessions) > 0";
        eventually("the metrics are scraped", SLOW, || {
            caller::open_echo(there).expect("the session is forwarded");
            caller::round_trip(&mut held, b"it goes on").expect("the session is forwarded");
            let found = self.prometheus.now(passing).expect("the expression is valid");
            (!found.is_empty()).then_some(())
        });
    }

    /// Sends plaintext HTTP to the TLS ports of the gateway and of an agent.
    pub(super) fn strangers(&mut self) {
        let peer = self.site.agents[0].process.address("peer");
        for address in [self.site.listen(), peer] {
            for _ in 0..10 {
                let mut socket = caller::connect(address).expect("the port is open");
                let _ = socket.write_all(b"GET / HTTP/1.1\r\n\r\n");
            }
        }
        hold("the metrics are scraped", Duration::from_secs(5), || true);
    }

    /// Drops all packets to one follower's peer port.
    pub(super) fn cut_off(&mut self) {
        let deaf = (self.site.leader() + 1) % 3;
        let peer = self.site.agents[deaf].process.address("peer");
        self.made = Instant::now();
        self.firewall.drop_port(peer.port());
        self.fires("WarrenAgentPartitioned");
        self.made = Instant::now();
        self.firewall.clear();
        self.ends("WarrenAgentPartitioned");
    }

    /// Repeatedly freezes the leader to force elections.
    pub(super) fn freeze_leaders(&mut self) {
        // Earlier elections must not count.
        let calm = "max(increase(warren_raft_leader_changes_total[60s])) < 1";
        self.prometheus.wait_for("earlier elections are past", calm, SLOW * 2);
        self.made = Instant::now();
        let unsteady = firing("WarrenFrequentLeaderChanges");
        eventually("the leader change alert fires", SLOW * 2, || {
            let leader = self.site.leader();
            let leader = &self.site.agents[leader];
            leader.process.freeze();
            let another = format!("max(warren_raft_is_leader{{instance!=\"{}\"}}) == 1", leader.name);
            self.prometheus.wait_for("another agent is elected", &another, SLOW);
            leader.process.thaw();
            let found = self.prometheus.now(&unsteady).expect("the expression is valid");
            (!found.is_empty()).then_some(())
        });
        self.fires("WarrenFrequentLeaderChanges");
        self.made = Instant::now();
        self.site.wait_for_members(3);
        self.ends("WarrenFrequentLeaderChanges");
    }

    pub(super) fn slow_disk(&mut self) {
        let slow = (self.site.leader() + 1) % 3;
        let syncs = Syncs::delayed(&self.site.agents[slow].process, Duration::from_millis(200));
        self.made = Instant::now();
        let mut edits = 0;
        let firing = firing("WarrenSlowDisk");
        eventually("the slow disk alert fires", SLOW, || {
            edits += 1;
            self.site.resource(&format!("slow-{edits}"), target::echo());
            let found = self.prometheus.now(&firing).expect("the expression is valid");
            (!found.is_empty()).then_some(())
        });
        self.fires("WarrenSlowDisk");
        drop(syncs);
        self.made = Instant::now();
        self.ends("WarrenSlowDisk");
        for number in 1..=edits {
            self.site.run(&["resources", "delete", &format!("slow-{number}"), "--group", GROUP]).ok();
        }
    }

    /// Temporarily reduces the lifetime of agent certificates to one minute. Agents renew after half of that.
    pub(super) fn shorten_certificates(&mut self) {
        self.configure_gateway("certificate_lifetime: 1m\n");
        self.site.add_agent("agent-5", &[]);
        self.site.wait_for_members(4);
        self.made = Instant::now();
        self.scrape();
        let alerts = ["WarrenCertificateExpiringSoon", "WarrenCertificateExpiryImminent"];
        self.all_fire(&alerts);
        self.made = Instant::now();
        self.configure_gateway("");
        self.site.wait_for_members(4);
        self.scrape();
        self.all_end(&alerts);
        self.lose_last();
    }

    /// Revokes the member that joined last.
    fn lose_last(&mut self) {
        let last = self.site.agents.pop().expect("it was just added");
        self.site.run(&["agents", "revoke", &last.id]).ok();
        drop(last);
        self.scrape();
    }

    fn configure_gateway(&mut self, yaml: &str) {
        fs::write(self.site.path("gateway.yaml"), yaml).expect("the site's directory can be written");
        self.site.kill_gateway();
        self.site.restart_gateway();
    }

    /// Adds an agent of another version if `WARREN_OLD_BIN` is set.
    pub(super) fn mix_versions(&mut self) {
        let Some(place) = other_version() else { return };
        self.made = Instant::now();
        self.site.add_agent_in(&place, "agent-6", &[]);
        self.site.wait_for_members(4);
        self.scrape();
        self.fires("WarrenVersionSkew");
        self.made = Instant::now();
        self.lose_last();
        self.ends("WarrenVersionSkew");
    }
}
