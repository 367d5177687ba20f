//! PostgreSQL logins: callers authenticate to the gateway with a token, and agents authenticate to the
//! database with a password that stays on the site.

use std::{
    fs,
    io::{Read, Write},
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    process::{Child, Command, Output, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use warren_testkit::{Place, Postgres, Site, eventually, hold, target};

pub(super) const PASSWORD: &str = "only-the-site-knows-this";
/// The resource's hostname at the gateway.
const HOST: &str = "shop--site.db.example.com";
const SOON: Duration = Duration::from_secs(20);

/// A site with a PostgreSQL resource. Its agents read the password from a file.
pub(super) struct World {
    pub(super) site: Site,
    pub(super) database: Postgres,
    pub(super) at: SocketAddr,
    pub(super) token: String,
}

impl World {
    /// Starts one agent for each of `passwords`.
    pub(super) fn new(passwords: &[&str]) -> Self {
        let database = Postgres::start(&["listen_addresses=127.0.0.1", "password_encryption=scram-sha-256"]);
        Self::around(database, passwords)
    }

    pub(super) fn around(database: Postgres, passwords: &[&str]) -> Self {
        Self::reached_at("127.0.0.1", database, passwords, &Place::default())
    }

    /// Starts the agents in the environment `place`. They connect to the database by the name `host`.
    pub(super) fn reached_at(host: &str, database: Postgres, passwords: &[&str], place: &Place) -> Self {
        database.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
        database.sql("CREATE DATABASE shop OWNER app");
        database.speak_tls("host all all 0.0.0.0/0 scram-sha-256");
        let mut site = Site::builder().gateway_args(&["--domain", "db.example.com"]).start();
        for (number, password) in passwords.iter().enumerate() {
            let secret = site.path(&format!("secret-{number}"));
            fs::write(&secret, format!("{password}\n")).unwrap();
            let file = site.path(&format!("agent-{number}.yaml"));
            let interval = "health_check: {interval: 1s, timeout: 1s}";
            let source = format!("source: 'file:{}', for: '{host}:{}'", secret.display(), database.port());
            fs::write(&file, format!("secrets: {{shop: {{{source}}}}}\n{interval}\n")).unwrap();
            site.add_agent_in(place, &format!("agent-{number}"), &["--config", file.to_str().unwrap()]);
        }
        site.wait_for_members(passwords.len());
        let login = "user=app,password=secret:shop,database=shop";
        let target = format!("{host}:{}", database.port());
        let at = site.resource_with("shop", target, &["--postgres", login]);
        let made = site.json(&["callers", "create", "etl", "--allow", "site/shop"]);
        let token = made["token"].as_str().unwrap().to_owned();
        let url = made["endpoints"][0]["url"].as_str().unwrap();
        let port = site.listen().port();
        let named = format!("postgresql://etl:{token}@{HOST}:{port}/shop?sslmode=verify-full");
        assert_eq!(url, named);
        Self { site, database, at, token }
    }

    pub(super) fn psql(&self, password: &str, more: &str, sql: &str) -> Command {
        self.psql_at(self.at, password, more, sql)
    }

    fn psql_at(&self, at: SocketAddr, password: &str, more: &str, sql: &str) -> Command {
        let mut psql = Command::new(self.database.program("psql"));
        let ca = self.site.ca();
        let place = format!("host={} port={} user=etl", at.ip(), at.port());
        psql.env("PGPASSWORD", password).args(["-X", "-At", "-c", sql]);
        psql.arg(format!("{place} sslmode=verify-full sslrootcert={ca} {more}"));
        psql.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        psql
    }

    pub(super) fn ask(&self, sql: &str) -> String {
        read(&self.psql(&self.token, "", sql).output().unwrap()).unwrap()
    }

    /// Asserts that a query can be canceled. A cancel request uses a new connection, without TLS or a token.
    fn cancel_at(&self, at: SocketAddr) {
        let mut sleeper = self.psql_at(at, &self.token, "", "SELECT pg_sleep(60)").spawn().unwrap();
        self.wait_for_sleeper();
        let begun = Instant::now();
        interrupt(&sleeper);
        sleeper.wait().unwrap();
        assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
        let mut said = String::new();
        sleeper.stderr.take().unwrap().read_to_string(&mut said).unwrap();
        assert!(said.contains("canceling statement due to user request"), "{said}");
    }

    pub(super) fn wait_for_sleeper(&self) {
        let sleeps =
            "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%' AND state = 'active'";
        eventually("the sleep query runs", SOON, || (self.ask(sleeps) == "1").then_some(()));
    }
}

pub(super) fn read(output: &Output) -> Result<String, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Returns whether `bytes` contains `text`. Uses grep, because a debug build is too slow for a memory dump.
fn holds(bytes: &[u8], text: &str) -> bool {
    let mut grep = Command::new("grep");
    let grep =
        grep.env("LC_ALL", "C").args(["-c", "-a", "-F", text]).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut grep = grep.spawn().unwrap();
    grep.stdin.take().unwrap().write_all(bytes).unwrap();
    grep.wait().unwrap().success()
}

fn interrupt(child: &Child) {
    let pid = Pid::from_raw(child.id().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_caller_logs_in_with_its_token_and_the_site_with_its_own_account() {
    let mut world = World::new(&[PASSWORD, PASSWORD]);
    let who = "SELECT usename || ' ' || datname || ' ' || application_name || ' ' || ssl FROM pg_stat_activity \
               JOIN pg_stat_ssl USING (pid) WHERE pid = pg_backend_pid()";
    assert_eq!(world.ask(who), "app shop psql (etl) true");

    let told = |password: &str, more: &str| {
        read(&world.psql(password, more, "SELECT 1").output().unwrap()).unwrap_err()
    };
    assert!(told("wrn_unknown", "").contains("FATAL:  invalid token"));
    assert!(told(&world.token, "sslmode=disable").contains("requires TLS"));
    assert!(told(&world.token, "dbname=nowhere").contains("database \"nowhere\" does not exist"));
    world.site.resource("echo", target::echo());
    let other = world.site.json(&["callers", "create", "other", "--allow", "site/echo"]);
    assert!(
        told(other["token"].as_str().unwrap(), "")
            .contains("resource `site/shop` does not exist or `other` is not allowed")
    );

    world.cancel_at(world.at);

    // A changed password applies immediately, even on agents that have just read the file.
    world.database.sql("ALTER ROLE app PASSWORD 'the-next-one'");
    for number in 0..2 {
        fs::write(world.site.path(&format!("secret-{number}")), "the-next-one").unwrap();
    }
    assert_eq!(world.ask("SELECT 1"), "1");

    world.site.agents[0].process.kill();
    for _ in 0..10 {
        assert_eq!(world.ask("SELECT 1"), "1", "the other member serves");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_private_key_is_no_password() {
    let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
    let world = World::new(&[&key]);
    let trials = world.site.run(&["resources", "test", "shop"]);
    assert!(
        trials.stdout.contains("contains a private key, which can only be used as a client certificate"),
        "{trials:?}"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_member_with_a_wrong_password_takes_itself_out() {
    let world = World::new(&[PASSWORD, "wrong"]);
    let bad = world.site.agents[1].id.clone();
    // Until health checks detect the wrong password, a rejected login is retried on the other agent.
    (0..6).for_each(|_| assert_eq!(world.ask("SELECT 1"), "1"));
    let (told, _) = eventually("the agent is reported as unhealthy", SOON, || {
        let shown = world.site.json(&["resources", "show", "shop"]);
        (shown["healthy_agents"] == 1).then(|| shown["problems"].to_string())
    });
    assert!(told.contains("agent-1") && told.contains("rejected the login for user `app`"), "{told}");
    let trials = world.site.json(&["resources", "test", "shop"]);
    let results = [0, 1].map(|number| trials[number]["result"].as_str().unwrap());
    assert!(results.contains(&"ok") && results.contains(&"login_failed"), "{trials}");
    let before = world.site.spread("shop");
    (0..6).for_each(|_| assert_eq!(world.ask("SELECT 1"), "1"));
    let after = world.site.spread("shop");
    assert_eq!(before.get(&bad), after.get(&bad));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn callers_are_told_why_no_member_can_log_in_and_the_account_is_not_locked() {
    let world = World::new(&["wrong"]);
    eventually("the agent becomes unhealthy", SOON, || {
        (world.site.json(&["resources", "show", "shop"])["healthy_agents"] == 0).then_some(())
    });
    // The port stays open, so that callers get an error message instead of a reset.
    for _ in 0..5 {
        let said = read(&world.psql(&world.token, "", "SELECT 1").output().unwrap()).unwrap_err();
        assert!(said.contains("rejected the login for user `app`"), "{said}");
    }
    let tries = world.database.log().matches("password authentication failed").count();
    assert_eq!(tries, 1, "a rejected password is not retried");
    fs::write(world.site.path("secret-0"), PASSWORD).unwrap();
    eventually("another password is tried at once", SOON, || {
        read(&world.psql(&world.token, "", "SELECT 1").output().unwrap()).ok()
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_gateways_own_port_takes_logins_too() {
    let world = World::new(&[PASSWORD]);
    let at = world.site.listen();
    let ask = |token: &str, database: &str| {
        read(&world.psql_at(at, token, database, "SELECT current_database()").output().unwrap())
    };
    assert_eq!(ask(&world.token, "").unwrap(), "shop", "the token is for one database only");
    assert_eq!(ask(&world.token, "dbname=site.shop").unwrap(), "shop");
    world.cancel_at(at);

    let target = format!("127.0.0.1:{}", world.database.port());
    let login = "user=app,password=secret:shop,database=postgres";
    world.site.resource_with("other", target, &["--postgres", login]);
    let both = world.site.json(&["callers", "create", "both", "--allow", "site/*"]);
    let token = both["token"].as_str().unwrap();
    assert_eq!(ask(token, "dbname=site.other").unwrap(), "postgres");
    let said = ask(token, "").unwrap_err();
    assert!(said.contains("set the database name to one of site.other, site.shop"), "{said}");
    assert!(ask("wrn_unknown", "").unwrap_err().contains("invalid token"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_database_has_a_host_name_of_its_own() {
    let world = World::new(&[PASSWORD]);
    let login = "user=app,password=secret:shop,database=postgres";
    let target = format!("127.0.0.1:{}", world.database.port());
    world.site.resource_with("other", target, &["--postgres", login]);
    let both = world.site.json(&["callers", "create", "both", "--allow", "site/*"]);
    let token = both["token"].as_str().unwrap();
    let at = format!("127.0.0.1:{}", world.site.listen().port());
    let ask = |host: &str, more: &str| {
        let (address, port) = at.split_once(':').unwrap();
        let place = format!("host={host} hostaddr={address} port={port} {more}");
        read(&world.psql(token, &place, "SELECT current_database()").output().unwrap())
    };
    assert_eq!(ask(HOST, "").unwrap(), "shop");
    assert_eq!(ask("other--site.db.example.com", "").unwrap(), "postgres");
    assert_eq!(ask("other--site.db.example.com", "dbname=shop").unwrap(), "shop");
    let said = ask("nobody--site.db.example.com", "").unwrap_err();
    assert!(said.contains("no resource matches the hostname `nobody--site"), "{said}");

    // Callers' mistakes must not affect the agents' health.
    world.site.resource("plain", format!("127.0.0.1:{}", world.database.port()));
    for _ in 0..12 {
        let said = ask("plain--site.db.example.com", "").unwrap_err();
        assert!(said.contains("use `warren connect site/plain`"), "{said}");
    }
    let said =
        read(&world.psql_at(world.site.listen(), token, "dbname=site.plain", "SELECT 1").output().unwrap());
    assert!(said.unwrap_err().contains("`site/plain` does not accept database logins"));
    let failed = world.site.json(&["sessions", "list", "--failed"]);
    let is_rejection = |record: &serde_json::Value| record["agent_id"].is_null();
    assert!(failed.as_array().unwrap().iter().all(is_rejection), "no session reached an agent: {failed}");
    assert_eq!((&failed[0]["resource"], &failed[0]["outcome"]), (&"plain".into(), &"not_a_database".into()));
}

/// Searches the gateway's memory, data directory and log while the password is in use.
#[test]
#[ignore = "needs PostgreSQL and root"]
fn the_password_is_nowhere_at_the_gateway() {
    let world = World::new(&[PASSWORD]);
    let mut session = world.psql(&world.token, "", "SELECT pg_sleep(30)").spawn().unwrap();
    world.wait_for_sleeper();
    let memory = world.site.gateway.memory();
    assert!(holds(&memory, "SELECT pg_sleep"), "the search finds the query");
    assert!(!holds(&memory, PASSWORD));
    let agent = world.site.agents[0].process.memory();
    assert!(holds(&agent, PASSWORD), "the search finds a password where there is one");
    let mut folders = vec![world.site.path("gateway")];
    while let Some(folder) = folders.pop() {
        for file in fs::read_dir(folder).unwrap() {
            let path = file.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else {
                assert!(!holds(&fs::read(&path).unwrap(), PASSWORD), "{}", path.display());
            }
        }
    }
    session.kill().unwrap();
    session.wait().unwrap();
}

#[test]
#[ignore = "needs PostgreSQL and root"]
fn a_secret_that_the_group_keeps_is_for_agents_with_the_sites_key() {
    let mut world = World::new(&[PASSWORD]);
    let key = world.site.path("site.key");
    let made = world.site.json(&["site-key", "new"]);
    fs::write(&key, made["key"].as_str().unwrap()).unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    // The first agent has no site key, like one that was enrolled with a stolen token.
    let file = world.site.path("agent-0.yaml");
    let given = ["--config", file.to_str().unwrap(), "--site-key", key.to_str().unwrap()];
    world.site.add_agent("keyed", &given);
    world.site.wait_for_members(2);
    let plain = world.site.path("plain");
    fs::write(&plain, format!("{PASSWORD}\n")).unwrap();
    let file = plain.to_str().unwrap();
    let server = world.site.json(&["resources", "show", "shop"])["target"].as_str().unwrap().to_owned();
    let set = ["secrets", "set", "vaulted", "--group", "site", "--from-file", file, "--for", &server];
    let fingerprint = made["fingerprint"].as_str().unwrap();
    let set = world.site.json(&[&set[..], &["--site-key", made["public_key"].as_str().unwrap()]].concat());
    assert_eq!(set["site_key_fingerprint"], fingerprint);
    let login = "user=app,password=secret:vaulted,database=shop";
    world.site.run(&["resources", "update", "shop", "--postgres", login]).ok();
    (0..4).for_each(|_| assert_eq!(world.ask("SELECT 1"), "1"));
    let (told, _) = eventually("the agent without a key becomes unhealthy", SOON, || {
        let troubles = world.site.json(&["resources", "show", "shop"])["problems"].to_string();
        (troubles != "[]").then_some(troubles)
    });
    assert!(told.contains("this agent has no site key"), "{told}");

    // A new value applies immediately.
    world.database.sql("ALTER ROLE app PASSWORD 'the-next-one'");
    fs::write(&plain, "the-next-one").unwrap();
    let public = ["--site-key", made["public_key"].as_str().unwrap()];
    let set = ["secrets", "set", "vaulted", "--group", "site", "--from-file", file, "--for", &server];
    world.site.run(&[&set[..], &public].concat()).ok();
    assert_eq!(world.ask("SELECT 1"), "1");

    let listed = world.site.json(&["secrets", "list", "--group", "site"]);
    assert_eq!(
        (&listed[0]["name"], &listed[0]["site_key_fingerprint"]),
        (&"vaulted".into(), &fingerprint.into())
    );
    let told = world.site.run(&["config", "get", "--group", "site"]).stdout
        + &world.site.run(&["config", "history", "--group", "site"]).stdout
        + &world.site.run(&["audit", "list"]).stdout;
    assert!(!told.contains("the-next-one") && !told.contains("warren-secret-1"), "{told}");
    assert!(!holds(&world.site.gateway.memory(), "the-next-one"));
    world.site.run(&["secrets", "delete", "vaulted", "--group", "site"]).ok();
}

/// Each query opens a new connection, like a client without a connection pool.
#[test]
#[ignore = "needs PostgreSQL"]
fn members_die_and_only_logins_under_way_fail() {
    const CALLERS: usize = 4;
    let mut world = World::new(&[PASSWORD; 3]);
    let until = Instant::now() + Duration::from_secs(8);
    let logins: Vec<_> = (0..CALLERS).map(|_| world.psql(&world.token, "", "SELECT 1")).collect();
    let callers: Vec<_> = logins
        .into_iter()
        .map(|mut psql| {
            std::thread::spawn(move || {
                let (mut good, mut failed) = (0, Vec::new());
                while Instant::now() < until {
                    match read(&psql.output().unwrap()) {
                        Ok(_) => good += 1,
                        Err(error) => failed.push(error),
                    }
                }
                (good, failed)
            })
        })
        .collect();
    for number in 0..2 {
        hold("the load runs", Duration::from_secs(2), || true);
        world.site.agents[number].process.kill();
    }
    let (mut good, mut failed) = (0, Vec::new());
    for caller in callers {
        let (more, broken) = caller.join().unwrap();
        good += more;
        failed.extend(broken);
    }
    println!("{good} queries, {} failed", failed.len());
    assert!(good > 50 && failed.len() <= 2 * CALLERS, "{good} good, failed: {failed:#?}");
}
