//! Static and dynamic database credentials from Vault or OpenBao.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    process::{Command, Stdio},
    time::Duration,
};

use warren_testkit::{Answer, MariaDb, OpenBao, Postgres, Site, eventually, warren};

const SOON: Duration = Duration::from_secs(30);
/// The Vault policy that the agents need in addition to the default policy.
const POLICY: &str = r#"path "kv/data/shop" { capabilities = ["read"] } path "database/creds/app" { capabilities = ["read"] }"#;

struct World {
    site: Site,
    store: OpenBao,
    database: Postgres,
    at: SocketAddr,
    token: String,
}

impl World {
    /// Starts two agents and a database whose credentials are at the OpenBao path `location`.
    ///
    /// `ttls` holds the default and the maximum TTL of tokens and leases.
    fn new(place: &str, times: [&str; 2]) -> Self {
        let store = OpenBao::start();
        let database = Postgres::start(&["listen_addresses=127.0.0.1", "log_statement=ddl"]);
        Self::around(store, database, place, times)
    }

    fn around(store: OpenBao, database: Postgres, place: &str, times: [&str; 2]) -> Self {
        let rules = database.data().join("pg_hba.conf");
        fs::write(&rules, "local all all trust\nhost all all 127.0.0.1/32 scram-sha-256\n").unwrap();
        database.sql("SELECT pg_reload_conf()");
        database.sql("CREATE ROLE app LOGIN PASSWORD 'first'");
        database.sql("CREATE ROLE keeper SUPERUSER LOGIN PASSWORD 'keeps'");
        database.sql("CREATE DATABASE shop OWNER app");
        let vault = enrol(&store, times);
        store.run(&["kv", "put", "kv/shop", "password=first"]);
        lend_users(&store, &database, times);
        let mut site = Site::builder().start();
        add_agents(&mut site, 2, &vault, place);
        let target = format!("127.0.0.1:{}", database.port());
        let login = "user=app,password=secret:shop,database=shop";
        let at = site.resource_with("shop", target, &["--postgres", login]);
        let made = site.json(&["callers", "create", "etl", "--allow", "site/shop"]);
        let token = made["token"].as_str().unwrap().to_owned();
        Self { site, store, database, at, token }
    }

    fn psql(&self, sql: &str) -> Command {
        let mut psql = Command::new(self.database.program("psql"));
        let place = format!("host={} port={} user=etl", self.at.ip(), self.at.port());
        psql.env("PGPASSWORD", &self.token).args(["-X", "-At", "-c", sql]);
        psql.arg(format!("{place} sslmode=verify-full sslrootcert={}", self.site.ca()));
        psql.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        psql
    }

    fn ask(&self, sql: &str) -> Result<String, String> {
        let done = self.psql(sql).output().map_err(|error| error.to_string())?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
    }

    /// Waits until `count` agents can log in. A caller's query is no proof, since it may use a preconnected
    /// session.
    fn every_member_logs_in(&self, count: usize) {
        eventually("every member logs in", SOON, || {
            let trials = self.site.run(&["resources", "test", "shop"]).try_json()?;
            let good = |trial: &&serde_json::Value| trial["result"] == "ok";
            (trials.as_array()?.iter().filter(good).count() == count).then_some(())
        });
    }

    fn wait_for_members(&self, up: u64) {
        eventually("members log in", SOON, || {
            (self.site.json(&["resources", "show", "shop"])["healthy_agents"] == up).then_some(())
        });
    }
}

fn add_agents(site: &mut Site, count: usize, vault: &str, place: &str) {
    let file = site.path("agent.yaml");
    let secret = format!("source: 'vault:{place}', for: '127.0.0.1:1024-65535'");
    let rest = format!("secrets: {{shop: {{{secret}}}}}\nhealth_check: {{interval: 1s, timeout: 1s}}\n");
    fs::write(&file, format!("{vault}\n{rest}")).unwrap();
    for number in 0..count {
        site.add_agent(&format!("agent-{number}"), &["--config", file.to_str().unwrap()]);
    }
    site.wait_for_members(count);
}

/// Creates an AppRole for the agents, and returns the `vault` section of their config file.
fn enrol(store: &OpenBao, times: [&str; 2]) -> String {
    let beside = |name: &str| store.ca().with_file_name(name).display().to_string();
    fs::write(beside("policy.hcl"), POLICY).unwrap();
    store.run(&["policy", "write", "agent", &beside("policy.hcl")]);
    store.run(&["secrets", "enable", "-version=2", "kv"]);
    store.run(&["secrets", "enable", "database"]);
    store.run(&["auth", "enable", "approle"]);
    let role = "auth/approle/role/agent";
    let [first, longest] = times;
    let (first, longest) = (format!("token_ttl={first}"), format!("token_max_ttl={longest}"));
    store.run(&["write", role, "token_policies=agent", &first, &longest]);
    let secret = store.run(&["write", "-f", "-field=secret_id", &format!("{role}/secret-id")]);
    fs::write(beside("secret-id"), secret).unwrap();
    format!(
        "vault: {{address: '{}', ca: '{}', auth_method: approle, role: {}, credential: 'file:{}'}}",
        store.url(),
        store.ca().display(),
        store.run(&["read", "-field=role_id", &format!("{role}/role-id")]),
        beside("secret-id")
    )
}

fn lend_users(store: &OpenBao, database: &Postgres, times: [&str; 2]) {
    let place = format!("127.0.0.1:{}/postgres?sslmode=disable", database.port());
    let url = format!("connection_url=postgresql://{{{{username}}}}:{{{{password}}}}@{place}");
    let plugin = "plugin_name=postgresql-database-plugin";
    store.run(&[
        "write",
        "database/config/shop",
        plugin,
        "allowed_roles=app",
        &url,
        "username=keeper",
        "password=keeps",
    ]);
    let make = r#"creation_statements=CREATE ROLE "{{name}}" LOGIN PASSWORD '{{password}}' IN ROLE app"#;
    store.run(&[
        "write",
        "database/roles/app",
        "db_name=shop",
        make,
        &format!("default_ttl={}", times[0]),
        &format!("max_ttl={}", times[1]),
    ]);
}

#[test]
#[ignore = "needs OpenBao and PostgreSQL"]
fn a_stored_password_may_change_and_outlives_its_store() {
    let world = World::new("kv/data/shop#password", ["9s", "1h"]);
    world.wait_for_members(2);
    assert_eq!(world.ask("SELECT current_user").unwrap(), "app");

    world.database.sql("ALTER ROLE app PASSWORD 'second'");
    world.store.run(&["kv", "put", "kv/shop", "password=second"]);
    world.every_member_logs_in(2);

    let mut open = world.psql("SELECT pg_sleep(3), 'still there'").spawn().unwrap();
    world.store.freeze(true);
    (0..20).for_each(|_| assert_eq!(world.ask("SELECT 1").unwrap(), "1"));
    assert!(open.wait().unwrap().success());
    world.wait_for_members(2);
    world.store.freeze(false);

    // Revoke the agents' Vault tokens.
    world.store.run(&["lease", "revoke", "-prefix", "auth/approle/login"]);
    world.database.sql("ALTER ROLE app PASSWORD 'third'");
    world.store.run(&["kv", "put", "kv/shop", "password=third"]);
    world.every_member_logs_in(2);
}

#[test]
#[ignore = "needs OpenBao and PostgreSQL"]
fn each_agent_has_one_user_made_and_gives_it_back() {
    let world = World::new("database/creds/app", ["9s", "1h"]);
    world.wait_for_members(2);
    let made = |world: &World| world.database.log().matches("CREATE ROLE \"v-").count();
    // Each lease is renewed after 6 s of its 9 s, and so is each token.
    let begun = std::time::Instant::now();
    let mut logins = 0;
    while logins < 100 || begun.elapsed() < Duration::from_secs(20) {
        let user = world.ask("SELECT session_user").unwrap();
        assert!(user.starts_with("v-approle-app-"), "{user}");
        logins += 1;
    }
    assert_eq!(made(&world), 2, "after {logins} logins and as many probes as there were seconds");
}

#[test]
#[ignore = "needs OpenBao and PostgreSQL"]
fn a_stopping_agent_gives_its_user_back() {
    let world = World::new("database/creds/app", ["1h", "1h"]);
    world.wait_for_members(2);
    let left = || world.ask("SELECT count(*) FROM pg_roles WHERE rolname LIKE 'v-%'").ok();
    assert_eq!(left().unwrap(), "2");
    world.site.agents[1].process.terminate();
    eventually("its user is gone", SOON, || (left()? == "1").then_some(()));
}

#[test]
#[ignore = "needs OpenBao and PostgreSQL"]
fn another_user_is_made_before_the_last_one_ends() {
    let world = World::new("database/creds/app", ["9s", "20s"]);
    world.wait_for_members(2);
    let mut users = BTreeSet::new();
    eventually("each agent has its third user", Duration::from_secs(60), || {
        users.insert(world.ask("SELECT session_user").unwrap());
        (users.len() >= 6).then_some(())
    });
}

#[test]
#[ignore = "needs MariaDB and OpenBao"]
fn users_are_made_at_mariadb_as_well() {
    let store = OpenBao::start();
    let database = MariaDb::start();
    database.sql("CREATE DATABASE shop; CREATE USER keeper@'%' IDENTIFIED BY 'keeps'");
    database.sql("GRANT ALL ON *.* TO keeper@'%' WITH GRANT OPTION");
    let vault = enrol(&store, ["1h", "1h"]);
    let url = format!("connection_url={{{{username}}}}:{{{{password}}}}@tcp(127.0.0.1:{})/", database.port());
    let plugin = "plugin_name=mysql-database-plugin";
    let keeper = ["username=keeper", "password=keeps"];
    store.run(&["write", "database/config/shop", plugin, "allowed_roles=app", &url, keeper[0], keeper[1]]);
    let make = "creation_statements=CREATE USER '{{name}}'@'%' IDENTIFIED BY '{{password}}'; GRANT ALL ON shop.* TO '{{name}}'@'%'";
    store.run(&["write", "database/roles/app", "db_name=shop", make]);
    let mut site = Site::builder().start();
    add_agents(&mut site, 1, &vault, "database/creds/app");
    let login = "user=app,password=secret:shop,database=shop";
    site.resource_with("shop", format!("127.0.0.1:{}", database.port()), &["--mysql", login]);
    assert_eq!(site.json(&["resources", "test", "shop"])[0]["result"], "ok");
    let made = site.json(&["callers", "create", "etl", "--allow", "site/shop"]);
    let ask = "mariadb --no-defaults --skip-ssl -N -B -e 'SELECT USER()'";
    let connect = ["connect", "site/shop", "--exec", "sh", "-c", ask];
    let done = site.run_as(&connect, &[("WARREN_TOKEN", made["token"].as_str().unwrap())]).ok();
    assert!(done.stdout.starts_with("v-"), "{}", done.stdout);
}

#[test]
#[ignore = "needs OpenBao"]
fn the_doctor_names_each_secret_that_cannot_be_read() {
    let store = OpenBao::start();
    let vault = enrol(&store, ["1h", "1h"]);
    store.run(&["kv", "put", "kv/shop", "password=first"]);
    let places = [
        ("good", "kv/data/shop#password"),
        ("lent", "database/creds/app"),
        ("field", "kv/data/shop#pass"),
        ("forbidden", "kv/data/other#password"),
        ("user", "database/creds/other"),
    ];
    let secrets =
        places.map(|(name, place)| format!("{name}: {{source: 'vault:{place}', for: 'db:1'}}")).join(", ");
    let folder = store.ca().with_file_name("agent");
    let look = |vault: &str| {
        let file = store.ca().with_file_name("agent.yaml");
        fs::write(&file, format!("{vault}\nsecrets: {{{secrets}}}\n")).unwrap();
        let mut doctor = warren();
        doctor.args(["doctor", "--output", "json", "--gateway", "https://127.0.0.1:1", "--config"]).arg(file);
        let report =
            Answer::from(doctor.arg("--data-dir").arg(&folder).output().unwrap()).try_json().unwrap();
        move |name: &str| {
            let check = report["checks"].as_array().unwrap().iter().find(|check| check["subject"] == name);
            check.map(|check| format!("{}: {}", check["status"], check["message"])).unwrap_or_default()
        }
    };
    let told = look(&vault);
    for (name, seen) in [
        ("good", "ok"),
        ("lent", "ok"),
        ("field", "field `pass` not found (available fields: password)"),
        ("forbidden", "permission denied"),
        ("user", "permission denied"),
    ] {
        assert!(told(name).contains(seen), "{name}: {}", told(name));
    }
    let strange = vault.replace(&format!("ca: '{}', ", store.ca().display()), "");
    assert!(look(&strange)("good").contains("signed by an untrusted CA"), "{}", look(&strange)("good"));
    store.run(&["operator", "seal"]);
    assert!(look(&vault)("good").contains("is sealed"), "{}", look(&vault)("good"));
}
