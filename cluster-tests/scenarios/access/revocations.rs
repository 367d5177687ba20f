//! A revoked credential stays revoked after a restart, a restore and a failover of the store.

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use warren_testkit::{
    ExtraGateway, FakeClock, Postgres, Process, Relay, Site, caller, eventually,
    faults::relay::CloseMode, http, target,
};

use crate::access::connect::ConnectJob;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A caller's token and an admin's token.
struct Tokens {
    caller: String,
    user: String,
}

impl Tokens {
    /// Creates a caller and an admin with this name.
    fn create(site: &Site, name: &str) -> Self {
        let token = |args: &[&str]| site.run_json(args)["token"].as_str().unwrap().to_owned();
        Self {
            caller: token(&["callers", "create", name, "--allow", "site/echo"]),
            user: token(&["users", "create", name, "--role", "admin"]),
        }
    }

    /// Returns whether the gateway at `url` accepts each of the two.
    fn are_accepted(&self, site: &Site, url: &str) -> [bool; 2] {
        let whoami = site.run_with_env(
            &["whoami"],
            &[("WARREN_API", url), ("WARREN_TOKEN", &self.user)],
        );
        [
            is_caller_accepted(site, url, &self.caller),
            whoami.code == 0,
        ]
    }
}

fn is_caller_accepted(site: &Site, url: &str, token: &str) -> bool {
    let mut connect = site.cli();
    connect
        .args(["connect", "site/echo", "--exec", "true"])
        .env("WARREN_API", url)
        .env("WARREN_TOKEN", token);
    connect.output().unwrap().status.success()
}

/// Starts `warren connect`, and returns it with its local address.
fn start_connect(site: &Site, url: &str, token: &str) -> (ConnectJob, SocketAddr) {
    let job = ConnectJob::start(site, url, token, &["echo"]);
    let address = job.port(0);
    (job, address)
}

fn can_open_session(site: &Site, url: &str, token: &str) -> bool {
    let (_job, address) = start_connect(site, url, token);
    caller::open_echo(address).is_ok()
}

fn start_site(gateway_args: &[&str]) -> Site {
    let mut site = Site::builder().gateway_args(gateway_args).start();
    site.add_agent("agent-1", &[]);
    site.create_token_resource("echo", target::echo());
    site
}

fn revoke(site: &Site) {
    for kind in ["callers", "users"] {
        site.run(&[kind, "delete", "deleted"]).assert_success();
    }
    site.run(&["callers", "rotate", "rotated"]).assert_success();
    site.run(&["users", "renew", "rotated"]).assert_success();
}

fn wait_for_condition(gateway: &mut Process, code: &str) {
    let metrics = gateway.address("metrics");
    eventually(code, TIMEOUT, || {
        http::get(metrics, "/readyz")
            .ok()?
            .1
            .contains(code)
            .then_some(())
    });
}

/// Waits until the gateway accepts `kept`, and checks that it rejects `revoked`.
fn assert_only_kept_is_accepted(site: &Site, url: &str, kept: &Tokens, revoked: &[Tokens]) {
    eventually("valid tokens are accepted", TIMEOUT, || {
        (kept.are_accepted(site, url) == [true; 2]).then_some(())
    });
    for tokens in revoked {
        assert_eq!(tokens.are_accepted(site, url), [false; 2], "at {url}");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn revocations_survive_a_failover_to_a_lagging_replica() {
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
    ];
    let mut site = start_site(&shared);
    let mut peer = ExtraGateway::start(&site, 2, &shared);
    let kept = Tokens::create(&site, "kept");
    let revoked = ["deleted", "rotated"].map(|name| Tokens::create(&site, name));
    let locked = Tokens::create(&site, "locked").caller;
    postgres.create_lagging_replica();
    revoke(&site);
    site.run(&["lock", "caller", "locked"]).assert_success();
    let read_journal =
        |gateway: &str| fs::read_to_string(site.path(gateway).join("data/revocations.journal"));
    let count = read_journal("gateway").unwrap().lines().count();
    eventually("the peer has the revocations", TIMEOUT, || {
        (read_journal("gateway-2").ok()?.lines().count() == count).then_some(())
    });

    // No gateway can repair a standby.
    postgres.fail_over();
    wait_for_condition(&mut site.gateway, "store_read_only");
    wait_for_condition(&mut peer.process, "store_read_only");
    for url in [&site.url(), &peer.url] {
        assert_only_kept_is_accepted(&site, url, &kept, &revoked);
        assert!(
            !can_open_session(&site, url, &locked) && can_open_session(&site, url, &kept.caller)
        );
    }
    assert_eq!(site.run_list(&["lock", "list"])[0]["target"], "locked");

    // Only the peer has the revocations now, and only on its disk.
    site.kill_gateway();
    fs::remove_file(site.path("gateway/data/revocations.journal")).unwrap();
    peer.process.kill();
    postgres.promote();
    peer.restart(&site);
    site.restart_gateway();
    for url in [&site.url(), &peer.url] {
        assert_only_kept_is_accepted(&site, url, &kept, &revoked);
    }
    wait_for_condition(&mut peer.process, "store_rolled_back");
    assert!(
        site.api
            .list("audit")
            .to_string()
            .contains("revocations.reapply")
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_that_alone_has_lost_the_store_drains_and_returns() {
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let store = postgres.create_database("warren");
    let key = postgres
        .data_dir()
        .with_file_name("operator.key")
        .display()
        .to_string();
    let mut site = start_site(&["--operator-key-file", &key, "--store", &store]);
    let [kept, deleted, rotated, locked] =
        ["kept", "deleted", "rotated", "locked"].map(|name| Tokens::create(&site, name));
    let relay = Relay::start(([127, 0, 0, 1], postgres.port()).into());
    let relayed = format!(
        "postgres://warren@{}/warren?sslmode=disable",
        relay.address()
    );
    let mut peer = ExtraGateway::start(
        &site,
        2,
        &[
            "--operator-key-file",
            &key,
            "--store",
            &relayed,
            "--drain-timeout",
            "2s",
        ],
    );
    let mut sessions = [&kept, &deleted, &rotated, &locked].map(|tokens| {
        let (job, address) = start_connect(&site, &peer.url, &tokens.caller);
        let ((session, _), _) = eventually("the peer forwards", TIMEOUT, || {
            caller::open_echo(address).ok()
        });
        (job, session)
    });
    let peer_metrics = peer.process.address("metrics");
    let count_tunnels =
        || http::sum_samples(&http::metrics(peer_metrics), "warren_gateway_tunnels", "");
    site.run_json(&["groups", "create", "other"]);
    let mut agent = site.start_agent(
        "other-1",
        &site.create_token_for("other", &[]),
        &["--gateway", &peer.url],
    );
    agent.process.wait_ready();
    site.agents.push(agent);
    eventually("the agent has a tunnel to the peer", TIMEOUT, || {
        (count_tunnels() > 0.0).then_some(())
    });
    eventually("the peer has a copy of the store", TIMEOUT, || {
        site.path("gateway-2/data/store-cache.jsonl")
            .exists()
            .then_some(())
    });
    relay.refuse_connections();
    relay.cut(CloseMode::Reset);
    wait_for_condition(&mut peer.process, "store_unreachable");

    // The peer's copy of the store lacks these. It must not call them invalid.
    let late = Tokens::create(&site, "late");
    let env = [("WARREN_API", &*peer.url), ("WARREN_TOKEN", &late.user)];
    let whoami = site.run_with_env(&["whoami"], &env);
    assert!(whoami.stderr.contains("store_unavailable"), "{whoami:?}");

    revoke(&site);
    site.run(&["lock", "caller", "locked"]).assert_success();
    wait_for_condition(&mut peer.process, "store_isolated");
    assert_eq!(http::get(peer_metrics, "/readyz").unwrap().0, 503);
    eventually("the peer refuses every token", TIMEOUT, || {
        (kept.are_accepted(&site, &peer.url) == [false; 2]).then_some(())
    });
    for (_, session) in &mut sessions {
        caller::wait_for_close(session, TIMEOUT).unwrap();
    }
    eventually("the peer disconnects the agent", TIMEOUT, || {
        (count_tunnels() == 0.0).then_some(())
    });

    eventually("a restart cannot use the outdated copy", TIMEOUT, || {
        (!site.path("gateway-2/data/store-cache.jsonl").exists()).then_some(())
    });

    relay.heal();
    assert_only_kept_is_accepted(&site, &peer.url, &kept, &[deleted, rotated]);
    eventually("the peer serves again", TIMEOUT, || {
        can_open_session(&site, &peer.url, &late.caller).then_some(())
    });
    assert!(!can_open_session(&site, &peer.url, &locked.caller));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_without_the_store_drains_however_it_last_stopped() {
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let key = key.display().to_string();
    let site = start_site(&["--operator-key-file", &key, "--store", &store]);
    let [kept, deleted, rotated, locked] =
        ["kept", "deleted", "rotated", "locked"].map(|name| Tokens::create(&site, name));

    let relay = Relay::start(([127, 0, 0, 1], postgres.port()).into());
    let relayed = format!(
        "postgres://warren@{}/warren?sslmode=disable",
        relay.address()
    );
    let args = [
        "--operator-key-file",
        &key,
        "--store",
        &relayed,
        "--drain-timeout",
        "1s",
    ];
    let mut peers = [2, 3, 4].map(|number| ExtraGateway::start(&site, number, &args));
    for number in [2, 3, 4] {
        let file = site.path(&format!("gateway-{number}/data/store-cache.jsonl"));
        eventually("the peer has a copy of the store", TIMEOUT, || {
            file.exists().then_some(())
        });
    }

    // A clean stop removes the gateway from the store, so its peers no longer know it.
    let [stopped, killed, upgraded] = &mut peers;
    stopped.process.terminate();
    stopped.process.wait(TIMEOUT);
    killed.process.kill();
    upgraded.process.upgrade().unwrap();

    relay.refuse_connections();
    relay.cut(CloseMode::Reset);
    revoke(&site);
    site.run(&["lock", "caller", "locked"]).assert_success();
    stopped.restart(&site);
    killed.restart(&site);

    for peer in &mut peers {
        wait_for_condition(&mut peer.process, "store_isolated");
        eventually("the peer refuses every token", TIMEOUT, || {
            (kept.are_accepted(&site, &peer.url) == [false; 2]).then_some(())
        });
        for tokens in [&deleted, &rotated, &locked] {
            assert_eq!(tokens.are_accepted(&site, &peer.url), [false; 2]);
        }
    }

    relay.heal();
    let revoked = [deleted, rotated];
    for peer in &peers {
        assert_only_kept_is_accepted(&site, &peer.url, &kept, &revoked);
        assert!(!can_open_session(&site, &peer.url, &locked.caller));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_that_stopped_last_learns_that_a_restarted_peer_has_the_store() {
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let key = key.display().to_string();
    let mut site = start_site(&["--operator-key-file", &key, "--store", &store]);
    let relay = Relay::start(([127, 0, 0, 1], postgres.port()).into());
    let relayed = format!(
        "postgres://warren@{}/warren?sslmode=disable",
        relay.address()
    );
    let mut peer = ExtraGateway::start(
        &site,
        2,
        &["--operator-key-file", &key, "--store", &relayed],
    );

    site.gateway.terminate();
    site.gateway.wait(TIMEOUT);
    eventually("the peer has saved that it is alone", TIMEOUT, || {
        let saved = fs::read_to_string(site.path("gateway-2/data/store-cache.jsonl")).ok()?;
        saved.contains(r#"["stopped_gateways","#).then_some(())
    });
    peer.process.terminate();
    peer.process.wait(TIMEOUT);

    relay.refuse_connections();
    site.restart_gateway();
    peer.restart(&site);
    wait_for_condition(&mut peer.process, "store_isolated");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn stopped_gateway_learns_that_a_peer_which_it_never_knew_has_the_store() {
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let key = key.display().to_string();
    let mut site = start_site(&["--operator-key-file", &key, "--store", &store]);
    let relay = Relay::start(([127, 0, 0, 1], postgres.port()).into());
    let relayed = format!(
        "postgres://warren@{}/warren?sslmode=disable",
        relay.address()
    );
    let args = ["--operator-key-file", &key, "--store", &relayed];
    let mut stopped = ExtraGateway::start(&site, 2, &args);

    for process in [&mut stopped.process, &mut site.gateway] {
        process.terminate();
        process.wait(TIMEOUT);
    }
    let _new = ExtraGateway::start(&site, 3, &["--operator-key-file", &key, "--store", &store]);

    relay.refuse_connections();
    stopped.restart(&site);
    wait_for_condition(&mut stopped.process, "store_isolated");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn restarts_during_a_shared_outage_isolate_nobody() {
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
    postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let key = key.display().to_string();
    let relay = Relay::start(([127, 0, 0, 1], postgres.port()).into());
    let store = format!(
        "postgres://warren@{}/warren?sslmode=disable",
        relay.address()
    );
    let args = ["--operator-key-file", &key, "--store", &store];
    let site = start_site(&args);
    let mut peer = ExtraGateway::start(&site, 2, &args);
    let count_dials = |gateway: &Process| {
        let log = gateway.log();
        log.matches("tunnel to peer gateway established").count()
    };
    eventually("the gateways know each other", TIMEOUT, || {
        (count_dials(&site.gateway) > 0 && count_dials(&peer.process) > 0).then_some(())
    });

    relay.refuse_connections();
    relay.cut(CloseMode::Reset);
    eventually("the gateway notices the outage", TIMEOUT, || {
        site.gateway
            .log()
            .contains("store_unreachable")
            .then_some(())
    });

    // Longer than a gateway waits before it reports isolation.
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(8) {
        peer.process.kill();
        let dials = count_dials(&peer.process);
        peer.restart(&site);
        eventually("the peer dials", TIMEOUT, || {
            (count_dials(&peer.process) > dials).then_some(())
        });
    }
    let log = site.gateway.log();
    assert!(!log.contains("store_isolated"), "{log}");
}

#[test]
#[ignore = "needs PostgreSQL and libfaketime"]
fn gateway_with_a_wrong_clock_drains_unless_it_is_the_only_one() {
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let shared = [
        "--operator-key-file",
        key.to_str().unwrap(),
        "--store",
        &store,
    ];
    let mut site = start_site(&shared);
    let tokens = Tokens::create(&site, "kept");
    let clock = FakeClock::new();
    let mut peer = ExtraGateway::start_in(&site, 2, &shared, &clock.launch_env());
    clock.set_offset(120);
    wait_for_condition(&mut peer.process, "clock_isolated");
    eventually("it refuses callers", TIMEOUT, || {
        (!is_caller_accepted(&site, &peer.url, &tokens.caller)).then_some(())
    });
    assert!(can_open_session(&site, &site.url(), &tokens.caller));

    site.kill_gateway();
    eventually("it accepts callers", TIMEOUT, || {
        is_caller_accepted(&site, &peer.url, &tokens.caller).then_some(())
    });
    wait_for_condition(&mut peer.process, "gateway_clock_skew");
}

#[test(quick)]
fn revocations_survive_a_restore() {
    let mut site = start_site(&[]);
    let kept = Tokens::create(&site, "kept");
    let revoked = ["deleted", "rotated"].map(|name| Tokens::create(&site, name));
    let data = site.path("gateway/data");
    let backup = site.path("store.jsonl");
    let run_store_command = |site: &Site, flag: &str| {
        site.run(&[
            "gateway",
            "--data-dir",
            data.to_str().unwrap(),
            flag,
            backup.to_str().unwrap(),
        ])
        .assert_success();
    };
    run_store_command(&site, "--export");
    revoke(&site);

    site.kill_gateway();
    for name in ["gateway.db", "gateway.db-wal", "gateway.db-shm"] {
        drop(fs::remove_file(data.join(name)));
    }
    run_store_command(&site, "--import");
    site.restart_gateway();
    assert_only_kept_is_accepted(&site, &site.url(), &kept, &revoked);
    assert!(
        !site
            .run_list(&["callers", "list"])
            .to_string()
            .contains("deleted")
    );
    let rotated = site.run_json(&["callers", "rotate", "rotated"]);
    assert!(is_caller_accepted(
        &site,
        &site.url(),
        rotated["token"].as_str().unwrap()
    ));
}

#[test]
fn setup_file_does_not_bring_back_a_revoked_token() {
    let dir = tempfile::tempdir().unwrap();
    let setup = dir.path().join("setup.yaml");
    let declare = |name: &str, letter: &str| {
        let token = format!("wrn_{}", letter.repeat(32));
        fs::write(dir.path().join(name), &token).unwrap();
        token
    };
    let leaked = [declare("deleted", "a"), declare("rotated", "b")];
    let document = "groups: {site: {}}\ncallers:\n  deleted: {allow: ['site/*'], token: {file: deleted}}\n  \
                    rotated: {allow: ['site/*'], token: {file: rotated}}\n";
    fs::write(&setup, "groups: {}").unwrap();
    let mut site = start_site(&["--apply", setup.to_str().unwrap()]);
    fs::write(&setup, document).unwrap();
    let wait_until_accepted = |site: &Site, token: &str| {
        eventually("the token is accepted", TIMEOUT, || {
            is_caller_accepted(site, &site.url(), token).then_some(())
        });
    };
    leaked
        .iter()
        .for_each(|token| wait_until_accepted(&site, token));
    site.run(&["callers", "delete", "deleted"]).assert_success();
    site.run(&["callers", "rotate", "rotated"]).assert_success();

    site.kill_gateway();
    site.restart_gateway();
    wait_for_condition(&mut site.gateway, "apply_failed");
    assert!(
        site.gateway
            .log()
            .contains("callers.rotated.token: the token has been revoked")
    );
    assert!(!site.gateway.log().contains("the setup file, retrying"));
    wait_until_accepted(&site, &site.admin_token());
    assert!(
        !leaked
            .iter()
            .any(|token| is_caller_accepted(&site, &site.url(), token))
    );

    let renewed = [declare("deleted", "c"), declare("rotated", "d")];
    for token in &renewed {
        wait_until_accepted(&site, token);
    }

    // A gateway that has missed the new version must not revoke what that has added.
    site.kill_gateway();
    fs::write(&setup, "groups: {}").unwrap();
    let hour_ago = std::time::SystemTime::now() - Duration::from_hours(1);
    let old = fs::File::open(&setup).unwrap();
    old.set_modified(hour_ago).unwrap();
    site.restart_gateway();
    wait_for_condition(&mut site.gateway, "apply_failed");
    assert!(site.gateway.log().contains("a newer version of the setup"));
    for token in &renewed {
        wait_until_accepted(&site, token);
    }
}
