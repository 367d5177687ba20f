//! MySQL and MariaDB logins: callers authenticate to the gateway with a token, and agents authenticate to the
//! database with a password that stays on the site.

use std::{
    fs,
    net::SocketAddr,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use warren_testkit::{MariaDb, Site, eventually, is_mysql};

pub(super) const PASSWORD: &str = "only-the-site-knows-this";
const SOON: Duration = Duration::from_secs(20);

pub(super) struct World {
    pub(super) site: Site,
    pub(super) database: MariaDb,
    pub(super) at: SocketAddr,
    pub(super) token: String,
}

impl World {
    /// Starts one agent for each of `passwords`.
    pub(super) fn new(passwords: &[&str]) -> Self {
        let database = MariaDb::start();
        Self::on_site(Site::builder().start(), database, passwords, "1s")
    }

    /// Adds the agents to `site`. `interval` is the time between their health checks.
    pub(super) fn on_site(mut site: Site, database: MariaDb, passwords: &[&str], interval: &str) -> Self {
        database.sql(&format!(
            "CREATE DATABASE shop; CREATE USER app@'%' IDENTIFIED BY '{PASSWORD}'; GRANT ALL ON shop.* TO app@'%'"
        ));
        for (number, password) in passwords.iter().enumerate() {
            let secret = site.path(&format!("secret-{number}"));
            fs::write(&secret, format!("{password}\n")).unwrap();
            let file = site.path(&format!("agent-{number}.yaml"));
            let rest = format!("health_check: {{interval: {interval}, timeout: 1s}}\nstatus_page: local");
            let mut fields =
                format!("source: 'file:{}', for: '127.0.0.1:{}'", secret.display(), database.port());
            if is_mysql() {
                // MySQL requests the cleartext password if the account is not in its cache.
                fields += ", min_tls: require";
            }
            let text = format!("secrets: {{shop: {{{fields}}}}}\n{rest}\n");
            fs::write(&file, text).unwrap();
            site.add_agent(&format!("agent-{number}"), &["--config", file.to_str().unwrap()]);
        }
        site.wait_for_members(passwords.len());
        let target = format!("127.0.0.1:{}", database.port());
        let login = "user=app,password=secret:shop,database=shop";
        let at = site.resource_with("shop", target, &["--mysql", login]);
        let made = site.json(&["callers", "create", "etl", "--allow", "site/shop"]);
        let token = made["token"].as_str().unwrap().to_owned();
        assert_eq!(made["endpoints"][0]["url"], format!("mysql://etl:{token}@{at}/shop"));
        Self { site, database, at, token }
    }

    pub(super) fn client(&self, password: &str, more: &[&str], sql: &str) -> Command {
        let mut mariadb = Command::new("mariadb");
        mariadb.args(["--no-defaults", "-N", "-B", "--ssl-verify-server-cert", "-u", "etl", "-e", sql]);
        mariadb.args([format!("--ssl-ca={}", self.site.ca()), format!("--password={password}")]);
        mariadb.args([format!("--host={}", self.at.ip()), format!("--port={}", self.at.port())]);
        mariadb.args(more).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        mariadb
    }

    pub(super) fn ask(&self, password: &str, more: &[&str], sql: &str) -> Result<String, String> {
        let done = self.client(password, more, sql).output();
        read(&done.map_err(|error| error.to_string())?)
    }
}

fn read(output: &Output) -> Result<String, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[test]
#[ignore = "needs curl and MariaDB"]
fn a_caller_logs_in_to_mariadb_with_its_token() {
    let mut world = World::new(&[PASSWORD]);
    let page = format!("http://{}/group", world.site.agents[0].process.address("metrics"));
    let who = "SELECT CONCAT_WS(' ', SUBSTRING_INDEX(CURRENT_USER(), '@', 1), DATABASE())";
    assert_eq!(world.ask(&world.token, &[], who).unwrap(), "app shop");
    let cipher = world.ask(&world.token, &[], "SHOW STATUS LIKE 'Ssl_cipher'").unwrap();
    assert!(cipher.contains("TLS_"), "the database connection uses TLS: {cipher}");
    let prepared = "PREPARE p FROM 'SELECT ? + 1'; SET @a = 41; EXECUTE p USING @a";
    assert_eq!(world.ask(&world.token, &[], prepared).unwrap(), "42");

    let refused = |password: &str, more: &[&str]| world.ask(password, more, "SELECT 1").unwrap_err();
    let told = refused("wrn_unknown", &[]);
    assert!(told.contains("ERROR 1045 (28000)") && told.contains("invalid token"), "{told}");
    assert!(refused("", &[]).contains("use a caller token as the password"));
    let told = refused(&world.token, &["--skip-ssl", "--skip-ssl-verify-server-cert"]);
    assert!(told.contains("requires TLS"), "{told}");
    let told = refused(&world.token, &["--database=nowhere"]);
    assert!(told.contains("ERROR 1044") || told.contains("ERROR 1049"), "{told}");
    eventually("the status page lists the rejection", SOON, || {
        let seen = Command::new("curl").args(["--silent", "--noproxy", "*", &page]).output().unwrap();
        let last = &serde_json::from_slice::<serde_json::Value>(&seen.stdout).unwrap()["failed_sessions"][0];
        (last["outcome"] == "refused" && last["message"].to_string().contains("nowhere")).then_some(())
    });

    // On Ctrl-C, the client opens a second connection and kills the query by its connection ID.
    let mut sleeper = world.client(&world.token, &[], "SELECT SLEEP(60)").spawn().unwrap();
    let sleeps = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'";
    eventually("the sleep query runs", SOON, || (world.database.sql(sleeps) == "1").then_some(()));
    let begun = Instant::now();
    kill_process(Pid::from_raw(sleeper.id().try_into().unwrap()).unwrap(), Signal::INT).unwrap();
    eventually("the server stops", SOON, || (world.database.sql(sleeps) == "0").then_some(()));
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    sleeper.wait().unwrap();

    // The server blocks a host after too many aborted connections, so there must be none.
    let aborted = || world.database.sql("SHOW GLOBAL STATUS LIKE 'Aborted_connects'");
    let before = aborted();
    drop(std::net::TcpStream::connect(world.at).unwrap());
    assert!(refused("wrn_unknown", &[]).contains("invalid token"));
    assert_eq!(world.ask(&world.token, &[], "SELECT 1").unwrap(), "1");
    assert_eq!(aborted(), before);
}

#[test]
#[ignore = "needs MariaDB"]
fn the_site_logs_in_by_ed25519() {
    assert!(!is_mysql(), "only MariaDB has this method; unset WARREN_MYSQLD");
    let world = World::new(&[PASSWORD]);
    world.database.sql(&format!(
        "INSTALL SONAME 'auth_ed25519'; ALTER USER app@'%' IDENTIFIED VIA ed25519 USING PASSWORD('{PASSWORD}')"
    ));
    assert_eq!(world.ask(&world.token, &[], "SELECT SUBSTRING_INDEX(USER(), '@', 1)").unwrap(), "app");
    let tried = world.site.json(&["resources", "test", "shop"]);
    assert_eq!(tried[0]["result"], "ok", "the probe logs in, too: {tried}");
}

#[test]
#[ignore = "needs MariaDB"]
fn a_member_with_a_wrong_password_leaves_mariadb_to_the_others() {
    let world = World::new(&[PASSWORD, "wrong"]);
    eventually("the agent is reported as unhealthy", SOON, || {
        let shown = world.site.json(&["resources", "show", "shop"]);
        (shown["healthy_agents"] == 1
            && shown["problems"].to_string().contains("rejected the login for user `app`"))
        .then_some(())
    });
    (0..6).for_each(|_| assert_eq!(world.ask(&world.token, &[], "SELECT 1").unwrap(), "1"));
}

#[test]
#[ignore = "needs MariaDB"]
fn warren_connect_serves_mariadb_without_a_password() {
    let world = World::new(&[PASSWORD]);
    for password in ["--skip-password", "--password=any"] {
        let program = format!("mariadb --no-defaults --skip-ssl {password} -N -B -e 'SELECT DATABASE()'");
        let connect = ["connect", "site/shop", "--exec", "sh", "-c", &program];
        let done = world.site.run_as(&connect, &[("WARREN_TOKEN", &world.token)]).ok();
        assert_eq!(done.stdout.trim(), "shop");
    }
}
