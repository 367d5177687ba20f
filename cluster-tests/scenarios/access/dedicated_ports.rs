//! Dedicated ports, which belong to one caller and close with it.

use std::{
    collections::BTreeMap,
    fs,
    io::Read,
    net::SocketAddr,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use warren_testkit::{
    ExtraGateway, FakeClock, GROUP, Postgres, Relay, Site, caller, eventually,
    faults::relay::Direction,
    http, ports,
    rpc::{
        RpcError,
        admin::{CreateCallerRequest, CreateCallerResponse, DeleteCallerRequest, EmptyResponse},
    },
    servers::http_app,
    target,
    wait::sleep_until,
};

use crate::lifecycle::hot_restart::{upgrade, wait_for_one_process};

const TIMEOUT: Duration = Duration::from_secs(60);

fn lease(site: &Site, name: &str, resource: &str, flags: &[&str]) -> SocketAddr {
    let create = [
        "callers",
        "create",
        name,
        "--allow",
        resource,
        "--dedicated-port",
    ];
    endpoint_address(&site.run_json(&[&create, flags].concat()))
}

fn endpoint_address(caller: &Value) -> SocketAddr {
    let endpoint = &caller["endpoints"][0];
    assert_eq!(endpoint["auth"], "dedicated_port", "{caller}");
    format!(
        "{}:{}",
        endpoint["host"].as_str().unwrap(),
        endpoint["port"]
    )
    .parse()
    .unwrap()
}

fn at_second_gateway(address: SocketAddr) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 2], address.port()))
}

fn wait_until_refused(address: SocketAddr) {
    eventually("the port refuses connections", TIMEOUT, || {
        caller::connect(address).err()
    });
}

/// Asserts that no session opens a second from now. A slow machine only checks later.
fn assert_unserved_after_one_second(addresses: &[SocketAddr]) {
    sleep_until(Instant::now() + Duration::from_secs(1));
    for address in addresses {
        assert!(
            caller::open_echo(*address).is_err(),
            "{address} is still served"
        );
    }
}

#[test(quick)]
fn dedicated_port_follows_its_caller() {
    let range = ports::reserve_range(8).to_string();
    let mut site = Site::builder()
        .gateway_args(&["--dedicated-ports", &range])
        .start();
    site.add_agent("agent", &[]);
    site.wait_for_members(1);
    site.create_token_resource("echo", target::echo());
    site.create_resource_with(
        "web",
        http_app::mirror(),
        &["--http", "on", "--callers", "token"],
    );

    let first = lease(&site, "run", "site/echo", &[]);
    let (mut session, _) = caller::open_echo(first).unwrap();
    assert_eq!(site.sessions("echo")[0]["caller_name"], "run");
    let updated = site.run_json(&[
        "callers",
        "update",
        "run",
        "--allow",
        "site/echo",
        "--allow",
        "site/web",
    ]);
    caller::round_trip(&mut session, b"an update keeps the port").unwrap();
    let web = SocketAddr::new(
        first.ip(),
        updated["dedicated_ports"][1]["port"].as_u64().unwrap() as u16,
    );
    assert_eq!(http::get(web, "/").unwrap().0, 200);
    site.run_json(&["callers", "update", "run", "--allow", "site/echo"]);
    wait_until_refused(web);

    let web = lease(&site, "reader", "site/web", &[]);
    site.run_json(&["resources", "delete", "web", "--group", GROUP]);
    wait_until_refused(web);
    site.create_resource_with(
        "web",
        http_app::mirror(),
        &["--http", "on", "--callers", "token"],
    );
    assert_eq!(
        site.run_json(&["callers", "show", "reader"])["dedicated_ports"],
        Value::Array(Vec::new())
    );

    let second = endpoint_address(&site.run_json(&["callers", "rotate", "run"]));
    caller::wait_for_close(&mut session, TIMEOUT).unwrap();
    wait_until_refused(first);
    let viewer = site.run_json(&["users", "create", "viewer", "--role", "viewer"]);
    let shown = site.run_with_env(
        &["callers", "show", "run"],
        &[("WARREN_TOKEN", viewer["token"].as_str().unwrap())],
    );
    assert_eq!(
        shown.try_json().unwrap()["dedicated_ports"],
        Value::Array(Vec::new())
    );

    let elsewhere = lease(
        &site,
        "far",
        "site/echo",
        &["--allowed-networks", "192.0.2.0/24"],
    );
    assert!(caller::open_echo(elsewhere).is_err());

    // Three ports remain, and those that were released may be reused.
    let exhausted = (0..7).find_map(|number| {
        let name = format!("filler-{number}");
        let output = site.run(&[
            "callers",
            "create",
            &name,
            "--allow",
            "site/echo",
            "--dedicated-port",
        ]);
        (output.code != 0).then_some((name, output.stderr))
    });
    let (name, error) = exhausted.expect("the range is exhausted");
    assert!(
        error.contains(&format!("port range {range} is exhausted")),
        "{error}"
    );
    assert_ne!(site.run(&["callers", "show", &name]).code, 0);
    caller::open_echo(second).unwrap();

    site.kill_gateway();
    site.restart_gateway();
    let ((mut session, _), _) = eventually("the port is back", TIMEOUT, || {
        caller::open_echo(second).ok()
    });
    site.run_json(&["callers", "delete", "run"]);
    caller::wait_for_close(&mut session, TIMEOUT).unwrap();
    wait_until_refused(second);
}

#[test]
fn deleting_a_group_does_not_reset_its_customers_quota() {
    let mut site = Site::builder()
        .gateway_args(&["--dedicated-ports", &ports::reserve_range(5).to_string()])
        .start();
    let try_lease = |site: &Site, name: &str, group: &str| {
        site.run(&[
            "callers",
            "create",
            name,
            "--allow",
            &format!("{group}/db"),
            "--dedicated-port",
        ])
    };
    site.run_json(&["customers", "create", "acme"]);
    site.run_json(&["groups", "create", "old", "--customer", "acme"]);
    for number in 0..4 {
        try_lease(&site, &format!("run-{number}"), "acme/old").assert_success();
    }
    site.run(&["groups", "delete", "acme/old"]).assert_success();
    site.run_json(&["groups", "create", "new", "--customer", "acme"]);
    // A gateway that starts now has never known the deleted group.
    site.kill_gateway();
    site.restart_gateway();
    let error = try_lease(&site, "more", "acme/new").stderr;
    assert!(error.contains("it holds 4 ports"), "{error}");
    try_lease(&site, "other", GROUP).assert_success();

    // A port that was leased before its resource existed is kept.
    site.create_token_resource("db", target::echo());
    assert_eq!(
        site.run_json(&["callers", "show", "other"])["dedicated_ports"][0]["resource"],
        "site/db"
    );
}

#[test]
fn leases_avoid_the_ports_that_resources_have_just_lost() {
    let range = ports::reserve_range(100);
    let dir = tempfile::tempdir().unwrap();
    let [config, setup] = ["gateway.yaml", "setup.yaml"].map(|name| dir.path().join(name));
    fs::write(&config, "{}").unwrap();
    let mut site = Site::builder()
        .gateway_args(&["--config", config.to_str().unwrap()])
        .start();
    let former = range.low..=range.high - 3;
    let declare = |port| format!("db-{port}: {{target: 'db:1', listen: {port}}},");
    for resources in [former.clone().map(declare).collect(), String::new()] {
        let document = format!("groups: {{site: {{resources: {{{resources}}}}}}}");
        fs::write(&setup, document).unwrap();
        site.run_json(&["apply", "-f", setup.to_str().unwrap()]);
    }
    site.kill_gateway();
    let document = format!("ingress: {{dedicated_ports: '{range}'}}");
    fs::write(&config, document).unwrap();
    site.restart_gateway();
    for name in ["first", "second", "third"] {
        let create = ["callers", "create", name, "--allow", "site/db"];
        let caller = site.run_json(&[&create[..], &["--dedicated-port"]].concat());
        let port = caller["caller"]["dedicated_ports"][0]["port"].as_u64();
        assert!(port > Some((*former.end()).into()), "{caller}");
    }
}

/// Two gateways with agents of the groups `site` and `acme/plant`. The second reaches the store
/// through a relay.
struct TwoGateways {
    site: Site,
    second: ExtraGateway,
    store_relay: Relay,
    postgres: Postgres,
}

impl TwoGateways {
    fn start(port_count: u16) -> Self {
        Self::start_with(port_count, "dedicated_port_quarantine: 10s")
    }

    /// `setting` is another key of `ingress`.
    fn start_with(port_count: u16, setting: &str) -> Self {
        let ports = ports::reserve_range(port_count);
        let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
        let store = postgres.create_database("warren");
        let [key, config] =
            ["operator.key", "gateway.yaml"].map(|name| postgres.data_dir().with_file_name(name));
        fs::write(
            &config,
            format!("ingress: {{dedicated_ports: {ports}, {setting}}}"),
        )
        .unwrap();
        let shared = [
            "--operator-key-file",
            key.to_str().unwrap(),
            "--config",
            config.to_str().unwrap(),
            "--drain-timeout=2s",
            "--store",
        ];
        let mut site = Site::builder()
            .gateway_args(&shared)
            .gateway_args(&[&store])
            .start();
        let store_relay = Relay::start(([127, 0, 0, 1], postgres.port()).into());
        let relayed = format!(
            "postgres://warren@{}/warren?sslmode=disable",
            store_relay.address()
        );
        let second = ExtraGateway::start(&site, 2, &[&shared[..], &[&relayed]].concat());
        let site_key = site.site_key();
        site.add_agent(
            "agent",
            &["--gateway", &second.url, "--site-key", &site_key],
        );
        site.wait_for_members(1);
        Self {
            site,
            second,
            store_relay,
            postgres,
        }
    }
}

/// Both processes of the restarting gateway learn of each lease, and either may bind its port first.
#[test(heavy)]
#[ignore = "needs PostgreSQL"]
fn port_that_is_leased_during_a_hot_restart_resets_no_caller() {
    let TwoGateways { site, second, .. } = &TwoGateways::start(200);
    site.create_token_resource("echo", target::echo());
    let request = json!({"resource": "site/echo", "ttl": "60s", "dedicated_port": true});

    thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            for _ in 0..3 {
                upgrade(&second.process);
                wait_for_one_process(&second.process);
            }
        });

        while !restarts.is_finished() {
            let lease = site.api.post("leases", &request);
            let address = at_second_gateway(endpoint_address(&lease));
            // The second gateway may not have heard of the lease yet.
            let (mut session, _) = eventually("the port accepts connections", TIMEOUT, || {
                caller::connect(address).ok()
            });

            caller::round_trip(&mut session, b"hello").unwrap();
            site.run_json(&["callers", "delete", lease["caller"]["id"].as_str().unwrap()]);
        }
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn dedicated_port_closes_at_every_gateway() {
    let TwoGateways { site, postgres, .. } = &TwoGateways::start(100);
    site.create_token_resource("echo", target::echo());
    let open_at_both = |address| {
        [address, at_second_gateway(address)].map(|address| {
            (
                address,
                eventually("the port is served", TIMEOUT, || {
                    caller::open_echo(address).ok()
                })
                .0
                .0,
            )
        })
    };
    let wait_until_closed = |sessions: [(SocketAddr, _); 2]| {
        for (address, mut session) in sessions {
            caller::wait_for_close(&mut session, TIMEOUT).unwrap();
            wait_until_refused(address);
        }
    };
    let deleted = open_at_both(lease(site, "deleted", "site/echo", &[]));
    site.run_json(&["callers", "delete", "deleted"]);
    assert_unserved_after_one_second(&[deleted[1].0, deleted[0].0]);
    wait_until_closed(deleted);

    // A slow machine may need several leases to open both sessions in time.
    let expiring = (1..).find_map(|attempt| {
        let address = lease(
            site,
            &format!("expiring-{attempt}"),
            "site/echo",
            &["--expires", &format!("{}s", 2 * attempt)],
        );
        let [first, second] = [address, at_second_gateway(address)]
            .map(|address| Some((address, caller::open_echo(address).ok()?.0)));
        assert!(attempt < 8, "no lease was served");
        Some([first?, second?])
    });
    wait_until_closed(expiring.unwrap());

    let address = lease(site, "lasting", "site/echo", &[]);
    let [_, (_, mut session)] = open_at_both(address);
    // If no gateway can confirm the lease, its port closes before it can go to another resource.
    postgres.stop();
    sleep_until(Instant::now() + Duration::from_secs(8));
    assert_unserved_after_one_second(&[address, at_second_gateway(address)]);
    caller::round_trip(&mut session, b"the session outlives the listener").unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn database_login_ends_with_its_port_on_a_gateway_without_the_store() {
    let TwoGateways {
        site,
        store_relay,
        postgres,
        ..
    } = &TwoGateways::start(10);
    let server = format!("127.0.0.1:{}", postgres.port());
    eventually("the password is set", TIMEOUT, || {
        (site
            .set_secret("db", "unused", &["--for", &server, "--min-tls", "none"])
            .code
            == 0)
            .then_some(())
    });
    let login = [
        "--postgres",
        "user=warren,password=secret:db,database=postgres,tls=off",
    ];
    site.create_resource_with("db", &server, &login);
    let caller = site.run_json(&[
        "callers",
        "create",
        "run",
        "--allow",
        "site/db",
        "--dedicated-port",
    ]);
    let port = endpoint_address(&caller).port();
    let token = caller["token"].as_str().unwrap();
    let options = format!("host=127.0.0.2 port={port} user=run password={token} dbname=postgres");
    let (mut psql, _) = eventually("the query has started", TIMEOUT, || {
        let mut psql = Command::new(postgres.tool_path("psql"));
        psql.args([
            "-X",
            &options,
            "-c",
            "SELECT 1",
            "-c",
            "SELECT pg_sleep(600)",
        ]);
        let mut psql = psql.stdout(Stdio::piped()).spawn().unwrap();
        if psql.stdout.as_mut().unwrap().read_exact(&mut [0]).is_ok() {
            return Some(psql);
        }
        psql.wait().unwrap();
        None
    });
    store_relay.black_hole(&Direction::BOTH);
    site.run_json(&["callers", "delete", "run"]);
    eventually("the session ends", TIMEOUT, || psql.try_wait().unwrap());
}

#[test]
#[ignore = "needs PostgreSQL, and waits for the outage timeout"]
fn lease_outlasts_only_a_short_outage_of_the_store() {
    let TwoGateways { site, postgres, .. } =
        &mut TwoGateways::start_with(10, "dedicated_port_outage_timeout: 30s");
    site.create_token_resource("echo", target::echo());
    let address = lease(site, "run", "site/echo", &[]);
    let open = || {
        eventually("the port is served", TIMEOUT, || {
            caller::open_echo(address).ok()
        })
        .0
        .0
    };
    let copy = site.path("gateway/data/store-cache.jsonl");
    eventually("the local copy has the lease", TIMEOUT, || {
        let text = fs::read_to_string(&copy).ok()?;
        text.contains(&format!(r#""port":{}"#, address.port()))
            .then_some(())
    });
    postgres.stop();
    // A restart neither closes the port nor extends its time.
    site.kill_gateway();
    site.restart_gateway();
    let mut session = open();
    sleep_until(Instant::now() + Duration::from_secs(6));
    for address in [address, at_second_gateway(address)] {
        caller::open_echo(address).unwrap();
    }
    caller::wait_for_close(&mut session, TIMEOUT * 2).unwrap();
    wait_until_refused(address);
    site.kill_gateway();
    site.restart_gateway();
    assert!(caller::connect(address).is_err(), "the copy is too old");
    postgres.launch();
    open();
}

#[test]
#[ignore = "needs PostgreSQL and libfaketime"]
fn gateway_with_a_slow_clock_reports_it_and_issues_valid_leases() {
    let clock = FakeClock::new();
    clock.set_offset(-120);
    let TwoGateways { site, .. } =
        &mut TwoGateways::start_with(10, "dedicated_port_quarantine: 10m");
    site.create_token_resource("echo", target::echo());
    site.kill_gateway();
    site.restart_gateway_in(clock.launch_env());
    let address = lease(site, "run", "site/echo", &["--expires", "100s"]);
    // The first gateway drains, so only the second one is sure to serve.
    eventually("the port is served", TIMEOUT, || {
        caller::open_echo(at_second_gateway(address)).ok()
    });
    assert!(site.gateway.log().contains("gateway_clock_skew"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn running_gateways_notice_that_the_store_went_back_in_time() {
    let TwoGateways { site, postgres, .. } = &TwoGateways::start(10);
    let run_sql = |statements: &str| {
        let mut psql = Command::new(postgres.tool_path("psql"));
        let output = psql
            .args(["-X", &postgres.url("warren"), "-c", statements])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let open_at_both = |address| {
        [address, at_second_gateway(address)].map(|address| {
            eventually("the port is served", TIMEOUT, || {
                caller::open_echo(address).ok()
            })
            .0
            .0
        })
    };
    site.create_token_resource("echo", target::echo());
    let [kept, deleted] = ["kept", "deleted"].map(|name| lease(site, name, "site/echo", &[]));
    run_sql("CREATE TABLE old_callers AS TABLE callers; CREATE TABLE old_ports AS TABLE ports");
    site.run_json(&["callers", "delete", "deleted"]);
    let lost = lease(site, "lost", "site/echo", &[]);
    let kept_sessions = open_at_both(kept);
    let lost_sessions = open_at_both(lost);
    // No connection breaks, as behind a connection pooler.
    run_sql(
        "DELETE FROM callers; INSERT INTO callers TABLE old_callers; \
         DELETE FROM ports; INSERT INTO ports TABLE old_ports",
    );
    for mut session in lost_sessions {
        caller::wait_for_close(&mut session, TIMEOUT).unwrap();
    }
    for address in [lost, deleted] {
        wait_until_refused(address);
        wait_until_refused(at_second_gateway(address));
    }
    for mut session in kept_sessions {
        caller::round_trip(&mut session, b"a lease in the backup is not affected").unwrap();
    }
    open_at_both(lease(site, "later", "site/echo", &[]));
}

#[test]
#[ignore = "waits for the quarantine twice"]
fn restored_lease_does_not_receive_the_clients_of_a_later_one() {
    const QUARANTINE: Duration = Duration::from_secs(10);
    let range = ports::reserve_range(1);
    let config = format!("ingress: {{dedicated_ports: {range}, dedicated_port_quarantine: 10s}}");
    let mut site = Site::builder().gateway_config(&config).start();
    site.add_agent("agent", &[]);
    site.wait_for_members(1);
    for name in ["first", "second"] {
        site.create_token_resource(name, target::greeter(name));
    }
    let data = site.path("gateway/data");
    let backup = site.path("store.jsonl");
    let run_store_command = |site: &Site, flag: &str| {
        let data = data.to_str().unwrap();
        let backup = backup.to_str().unwrap();
        site.run(&["gateway", "--data-dir", data, flag, backup])
            .assert_success();
    };
    let address = lease(&site, "first", "site/first", &[]);
    run_store_command(&site, "--export");
    site.run_json(&["callers", "delete", "first"]);
    let create = [
        "callers",
        "create",
        "second",
        "--allow",
        "site/second",
        "--dedicated-port",
    ];
    eventually("the port is reused", TIMEOUT, || {
        (site.run(&create).code == 0).then_some(())
    });
    assert_eq!(caller::read_text(address).unwrap(), "second");

    site.kill_gateway();
    // With its journal, the gateway would delete the first lease again.
    for name in [
        "gateway.db",
        "gateway.db-wal",
        "gateway.db-shm",
        "revocations.journal",
    ] {
        drop(fs::remove_file(data.join(name)));
    }
    run_store_command(&site, "--import");
    let restored_at = Instant::now();
    site.restart_gateway();
    eventually("the port is open", TIMEOUT, || {
        caller::connect(address).ok()
    });
    // A slow machine only gets here later.
    assert!(
        restored_at.elapsed() >= QUARANTINE,
        "the port opened during its quarantine"
    );
    assert_eq!(
        eventually("the port is served", TIMEOUT, || caller::read_text(address)
            .ok())
        .0,
        "first"
    );
}

/// The first gateway listens on all addresses, has no tunnel, and misses changes to the resource.
#[test]
#[ignore = "needs PostgreSQL"]
fn peer_checks_access_for_a_gateway_with_an_outdated_config() {
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let shared = ["--operator-key-file", key.to_str().unwrap(), "--store"];
    let store_relay = Relay::start(([127, 0, 0, 1], postgres.port()).into());
    let relayed = format!(
        "postgres://warren@{}/warren?sslmode=disable",
        store_relay.address()
    );
    let site = Site::builder()
        .gateway_args(&shared)
        .gateway_args(&[&relayed, "--ingress-host", "0.0.0.0"])
        .start();
    // This gateway binds the port before the other one can.
    let echo = target::echo().to_string();
    let created = site.run_json(&[
        "resources",
        "create",
        "db",
        "--group",
        GROUP,
        "--target",
        &echo,
        "--callers",
        "open",
    ]);
    let listen: SocketAddr = created["listen"].as_str().unwrap().parse().unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], listen.port()));
    let second = ExtraGateway::start(&site, 2, &[&shared[..], &[&store]].concat());
    let data = site.path("agent/data").display().to_string();
    let token = site.create_token(&[]);
    let ca = site.ca_path();
    let args = [
        "agent",
        "--name",
        "agent",
        "--peer-listen",
        "127.0.0.1:0",
        "--data-dir",
        &data,
    ];
    let args = args
        .into_iter()
        .chain(["--gateway", &second.url, "--token", &token, "--ca", &ca]);
    let _agent = site.launch_agent("agent", args.map(String::from).collect(), &[]);
    eventually("sessions are forwarded", TIMEOUT, || {
        caller::open_echo(address).ok()
    });

    for (access, is_allowed) in [
        ("auto", false),
        ("open", true),
        ("token", false),
        ("open", true),
    ] {
        store_relay.black_hole(&Direction::BOTH);
        let update = [
            "resources",
            "update",
            "db",
            "--group",
            GROUP,
            "--callers",
            access,
        ];
        eventually("the resource is updated", TIMEOUT, || {
            (site
                .run_with_env(&update, &[("WARREN_API", &second.url)])
                .code
                == 0)
                .then_some(())
        });
        // A longer outage would drain the first gateway.
        if is_allowed {
            store_relay.heal();
        }
        eventually(&format!("`callers: {access}` applies"), TIMEOUT, || {
            (caller::open_echo(address).is_ok() == is_allowed).then_some(())
        });
        assert!(
            caller::connect(address).is_ok(),
            "the first gateway has learned of the change"
        );
    }
}

/// Two customers compete for few ports through both gateways, until ports have changed hands.
#[test]
#[ignore = "needs PostgreSQL, and waits for the quarantine"]
fn reused_port_never_leads_to_another_customer() {
    let TwoGateways { site, second, .. } = &TwoGateways::start(12);
    site.run_json(&["customers", "create", "acme"]);
    site.run_json(&["groups", "create", "plant", "--customer", "acme"]);
    let token = site.run_json(&["tokens", "create", "--group", "acme/plant"]);
    let mut agent = site.start_agent(
        "plant",
        token["token"].as_str().unwrap(),
        &["--gateway", &second.url],
    );
    agent.process.wait_ready();
    for group in [GROUP, "acme/plant"] {
        let greeter = target::greeter(group).to_string();
        let create = [
            "resources",
            "create",
            "db",
            "--group",
            group,
            "--target",
            &greeter,
            "--callers",
            "token",
        ];
        eventually("the resource exists", TIMEOUT, || {
            site.run(&create).resource_exists().then_some(())
        });
    }
    let owners = std::sync::Mutex::new(BTreeMap::new());
    let is_done = AtomicBool::new(false);
    let second_address = second.url.trim_start_matches("https://").parse().unwrap();
    let churn = |group: &'static str, worker: usize| {
        let api = match worker % 2 {
            0 => site.admin_client(),
            _ => warren_testkit::rpc::RpcClient::to_gateway(
                second_address,
                "127.0.0.1",
                site.ca_path().as_ref(),
                &site.admin_token(),
            ),
        };
        eventually("the first customer has a head start", TIMEOUT, || {
            (group == GROUP || owners.lock().unwrap().len() >= 6).then_some(())
        });
        let name = format!("run-{worker}");
        let mut moved = 0;
        eventually("ports change hands", TIMEOUT * 3, || {
            let allow = vec![format!("{group}/db")];
            let request = CreateCallerRequest {
                name: name.clone(),
                allow,
                ttl: None,
                dedicated_port: true,
            };
            let created: CreateCallerResponse = match api.call("Callers/Create", request, TIMEOUT) {
                Ok(created) => created,
                Err(RpcError::Status { reason, .. })
                    if matches!(
                        &*reason,
                        "no_port_available" | "quota_exceeded" | "revision_conflict"
                    ) =>
                {
                    return is_done.load(Relaxed).then_some(());
                }
                Err(error) => panic!("{error:?}"),
            };
            let address = SocketAddr::from(([127, 0, 0, 1], created.endpoints[0].port as u16));
            moved += usize::from(
                owners
                    .lock()
                    .unwrap()
                    .insert(address, group)
                    .is_some_and(|previous| previous != group),
            );
            for address in [address, at_second_gateway(address)] {
                assert_eq!(
                    eventually("the port is served", TIMEOUT, || caller::read_text(address)
                        .ok())
                    .0,
                    group
                );
            }
            let released = Instant::now();
            let EmptyResponse {} = api
                .call(
                    "Callers/Delete",
                    DeleteCallerRequest {
                        caller: name.clone(),
                    },
                    TIMEOUT,
                )
                .unwrap();
            for address in [address, at_second_gateway(address)] {
                let reached = caller::read_text(address).unwrap_or_default();
                let is_quarantined = released.elapsed() < Duration::from_secs(9);
                assert!(
                    reached.is_empty() || reached == group || !is_quarantined,
                    "{group} reached {reached}"
                );
            }
            // The first customer stops for a while, so that its ports leave the quarantine.
            let is_finished = if group == GROUP {
                owners.lock().unwrap().len() >= 10
            } else {
                moved > 0
            };
            is_done.fetch_or(moved > 0, Relaxed);
            (is_finished || is_done.load(Relaxed)).then_some(())
        });
    };
    thread::scope(|scope| {
        for (worker, group) in [GROUP, GROUP, "acme/plant", "acme/plant"]
            .into_iter()
            .enumerate()
        {
            scope.spawn(move || churn(group, worker));
        }
    });
    assert!(is_done.load(Relaxed));
}
