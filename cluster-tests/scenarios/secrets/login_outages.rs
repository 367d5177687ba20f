//! Servers that reject the site's password: briefly, as while their directory restarts, or for good.
//!
//! The first pauses last 3, 12 and 60 seconds here. `warren_core::credential` tests the whole
//! schedule on a simulated clock.

use std::{net::SocketAddr, process::Command, thread, time::Duration};

use serde_json::Value;
use warren_testkit::{
    MariaDb, Postgres, Site, assert_holds, caller, eventually, http, mysql_client,
    servers::proxy::{self, Proxy, ProxyKind},
    target,
};

use super::password_rotation::GuardedApplication;
use crate::{
    databases::{
        ldap::{self, Slapd},
        mysql::count_aborted_connects,
        postgres::stdout_or_stderr,
    },
    resources::http_resources::curl,
};

const TIMEOUT: Duration = Duration::from_secs(40);
const PASSWORD: &str = ldap::PASSWORD;
const SERVERS: &str = "127.0.0.1:1024-65535";
/// Three at first, and one after each of the first two pauses.
const FAILURES_BEFORE_THIRD_PAUSE: usize = 5;

/// A real server, and a real client that logs in to it through Warren.
trait Server {
    /// Returns the target, and the flag and the settings of its resource.
    fn resource(&self) -> (String, [String; 2]);
    fn set_rejecting(&self, is_rejecting: bool);
    fn failed_logins(&self) -> usize;
    fn client(&self, site: &Site, address: SocketAddr, token: &str) -> Command;
}

impl Server for Postgres {
    fn resource(&self) -> (String, [String; 2]) {
        let settings = "user=app,password=secret:site,database=postgres";
        let flags = ["--postgres", settings].map(String::from);
        (format!("127.0.0.1:{}", self.port()), flags)
    }

    fn set_rejecting(&self, is_rejecting: bool) {
        let date = if is_rejecting {
            "yesterday"
        } else {
            "infinity"
        };
        self.sql(&format!("ALTER ROLE app VALID UNTIL '{date}'"));
    }

    fn failed_logins(&self) -> usize {
        self.log().matches("password authentication failed").count()
    }

    fn client(&self, _: &Site, address: SocketAddr, token: &str) -> Command {
        let port = address.port();
        let url = format!("host=127.0.0.1 port={port} user=etl dbname=postgres sslmode=require");
        let mut psql = Command::new(self.tool_path("psql"));
        psql.env("PGPASSWORD", token)
            .args(["-X", "-c", "SELECT 1", &url]);
        psql
    }
}

impl Server for MariaDb {
    fn resource(&self) -> (String, [String; 2]) {
        let flags = ["--mysql", "user=app,password=secret:site"].map(String::from);
        (format!("127.0.0.1:{}", self.port()), flags)
    }

    fn set_rejecting(&self, is_rejecting: bool) {
        let password = if is_rejecting { "other" } else { PASSWORD };
        self.sql(&format!("ALTER USER app@'%' IDENTIFIED BY '{password}'"));
    }

    /// Also counts the connections that end without a login.
    fn failed_logins(&self) -> usize {
        count_aborted_connects(self)
    }

    fn client(&self, site: &Site, address: SocketAddr, token: &str) -> Command {
        mysql_client(&[
            &format!("--ssl-ca={}", site.ca_path()),
            &format!("--host={}", address.ip()),
            &format!("--port={}", address.port()),
            &format!("--password={token}"),
            "--user=etl",
            "--execute=SELECT 1",
        ])
    }
}

impl Server for Slapd {
    fn resource(&self) -> (String, [String; 2]) {
        let settings = format!("user={},password=secret:site", ldap::SITE_DN);
        (self.start_tls.to_string(), ["--ldap".to_owned(), settings])
    }

    fn set_rejecting(&self, is_rejecting: bool) {
        if is_rejecting {
            self.change_password(PASSWORD, "other");
        } else {
            self.change_password("other", PASSWORD);
        }
    }

    fn failed_logins(&self) -> usize {
        self.failed_binds()
    }

    fn client(&self, site: &Site, address: SocketAddr, token: &str) -> Command {
        let url = format!("ldaps://{address}");
        let mut whoami = Command::new("ldapwhoami");
        whoami
            .env("LDAPTLS_CACERT", site.ca_path())
            .args(["-x", "-H", &url, "-D", "cn=etl", "-w", token]);
        whoami
    }
}

/// Adds agents up to `count`. Health checks are rare, so that no two logins are in flight together.
fn grow(site: &mut Site, count: usize, config: &str) {
    let config = format!("health_check: {{interval: 1h, timeout: 7s}}\n{config}");
    let file = site.write_file("agent.yaml", &config);
    let key = site.site_key();
    for number in site.agents.len()..count {
        let args = ["--config", &file, "--site-key", &key];
        site.add_agent(&format!("agent-{number}"), &args);
    }
    site.wait_for_members(count);
}

fn wait_for_healthy_agents(site: &Site, count: usize) {
    eventually("every agent has passed its check", TIMEOUT, || {
        let resource = site.resource("app");
        (resource["pending_agents"] == 0 && resource["healthy_agents"] == count).then_some(())
    });
}

/// Returns the result and the message of each agent.
fn test_resource(site: &Site) -> Vec<(String, String)> {
    let results = site.run(&["resources", "test", "app"]).try_list().unwrap();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let results = results.as_array().unwrap().iter();
    results
        .map(|one| (text(&one["result"]), text(&one["message"])))
        .collect()
}

/// Returns the seconds from the latest failure to the next attempt, if `text` reports a suspension.
fn pause_length(text: &str) -> Option<i64> {
    let time_after = |prefix: &str| {
        let time = text.split_once(prefix)?.1.split([' ', ',']).next()?;
        Some(time.parse::<jiff::Timestamp>().ok()?.as_second())
    };
    Some(time_after("suspended until ")? - time_after("lockout; at ")?)
}

/// Has `server` reject the password briefly with one, three and five agents, and then for good.
///
/// The counts are exact only if no agent stalls, because agents wait half a second for each other.
fn assert_outage_is_short_and_account_is_safe(server: &impl Server) {
    let mut site = Site::builder().start();
    grow(&mut site, 1, "");
    site.set_secret("site", PASSWORD, &["--for", SERVERS, "--min-tls", "none"])
        .assert_success();
    let (target, [flag, settings]) = server.resource();
    let address = site.create_resource_with("app", target, &[&flag, &settings]);
    let token = site.create_caller("etl", &["site/app"]);
    let log_in =
        |site: &Site| stdout_or_stderr(&server.client(site, address, &token).output().unwrap());
    let wait_for_suspension = |site: &Site| {
        let refusal = || {
            log_in(site)
                .err()
                .filter(|it| it.contains("suspended until"))
        };
        eventually("logins are suspended", TIMEOUT, refusal).0
    };

    for agents in [1, 3, 5] {
        grow(&mut site, agents, "");
        wait_for_healthy_agents(&site, agents);

        server.set_rejecting(true);
        let error = wait_for_suspension(&site);
        server.set_rejecting(false);
        assert!(error.contains("rejected the login"), "{error}");
        eventually("logins recover by themselves", TIMEOUT, || {
            log_in(&site).ok()
        });
    }

    assert!(
        test_resource(&site)
            .iter()
            .all(|(result, _)| result == "ok")
    );
    let before = server.failed_logins();
    let failures = || server.failed_logins() - before;
    server.set_rejecting(true);
    eventually("the third pause begins", TIMEOUT, || {
        assert!(log_in(&site).is_err());
        (failures() >= FAILURES_BEFORE_THIRD_PAUSE).then_some(())
    });
    eventually("status shows the pause", TIMEOUT, || {
        let status = site.status().to_string();
        (status.contains("logins_suspended") && status.contains("suspended until")).then_some(())
    });

    site.agents[0].process.send_sighup();
    site.agents[0].process.upgrade().unwrap();
    site.agents
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    site.agents.iter_mut().for_each(|agent| agent.restart());
    eventually("every agent is back, and remembers", TIMEOUT, || {
        let status = site.try_status()?;
        let mut members = status["members"].as_array()?.iter();
        let is_paused = |it: &Value| it["conditions"].to_string().contains("logins_suspended");
        members.all(is_paused).then_some(())
    });
    wait_for_suspension(&site);
    assert_eq!(failures(), FAILURES_BEFORE_THIRD_PAUSE);

    let results = test_resource(&site);
    let remembered = results.iter().filter(|(_, it)| it.contains("suspended"));
    assert_eq!(remembered.count(), 4, "{results:?}");
    eventually("the test has made one attempt", TIMEOUT, || {
        (failures() == FAILURES_BEFORE_THIRD_PAUSE + 1).then_some(())
    });

    server.set_rejecting(false);
    let results = test_resource(&site);
    assert!(results.iter().all(|(it, _)| it == "ok"), "{results:?}");
    eventually("the test has ended the pause", TIMEOUT, || {
        log_in(&site).ok()
    });
}

fn start_postgres() -> Postgres {
    let database = Postgres::start(&["listen_addresses=127.0.0.1"]);
    database.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
    database.enable_tls("host all all all scram-sha-256");
    database
}

#[test(alone)]
#[ignore = "needs PostgreSQL"]
fn postgres_outage_is_short_and_its_account_is_safe() {
    assert_outage_is_short_and_account_is_safe(&start_postgres());
}

#[test(alone)]
#[ignore = "needs MariaDB"]
fn mariadb_outage_is_short_and_its_account_is_safe() {
    let database = MariaDb::start();
    database.sql(&format!("CREATE USER app@'%' IDENTIFIED BY '{PASSWORD}'"));
    assert_outage_is_short_and_account_is_safe(&database);
}

#[test(alone)]
#[ignore = "needs OpenLDAP"]
fn directory_outage_is_short_and_its_account_is_safe() {
    let slapd = Slapd::start();
    assert_outage_is_short_and_account_is_safe(&slapd);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn policy_lowers_the_count_or_turns_it_off() {
    let database = start_postgres();
    let mut site = Site::builder().start();
    grow(&mut site, 1, "");
    let set_secret = |policy: &[&str]| {
        site.set_secret("site", "typo", &[&["--for", SERVERS], policy].concat())
            .assert_success()
    };
    set_secret(&["--max-failed-logins", "1"]);
    let (target, [flag, settings]) = database.resource();
    let args = [&flag, &settings, "--health-check", "off"];
    let address = site.create_resource_with("app", target, &args);
    let token = site.create_caller("etl", &["site/app"]);
    let fail_ten_logins = || {
        for _ in 0..10 {
            let output = database.client(&site, address, &token).output().unwrap();
            assert!(!output.status.success());
        }
        database.failed_logins()
    };

    assert_eq!(fail_ten_logins(), 1);
    set_secret(&["--no-lockout"]);
    assert_eq!(fail_ten_logins(), 11);
}

#[test(heavy)]
#[ignore = "needs Squid"]
fn site_comes_back_after_its_proxy_has_rejected_the_password() {
    let mut squid = Proxy::start(ProxyKind::Squid);
    let mut site = Site::builder().start();
    let password = site.write_file("password", proxy::PASSWORD);
    let url = squid.url_with_login(proxy::USER);
    let config = format!("proxy: {{url: '{url}', password_file: '{password}'}}");
    let failures = |squid: &Proxy| squid.log().matches("TCP_DENIED/407").count();
    let suspensions = |site: &Site| -> usize {
        let logs = site.agents.iter().map(|agent| agent.process.log());
        logs.map(|log| log.matches("suspended until").count()).sum()
    };

    // After a power cut, the agents are up before the proxy's directory.
    for agents in [1, 3, 5] {
        grow(&mut site, agents, &config);
        site.agents
            .iter_mut()
            .for_each(|agent| agent.process.kill());
        squid.restart_squid_rejecting(true);
        let before = suspensions(&site);
        site.agents.iter_mut().for_each(|agent| agent.restart());
        eventually("logins are suspended", TIMEOUT, || {
            (suspensions(&site) > before).then_some(())
        });

        squid.restart_squid_rejecting(false);
        site.wait_for_members(agents);
    }
    let echo = site.create_resource("echo", target::echo());
    caller::open_echo(echo).unwrap();

    // The pause is now a minute, which the doctor ends.
    let metrics = site.agents[0].process.address("metrics");
    let before = failures(&squid);
    squid.restart_squid_rejecting(true);
    eventually("the third pause begins", TIMEOUT, || {
        let (_, conditions) = http::get(metrics, "/readyz").ok()?;
        (pause_length(&conditions)? > 30).then_some(())
    });
    let during_pause = failures(&squid);
    assert_holds("no agent tries", Duration::from_secs(6), || {
        failures(&squid) == during_pause
    });
    // Each agent may have had a login in flight when the outage began.
    assert!(during_pause - before <= FAILURES_BEFORE_THIRD_PAUSE + 4);

    squid.restart_squid_rejecting(false);
    let data_dir = site.agents[0].data_dir();
    let file = site.path("agent.yaml");
    let mut doctor = warren_testkit::warren();
    doctor.args(["doctor", "--gateway", &site.url(), "--config"]);
    doctor.arg(file).arg("--data-dir").arg(data_dir);
    let report = doctor.output().unwrap();
    let ended =
        warren_testkit::poll_until(Duration::from_secs(25), || caller::open_echo(echo).ok());
    assert!(ended.is_some(), "{report:?}");
}

#[test]
#[ignore = "needs curl"]
fn forbidden_requests_fail_no_others() {
    let (application, target) = GuardedApplication::start();
    let mut site = Site::builder().start();
    grow(&mut site, 3, "");
    for name in ["site", "checked"] {
        site.set_secret(name, "first", &["--for", SERVERS, "--min-tls", "none"])
            .assert_success();
    }
    let plain = ["--http", "user=app,password=secret:site"];
    let plain = site.create_resource_with("plain", target, &plain);
    let checked = ["--http", "user=app,password=secret:checked"];
    let checked = [&checked[..], &["--health-check", "path=/orders"]].concat();
    let checked = site.create_resource_with("app", target, &checked);
    wait_for_healthy_agents(&site, 3);
    let token = site.create_caller("etl", &["site/*"]);
    let authorization = format!("Authorization: Bearer {token}");
    let call = |address: SocketAddr, body: &str| {
        let url = format!("https://{address}/rpc");
        curl(&site, &["-H", &authorization, "-d", body, &url])
    };
    let assert_permitted = |address| {
        let response = call(address, "an order");
        assert!(response.ends_with("\r\n\r\nan order"), "{response}");
    };

    for _ in 0..10 {
        (0..2).for_each(|_| assert_permitted(plain));
        assert!(call(plain, "forbidden").contains(" 401 "));
    }

    // With a check that logs in, it does not matter how many there are in a row.
    thread::scope(|scope| {
        let flood = scope.spawn(|| {
            for _ in 0..40 {
                let response = call(checked, "forbidden");
                assert!(response.contains(" 401 "), "{response}");
            }
        });
        while !flood.is_finished() {
            assert_permitted(checked);
        }
    });
    (0..9).for_each(|_| assert!(call(checked, "forbidden").contains(" 401 ")));

    // The same check confirms a password that is wrong.
    assert_permitted(checked);
    application.set_password("second");
    let before = application.rejections();
    eventually("logins are suspended", TIMEOUT, || {
        let response = call(checked, "an order");
        response.contains("suspended until").then_some(())
    });
    assert!(application.rejections() - before <= 4);
    application.set_password("first");
    eventually("logins recover by themselves", TIMEOUT, || {
        call(checked, "an order").contains(" 200 ").then_some(())
    });
}
