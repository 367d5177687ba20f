//! MySQL and MariaDB logins: callers authenticate to the gateway with a token, and agents
//! authenticate to the database with a password that stays on the site.

use std::{
    fs,
    net::SocketAddr,
    process::{Command, Output, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use warren_testkit::{
    MariaDb, Site, assert_holds, eventually, is_mysql, mysql_client, mysql_shell_command,
};

use crate::databases::postgres::HEALTH_CHECK;

pub(crate) const PASSWORD: &str = "only-the-site-knows-this";
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct MysqlFixture {
    pub(crate) site: Site,
    pub(crate) database: MariaDb,
    pub(crate) address: SocketAddr,
    pub(crate) token: String,
}

impl MysqlFixture {
    /// Starts one agent for each of `passwords`.
    pub(crate) fn new(passwords: &[&str]) -> Self {
        let database = MariaDb::start();
        Self::with_site(Site::builder().start(), database, passwords, "1s")
    }

    /// Adds the agents to `site`. `interval` is the time between their health checks.
    pub(crate) fn with_site(
        mut site: Site,
        database: MariaDb,
        passwords: &[&str],
        interval: &str,
    ) -> Self {
        database.sql(&format!(
            "CREATE DATABASE shop; CREATE USER app@'%' IDENTIFIED BY '{PASSWORD}'; GRANT ALL ON shop.* TO app@'%'"
        ));
        for (number, password) in passwords.iter().enumerate() {
            let secret = site.path(&format!("secret-{number}"));
            fs::write(&secret, format!("{password}\n")).unwrap();
            let file = site.path(&format!("agent-{number}.yaml"));
            let rest = format!("{HEALTH_CHECK}\nstatus_page: local");
            let mut fields = format!(
                "source: 'file:{}', for: '127.0.0.1:{}'",
                secret.display(),
                database.port()
            );
            if is_mysql() {
                // MySQL requests the cleartext password if the account is not in its cache.
                fields += ", min_tls: require";
            }
            let text = format!("secrets: {{shop: {{{fields}}}}}\n{rest}\n");
            fs::write(&file, text).unwrap();
            site.add_agent(
                &format!("agent-{number}"),
                &["--config", file.to_str().unwrap()],
            );
        }
        site.wait_for_members(passwords.len());
        let target = format!("127.0.0.1:{}", database.port());
        let login = "user=app,password=secret:shop,database=shop";
        let address = site.create_resource_with(
            "shop",
            target,
            &["--mysql", login, "--health-check", interval],
        );
        let created = site.run_json(&["callers", "create", "etl", "--allow", "site/shop"]);
        let token = created["token"].as_str().unwrap().to_owned();
        let group = site.status()["group_id"].as_str().unwrap().to_owned();
        let url = format!("mysql://{group}.shop:{token}@{address}/shop?ssl-mode=VERIFY_IDENTITY");
        assert_eq!(created["endpoints"][0]["url"], url);
        Self {
            site,
            database,
            address,
            token,
        }
    }

    pub(crate) fn client_command(&self, password: &str, extra: &[&str], sql: &str) -> Command {
        let ca = format!("--ssl-ca={}", self.site.ca_path());
        let password = format!("--password={password}");
        let host = format!("--host={}", self.address.ip());
        let port = format!("--port={}", self.address.port());
        let options = [
            "--ssl-verify-server-cert",
            "-u",
            "etl",
            "-e",
            sql,
            &ca,
            &password,
            &host,
            &port,
        ];
        let mut client = mysql_client(&[&options[..], extra].concat());
        client
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        client
    }

    pub(crate) fn query(
        &self,
        password: &str,
        extra: &[&str],
        sql: &str,
    ) -> Result<String, String> {
        let output = self.client_command(password, extra, sql).output();
        stdout_or_stderr(&output.map_err(|error| error.to_string())?)
    }
}

fn stdout_or_stderr(output: &Output) -> Result<String, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

pub(crate) fn count_aborted_connects(database: &MariaDb) -> usize {
    let row = database.sql("SHOW GLOBAL STATUS LIKE 'Aborted_connects'");
    row.split_once('\t').unwrap().1.parse().unwrap()
}

#[test]
#[ignore = "needs curl and MariaDB"]
fn caller_logs_in_to_mariadb_with_token() {
    let mut fixture = MysqlFixture::new(&[PASSWORD]);
    let page = format!(
        "http://{}/group",
        fixture.site.agents[0].process.address("metrics")
    );
    let identity_query =
        "SELECT CONCAT_WS(' ', SUBSTRING_INDEX(CURRENT_USER(), '@', 1), DATABASE())";
    assert_eq!(
        fixture.query(&fixture.token, &[], identity_query).unwrap(),
        "app shop"
    );
    let cipher = fixture
        .query(&fixture.token, &[], "SHOW STATUS LIKE 'Ssl_cipher'")
        .unwrap();
    assert!(
        cipher.contains("TLS_"),
        "the database connection uses TLS: {cipher}"
    );
    let prepared = "PREPARE p FROM 'SELECT ? + 1'; SET @a = 41; EXECUTE p USING @a";
    assert_eq!(fixture.query(&fixture.token, &[], prepared).unwrap(), "42");

    let refused =
        |password: &str, extra: &[&str]| fixture.query(password, extra, "SELECT 1").unwrap_err();
    let error = refused("wrn_unknown", &[]);
    assert!(
        error.contains("ERROR 1045 (28000)") && error.contains("invalid token"),
        "{error}"
    );
    assert!(refused("", &[]).contains("use a caller token as the password"));
    let error = refused(
        &fixture.token,
        &["--skip-ssl-verify-server-cert", "--skip-ssl"],
    );
    assert!(error.contains("requires TLS"), "{error}");
    let error = refused(&fixture.token, &["--database=nowhere"]);
    assert!(
        error.contains("ERROR 1044") || error.contains("ERROR 1049"),
        "{error}"
    );
    eventually("the status page lists the rejection", TIMEOUT, || {
        let seen = Command::new("curl")
            .args(["--silent", "--noproxy", "*", &page])
            .output()
            .unwrap();
        let last = &serde_json::from_slice::<serde_json::Value>(&seen.stdout).unwrap()["failed_sessions"]
            [0];
        (last["outcome"] == "refused" && last["message"].to_string().contains("nowhere"))
            .then_some(())
    });

    // On Ctrl-C, the client opens a second connection and kills the query by its connection ID.
    let mut sleeper = fixture
        .client_command(&fixture.token, &[], "SELECT SLEEP(60)")
        .spawn()
        .unwrap();
    let sleep_query =
        "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'";
    eventually("the sleep query runs", TIMEOUT, || {
        (fixture.database.sql(sleep_query) == "1").then_some(())
    });
    kill_process(
        Pid::from_raw(sleeper.id().try_into().unwrap()).unwrap(),
        Signal::INT,
    )
    .unwrap();
    eventually("the server stops", TIMEOUT, || {
        (fixture.database.sql(sleep_query) == "0").then_some(())
    });
    sleeper.wait().unwrap();

    // The server blocks a host after too many aborted connections, so there must be none.
    let aborted = || {
        fixture
            .database
            .sql("SHOW GLOBAL STATUS LIKE 'Aborted_connects'")
    };
    let before = aborted();
    drop(std::net::TcpStream::connect(fixture.address).unwrap());
    assert!(refused("wrn_unknown", &[]).contains("invalid token"));
    assert_eq!(fixture.query(&fixture.token, &[], "SELECT 1").unwrap(), "1");
    assert_eq!(aborted(), before);
}

#[test]
#[ignore = "needs MariaDB"]
fn agent_authenticates_with_ed25519() {
    assert!(
        !is_mysql(),
        "only MariaDB has this method; unset WARREN_MYSQLD"
    );
    let fixture = MysqlFixture::new(&[PASSWORD]);
    fixture.database.sql(&format!(
        "INSTALL SONAME 'auth_ed25519'; ALTER USER app@'%' IDENTIFIED VIA ed25519 USING PASSWORD('{PASSWORD}')"
    ));
    assert_eq!(
        fixture
            .query(
                &fixture.token,
                &[],
                "SELECT SUBSTRING_INDEX(USER(), '@', 1)"
            )
            .unwrap(),
        "app"
    );
    let probes = fixture.site.run_list(&["resources", "test", "shop"]);
    assert_eq!(
        probes[0]["result"], "ok",
        "the probe logs in, too: {probes}"
    );
}

#[test]
#[ignore = "needs MariaDB"]
fn mariadb_logins_avoid_agent_with_wrong_password() {
    let fixture = MysqlFixture::new(&[PASSWORD, "wrong"]);
    eventually("the agent is reported as unhealthy", TIMEOUT, || {
        let details = fixture.site.resource("shop");
        (details["healthy_agents"] == 1
            && details["problems"]
                .to_string()
                .contains("rejected the login for user `app`"))
        .then_some(())
    });
    (0..6).for_each(|_| assert_eq!(fixture.query(&fixture.token, &[], "SELECT 1").unwrap(), "1"));
    // The other agent's successes do not give this one more attempts, and a suspended agent opens
    // no connection that would count toward `max_connect_errors`.
    assert!(count_aborted_connects(&fixture.database) <= 6);
}

#[test]
#[ignore = "needs MariaDB"]
fn failed_handshakes_are_repeated_only_when_an_operator_asks() {
    let fixture = MysqlFixture::new(&[PASSWORD]);
    let MysqlFixture { site, database, .. } = &fixture;
    let target = format!("127.0.0.1:{}", database.port());
    let stale_pin = format!("user=app,password=secret:shop,tls=pin:{}", "ab".repeat(32));
    site.create_resource_with("pinned", &target, &["--mysql", &stale_pin]);
    site.create_resource_with("plain", &target, &["--health-check", "1s,expect=_password"]);
    site.create_resource_with("web", &target, &["--health-check", "1s,path=/"]);
    eventually("the suspension is reported", TIMEOUT, || {
        site.status()
            .to_string()
            .contains("logins_suspended")
            .then_some(())
    });
    // The HTTP check needs a second connection to recognize the server.
    let wait_for_aborted = |count| {
        eventually("the server has counted them", TIMEOUT, || {
            (count_aborted_connects(database) == count).then_some(())
        })
    };
    wait_for_aborted(4);

    site.agents[0].process.send_sighup();
    site.agents[0].process.upgrade().unwrap();
    assert_holds("health checks wait", Duration::from_secs(3), || {
        count_aborted_connects(database) == 4
    });
    assert_eq!(site.resource("plain")["healthy_agents"], 1);

    site.run(&["resources", "test", "pinned"]);
    wait_for_aborted(5);
    assert_eq!(fixture.query(&fixture.token, &[], "SELECT 1").unwrap(), "1");
}

#[test]
#[ignore = "needs MariaDB"]
fn warren_connect_serves_mariadb_without_a_password() {
    let fixture = MysqlFixture::new(&[PASSWORD]);
    for password in ["--skip-password", "--password=any"] {
        let program = mysql_shell_command(&["--skip-ssl", password, "-e", "SELECT DATABASE()"]);
        let connect = ["connect", "site/shop", "--exec", "sh", "-c", &program];
        let output = fixture
            .site
            .run_with_env(&connect, &[("WARREN_TOKEN", &fixture.token)])
            .assert_success();
        assert_eq!(output.stdout.trim(), "shop");
    }
    let (sessions, _) = eventually("the sessions have ended", TIMEOUT, || {
        Some(fixture.site.sessions("shop"))
            .filter(|all| all.iter().all(|one| one["outcome"] != "open"))
    });
    assert!(
        sessions.iter().all(|one| one["outcome"] != "target_reset"),
        "a normal quit: {sessions:?}"
    );
}
