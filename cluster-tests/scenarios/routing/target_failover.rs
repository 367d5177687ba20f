//! Resources with several targets.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use warren_testkit::{
    LaunchEnv, Postgres, Process, Site, caller, eventually, http, mysql_client, poll_until,
    servers::http_app, target,
};

use crate::{
    databases::{
        mysql::MysqlFixture,
        postgres::{PASSWORD, PostgresFixture},
    },
    routing::agent_selection::responses,
};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn sessions_use_the_first_working_target() {
    let mut site = Site::builder().start();
    let denied = target::greeter("denied");
    let file = site.path("agent.yaml");
    fs::write(&file, format!("egress: {{deny: ['{denied}']}}\n")).unwrap();
    site.add_agent("agent-1", &["--config", file.to_str().unwrap()]);
    site.wait_for_members(1);
    let metrics = site.agents[0].process.address("metrics");
    let fallback = target::greeter("fallback").to_string();

    let address = site.create_resource_with("guarded", denied, &["--target", &fallback]);
    assert_eq!(responses(address), ["fallback"]);
    eventually("the resource is healthy", TIMEOUT, || {
        (site.resource("guarded")["healthy_agents"] == 1).then_some(())
    });

    // Without health checks, only the first session waits for a target that does not respond.
    let flags = ["--target", &fallback, "--health-check", "off"];
    assert_eq!(
        responses(site.create_resource_with("silent", target::black_hole(), &flags)),
        ["fallback"]
    );
    let failovers = http::sum_samples(
        &http::metrics(metrics),
        "warren_agent_target_failovers_total",
        "resource=\"silent\"",
    );
    assert_eq!(failovers, 1.0);

    let first = target::DeferredEcho::new();
    let flags = ["--target", &fallback, "--health-check", "1s"];
    let address = site.create_resource_with("returning", first.address, &flags);
    assert_eq!(responses(address), ["fallback"]);
    first.start();
    eventually("sessions return to the first target", TIMEOUT, || {
        caller::open_echo(address).ok()
    });

    let [one, other] = [target::refusing(), target::refusing()].map(|address| address.to_string());
    site.create_resource_with("down", &one, &["--target", &other]);
    let test = site.run(&["resources", "test", "down"]);
    assert!(
        test.code == 1 && test.stdout.contains(&one) && test.stdout.contains(&other),
        "{test:?}"
    );

    // An application gets its own name in `Host`, not the first target's.
    let application = http_app::mirror().to_string();
    let address =
        site.create_resource_with("web", &one, &["--target", &application, "--http", "on"]);
    let (status, request) = http::get(address, "/").unwrap();
    assert!(
        status == 200 && request.contains(&application) && !request.contains(&one),
        "{request}"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn login_fails_over_only_to_targets_that_the_secret_allows() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let site = &fixture.site;
    let port = fixture.database.port();
    let query = |sql: &str| fixture.psql(&fixture.token, "", sql).output().unwrap();
    let down = target::refusing().to_string();
    let allowed = format!("127.0.0.1:{port}");
    let other_name = format!("localhost:{port}");

    site.run_json(&[
        "resources",
        "update",
        "shop",
        "--target",
        &down,
        "--target",
        &other_name,
    ]);
    let refused = query("SELECT 1");
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("all targets failed"),
        "{refused:?}"
    );

    let targets = [
        "--target",
        &down,
        "--target",
        &other_name,
        "--target",
        &allowed,
        "--max-sessions",
        "1",
    ];
    site.run_json(&[&["resources", "update", "shop"][..], &targets].concat());
    eventually("the login succeeds", TIMEOUT, || {
        query("SELECT 1").status.success().then_some(())
    });

    // A full resource reports its limit in the protocol, and still accepts a cancel request.
    let start_sleeper = || {
        fixture
            .psql(&fixture.token, "", "SELECT pg_sleep(60)")
            .spawn()
            .unwrap()
    };
    let mut sleeper = start_sleeper();
    eventually("the sleep query runs", TIMEOUT, || {
        // The previous session may still have held the only slot.
        if sleeper.try_wait().unwrap().is_some() {
            sleeper = start_sleeper();
        }
        // Ask the server directly, because a query through the gateway would compete for the slot.
        let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        let mut psql = Command::new(fixture.database.tool_path("psql"));
        psql.args(["-X", "-At", "-c", sleeping])
            .arg(fixture.database.url("postgres"));
        (psql.output().unwrap().stdout == b"1\n").then_some(())
    });
    eventually("the limit is reported", TIMEOUT, || {
        String::from_utf8_lossy(&query("SELECT 1").stderr)
            .contains("max_sessions: 1")
            .then_some(())
    });
    // The gateway drops a cancel request that it cannot deliver within a second.
    eventually("the query ends", TIMEOUT, || {
        kill_process(Pid::from_child(&sleeper), Signal::INT).unwrap();
        poll_until(Duration::from_secs(5), || sleeper.try_wait().unwrap())
    });
    let canceled = sleeper.wait_with_output().unwrap();
    assert!(
        String::from_utf8_lossy(&canceled.stderr).contains("canceling statement"),
        "{canceled:?}"
    );
}

/// The interval is so long that each step happens between two periodic checks.
#[test]
#[ignore = "needs PostgreSQL"]
fn sessions_follow_the_writable_server() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let PostgresFixture {
        site,
        database: first,
        ..
    } = &fixture;
    let second = Postgres::start(&["listen_addresses=127.0.0.1"]);
    second.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
    second.sql("CREATE DATABASE shop OWNER app");
    second.restart_as_standby();
    let [one, other] = [first, &second].map(|server| format!("127.0.0.1:{}", server.port()));
    let file = site.path("agent-0.yaml");
    let config = fs::read_to_string(&file).unwrap();
    fs::write(
        &file,
        config.replace(&format!("'{one}'"), &format!("['{one}', '{other}']")),
    )
    .unwrap();
    site.agents[0].process.send_sighup();
    eventually("the config is reloaded", TIMEOUT, || {
        site.agents[0]
            .process
            .log()
            .contains("config file reloaded")
            .then_some(())
    });
    let flags = [
        "--target",
        &one,
        "--target",
        &other,
        "--health-check",
        "1h,writable",
    ];
    site.run_json(&[&["resources", "update", "shop"][..], &flags].concat());
    let assert_writes_to = |server: &Postgres| {
        let output = fixture.query("CREATE TEMP TABLE t (); SHOW port");
        assert!(output.ends_with(&server.port().to_string()), "{output}");
    };
    let wait_for_failing = |target: &str, code: &str| {
        eventually("status shows the failing target", TIMEOUT, || {
            let resource = site.resource("shop");
            let failing = resource["failing_targets"].as_array()?;
            let is_shown =
                failing.len() == 1 && failing[0]["target"] == target && failing[0]["code"] == code;
            is_shown.then_some(resource)
        })
        .0
    };
    assert_eq!(
        wait_for_failing(&other, "target_not_writable")["conditions"],
        serde_json::json!([])
    );
    assert_writes_to(first);

    first.restart_as_standby();
    second.promote();
    assert_writes_to(&second);
    wait_for_failing(&one, "target_not_writable");

    first.stop();
    let tested = site.run(&["resources", "test", "shop"]);
    assert!(
        tested.code == 0 && tested.stdout.contains(&format!("{one} refused")),
        "{tested:?}"
    );
    assert_eq!(
        wait_for_failing(&one, "target_down")["conditions"][0]["code"],
        "some_targets_down"
    );
    first.launch();
    assert_writes_to(&second);
}

/// Two names of one server play the two targets, so a `KILL` that is translated for the wrong one
/// succeeds.
#[test]
#[ignore = "needs MariaDB"]
fn mysql_kill_applies_only_to_the_target_that_runs_the_query() {
    let fixture = MysqlFixture::new(&[crate::databases::mysql::PASSWORD]);
    let site = &fixture.site;
    let port = fixture.database.port();
    let one = format!("127.0.0.1:{port}");
    let other = format!("localhost:{port}");
    let file = site.path("agent-0.yaml");
    let config = fs::read_to_string(&file).unwrap();
    fs::write(
        &file,
        config.replace(&format!("'{one}'"), &format!("['{one}', '{other}']")),
    )
    .unwrap();
    site.agents[0].process.send_sighup();
    eventually("the config is reloaded", TIMEOUT, || {
        site.agents[0]
            .process
            .log()
            .contains("config file reloaded")
            .then_some(())
    });
    let prefer = |first: &str, second: &str| {
        site.run_json(&[
            "resources",
            "update",
            "shop",
            "--target",
            first,
            "--target",
            second,
        ])
    };
    prefer(&one, &other);

    let env = LaunchEnv::default()
        .with_env("WARREN_API", site.url())
        .with_env("WARREN_CA", site.ca_path())
        .with_env("WARREN_TOKEN", fixture.token.clone());
    let args = ["connect", "site/shop", "--listen", "127.0.0.1:0"].map(String::from);
    let mut connect = Process::start("connect", &site.path("connect"), &args, &env);
    let ready = connect.wait_ready();
    let (_, local_port) = ready["endpoints"][0]["listen"]
        .as_str()
        .unwrap()
        .rsplit_once(':')
        .unwrap();
    let client = |is_tunneled: bool, sql: &str| {
        if !is_tunneled {
            return fixture.client_command(&fixture.token, &["--unbuffered"], sql);
        }
        let mut mariadb = mysql_client(&[
            "--skip-ssl",
            "--unbuffered",
            "-h127.0.0.1",
            "-P",
            local_port,
            "-e",
            sql,
        ]);
        mariadb
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        mariadb
    };
    let sleeping = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'";
    let wait_for_queries = |count: &str| {
        eventually("the number of queries", TIMEOUT, || {
            (fixture.database.sql(sleeping) == count).then_some(())
        })
    };
    for is_tunneled in [false, true] {
        let mut sleeper = client(is_tunneled, "status; SELECT 1; DO SLEEP(60)")
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(sleeper.stdout.as_mut().unwrap())
            .lines()
            .map_while(Result::ok);
        let id = lines
            .find_map(|line| Some(line.strip_prefix("Connection id:")?.trim().to_owned()))
            .unwrap();
        wait_for_queries("1");
        let kill = || {
            client(is_tunneled, &format!("KILL QUERY {id}"))
                .output()
                .unwrap()
        };
        prefer(&other, &one);
        let missed = kill();
        assert!(
            String::from_utf8_lossy(&missed.stderr).contains("Unknown thread id"),
            "{is_tunneled}: {missed:?}"
        );
        prefer(&one, &other);
        let hit = kill();
        assert!(hit.status.success(), "{is_tunneled}: {hit:?}");
        wait_for_queries("0");
        sleeper.wait().unwrap();
    }
}
