//! Static and dynamic database credentials from Vault.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    process::{Command, Stdio},
    time::Duration,
};

use warren_testkit::{
    CliOutput, MariaDb, Postgres, Site, VaultServer, eventually, is_mysql, mysql_shell_command,
    warren,
};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The Vault policy that the agents need in addition to the default policy.
const POLICY: &str = r#"path "kv/data/shop" { capabilities = ["read"] } path "database/creds/app" { capabilities = ["read"] }"#;

struct VaultFixture {
    site: Site,
    store: VaultServer,
    database: Postgres,
    address: SocketAddr,
    token: String,
}

impl VaultFixture {
    /// Starts two agents and a database whose credentials are at the Vault path `location`.
    ///
    /// `ttls` holds the default and the maximum TTL of tokens and leases.
    fn new(location: &str, ttls: [&str; 2]) -> Self {
        let store = VaultServer::start();
        let database = Postgres::start(&["listen_addresses=127.0.0.1", "log_statement=ddl"]);
        Self::with_servers(store, database, location, ttls)
    }

    fn with_servers(
        store: VaultServer,
        database: Postgres,
        location: &str,
        ttls: [&str; 2],
    ) -> Self {
        let rules = database.data_dir().join("pg_hba.conf");
        fs::write(
            &rules,
            "local all all trust\nhost all all 127.0.0.1/32 scram-sha-256\n",
        )
        .unwrap();
        database.sql("SELECT pg_reload_conf()");
        database.sql("CREATE ROLE app LOGIN PASSWORD 'first'");
        database.sql("CREATE ROLE keeper SUPERUSER LOGIN PASSWORD 'keeps'");
        database.sql("CREATE DATABASE shop OWNER app");
        let vault = configure_approle(&store, ttls);
        store.run(&["kv", "put", "kv/shop", "password=first"]);
        configure_dynamic_users(&store, &database, ttls);
        let mut site = Site::builder().start();
        add_agents(&mut site, 2, &vault, location, "");
        let target = format!("127.0.0.1:{}", database.port());
        let login = "user=app,password=secret:shop,database=shop";
        let address = site.create_resource_with("shop", target, &["--postgres", login]);
        let created = site.run_json(&["callers", "create", "etl", "--allow", "site/shop"]);
        let token = created["token"].as_str().unwrap().to_owned();
        Self {
            site,
            store,
            database,
            address,
            token,
        }
    }

    fn psql(&self, sql: &str) -> Command {
        let mut psql = Command::new(self.database.tool_path("psql"));
        let location = format!(
            "host={} port={} user=etl",
            self.address.ip(),
            self.address.port()
        );
        psql.env("PGPASSWORD", &self.token)
            .args(["-X", "-At", "-c", sql]);
        psql.arg(format!(
            "{location} sslmode=verify-full sslrootcert={}",
            self.site.ca_path()
        ));
        psql.stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        psql
    }

    fn query(&self, sql: &str) -> Result<String, String> {
        let output = self.psql(sql).output().map_err(|error| error.to_string())?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&output.stderr))
        }
    }

    /// Waits until `count` agents can log in.
    fn wait_for_successful_probes(&self, count: usize) {
        eventually("every member logs in", TIMEOUT, || {
            let probes = self.site.run(&["resources", "test", "shop"]).try_list()?;
            let is_ok = |probe: &&serde_json::Value| probe["result"] == "ok";
            (probes.as_array()?.iter().filter(is_ok).count() == count).then_some(())
        });
    }

    fn wait_for_healthy_agents(&self, up: u64) {
        eventually("members log in", TIMEOUT, || {
            (self.site.resource("shop")["healthy_agents"] == up).then_some(())
        });
    }
}

fn add_agents(site: &mut Site, count: usize, vault: &str, location: &str, policy: &str) {
    let file = site.path("agent.yaml");
    let secret = format!("source: 'vault:{location}', for: '127.0.0.1:1024-65535'{policy}");
    let rest =
        format!("secrets: {{shop: {{{secret}}}}}\nhealth_check: {{interval: 1s, timeout: 1s}}\n");
    fs::write(&file, format!("{vault}\n{rest}")).unwrap();
    for number in 0..count {
        site.add_agent(
            &format!("agent-{number}"),
            &["--config", file.to_str().unwrap()],
        );
    }
    site.wait_for_members(count);
}

/// Creates an AppRole for the agents, and returns the `vault` section of their config file.
fn configure_approle(store: &VaultServer, ttls: [&str; 2]) -> String {
    let sibling_path = |name: &str| store.ca().with_file_name(name).display().to_string();
    fs::write(sibling_path("policy.hcl"), POLICY).unwrap();
    store.run(&["policy", "write", "agent", &sibling_path("policy.hcl")]);
    store.run(&["secrets", "enable", "-version=2", "kv"]);
    store.run(&["secrets", "enable", "database"]);
    store.run(&["auth", "enable", "approle"]);
    let role = "auth/approle/role/agent";
    let [first, longest] = ttls;
    let first = format!("token_ttl={first}");
    let longest = format!("token_max_ttl={longest}");
    store.run(&["write", role, "token_policies=agent", &first, &longest]);
    let secret = store.run(&[
        "write",
        "-f",
        "-field=secret_id",
        &format!("{role}/secret-id"),
    ]);
    fs::write(sibling_path("secret-id"), secret).unwrap();
    format!(
        "vault: {{address: '{}', ca: '{}', auth_method: approle, role: {}, credential: 'file:{}'}}",
        store.url(),
        store.ca().display(),
        store.run(&["read", "-field=role_id", &format!("{role}/role-id")]),
        sibling_path("secret-id")
    )
}

fn configure_dynamic_users(store: &VaultServer, database: &Postgres, ttls: [&str; 2]) {
    let location = format!("127.0.0.1:{}/postgres?sslmode=disable", database.port());
    let url = format!("connection_url=postgresql://{{{{username}}}}:{{{{password}}}}@{location}");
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
    let creation_statements =
        r#"creation_statements=CREATE ROLE "{{name}}" LOGIN PASSWORD '{{password}}' IN ROLE app"#;
    store.run(&[
        "write",
        "database/roles/app",
        "db_name=shop",
        creation_statements,
        &format!("default_ttl={}", ttls[0]),
        &format!("max_ttl={}", ttls[1]),
    ]);
}

#[test]
#[ignore = "needs Vault and PostgreSQL"]
fn static_password_can_rotate_and_survives_vault_outage() {
    let fixture = VaultFixture::new("kv/data/shop#password", ["9s", "1h"]);
    fixture.wait_for_healthy_agents(2);
    assert_eq!(fixture.query("SELECT current_user").unwrap(), "app");

    // No login fails if Vault changes first.
    fixture
        .store
        .run(&["kv", "put", "kv/shop", "password=second"]);
    fixture.database.sql("ALTER ROLE app PASSWORD 'second'");
    (0..4).for_each(|_| assert_eq!(fixture.query("SELECT 1").unwrap(), "1"));
    assert!(
        !fixture
            .site
            .run_list(&["resources", "test", "shop"])
            .to_string()
            .contains("login_failed")
    );
    fixture.wait_for_successful_probes(2);

    let mut open = fixture
        .psql("SELECT pg_sleep(3), 'still there'")
        .spawn()
        .unwrap();
    fixture.store.set_frozen(true);
    (0..20).for_each(|_| assert_eq!(fixture.query("SELECT 1").unwrap(), "1"));
    assert!(open.wait().unwrap().success());
    fixture.wait_for_healthy_agents(2);
    fixture.store.set_frozen(false);

    // Revoke the agents' Vault tokens.
    fixture
        .store
        .run(&["lease", "revoke", "-prefix", "auth/approle/login"]);
    fixture.database.sql("ALTER ROLE app PASSWORD 'third'");
    fixture
        .store
        .run(&["kv", "put", "kv/shop", "password=third"]);
    fixture.wait_for_successful_probes(2);
}

#[test]
#[ignore = "needs Vault and PostgreSQL"]
fn each_agent_creates_one_dynamic_user_and_renews_its_lease() {
    let fixture = VaultFixture::new("database/creds/app", ["9s", "1h"]);
    fixture.wait_for_healthy_agents(2);
    let created_users =
        |fixture: &VaultFixture| fixture.database.log().matches("CREATE ROLE \"v-").count();
    // Each lease is renewed after 6 s of its 9 s, and so is each token.
    let started = std::time::Instant::now();
    let mut logins = 0;
    while logins < 100 || started.elapsed() < Duration::from_secs(20) {
        let user = fixture.query("SELECT session_user").unwrap();
        assert!(user.starts_with("v-approle-app-"), "{user}");
        logins += 1;
        warren_testkit::wait::sleep(Duration::from_millis(100));
    }
    assert_eq!(
        created_users(&fixture),
        2,
        "after {logins} logins and as many probes as there were seconds"
    );
}

#[test]
#[ignore = "needs Vault and PostgreSQL"]
fn stopping_agent_revokes_its_dynamic_user() {
    let fixture = VaultFixture::new("database/creds/app", ["1h", "1h"]);
    fixture.wait_for_healthy_agents(2);
    let user_count = || {
        fixture
            .query("SELECT count(*) FROM pg_roles WHERE rolname LIKE 'v-%'")
            .ok()
    };
    assert_eq!(user_count().unwrap(), "2");
    fixture.site.agents[1].process.terminate();
    eventually("its user is gone", TIMEOUT, || {
        (user_count()? == "1").then_some(())
    });
}

#[test]
#[ignore = "needs Vault and PostgreSQL"]
fn dynamic_user_is_replaced_before_max_ttl() {
    let fixture = VaultFixture::new("database/creds/app", ["9s", "20s"]);
    fixture.wait_for_healthy_agents(2);
    let mut users = BTreeSet::new();
    eventually(
        "each agent has its third user",
        Duration::from_secs(60),
        || {
            users.insert(fixture.query("SELECT session_user").unwrap());
            (users.len() >= 6).then_some(())
        },
    );
}

#[test]
#[ignore = "needs MariaDB and Vault"]
fn dynamic_users_work_with_mariadb() {
    let store = VaultServer::start();
    let database = MariaDb::start();
    database.sql("CREATE DATABASE shop; CREATE USER keeper@'%' IDENTIFIED BY 'keeps'");
    database.sql("GRANT ALL ON *.* TO keeper@'%' WITH GRANT OPTION");
    let vault = configure_approle(&store, ["1h", "1h"]);
    let url = format!(
        "connection_url={{{{username}}}}:{{{{password}}}}@tcp(127.0.0.1:{})/",
        database.port()
    );
    let plugin = "plugin_name=mysql-database-plugin";
    let admin_login = ["username=keeper", "password=keeps"];
    store.run(&[
        "write",
        "database/config/shop",
        plugin,
        "allowed_roles=app",
        &url,
        admin_login[0],
        admin_login[1],
    ]);
    let creation_statements = "creation_statements=CREATE USER '{{name}}'@'%' IDENTIFIED BY '{{password}}'; GRANT ALL ON shop.* TO '{{name}}'@'%'";
    store.run(&[
        "write",
        "database/roles/app",
        "db_name=shop",
        creation_statements,
    ]);
    let mut site = Site::builder().start();
    // MySQL requests the cleartext password of a new user.
    let policy = if is_mysql() { ", min_tls: require" } else { "" };
    add_agents(&mut site, 1, &vault, "database/creds/app", policy);
    let login = "user=app,password=secret:shop,database=shop";
    site.create_resource_with(
        "shop",
        format!("127.0.0.1:{}", database.port()),
        &["--mysql", login],
    );
    // A check has one second, which may not be enough for Vault to create the user.
    eventually("the agent logs in", TIMEOUT, || {
        (site.run(&["resources", "test", "shop"]).try_list()?[0]["result"] == "ok").then_some(())
    });
    let created = site.run_json(&["callers", "create", "etl", "--allow", "site/shop"]);
    let query = &mysql_shell_command(&["--skip-ssl", "-e", "SELECT USER()"]);
    let connect = ["connect", "site/shop", "--exec", "sh", "-c", query];
    let output = site
        .run_with_env(
            &connect,
            &[("WARREN_TOKEN", created["token"].as_str().unwrap())],
        )
        .assert_success();
    assert!(output.stdout.starts_with("v-"), "{}", output.stdout);
}

#[test]
#[ignore = "needs Vault"]
fn doctor_reports_each_unreadable_secret() {
    let store = VaultServer::start();
    let vault = configure_approle(&store, ["1h", "1h"]);
    store.run(&["kv", "put", "kv/shop", "password=first"]);
    let locations = [
        ("good", "kv/data/shop#password"),
        ("lent", "database/creds/app"),
        ("field", "kv/data/shop#pass"),
        ("forbidden", "kv/data/other#password"),
        ("user", "database/creds/other"),
    ];
    let secrets = locations
        .map(|(name, location)| format!("{name}: {{source: 'vault:{location}', for: 'db:1'}}"))
        .join(", ");
    let folder = store.ca().with_file_name("agent");
    let run_doctor = |vault: &str| {
        let file = store.ca().with_file_name("agent.yaml");
        fs::write(&file, format!("{vault}\nsecrets: {{{secrets}}}\n")).unwrap();
        let mut doctor = warren();
        doctor
            .args([
                "doctor",
                "--output",
                "json",
                "--gateway",
                "https://127.0.0.1:1",
                "--config",
            ])
            .arg(file);
        let report = CliOutput::from(doctor.arg("--data-dir").arg(&folder).output().unwrap())
            .try_json()
            .unwrap();
        move |name: &str| {
            let check = report["checks"]
                .as_array()
                .unwrap()
                .iter()
                .find(|check| check["subject"] == name);
            check
                .map(|check| format!("{}: {}", check["status"], check["message"]))
                .unwrap_or_default()
        }
    };
    let check_result = run_doctor(&vault);
    for (name, expected) in [
        ("good", "ok"),
        ("lent", "ok"),
        (
            "field",
            "field `pass` not found (available fields: password)",
        ),
        ("forbidden", "permission denied"),
        ("user", "permission denied"),
    ] {
        assert!(
            check_result(name).contains(expected),
            "{name}: {}",
            check_result(name)
        );
    }
    let without_ca = vault.replace(&format!("ca: '{}', ", store.ca().display()), "");
    assert!(
        run_doctor(&without_ca)("good").contains("signed by an untrusted CA"),
        "{}",
        run_doctor(&without_ca)("good")
    );
    store.run(&["operator", "seal"]);
    assert!(
        run_doctor(&vault)("good").contains("is sealed"),
        "{}",
        run_doctor(&vault)("good")
    );
}
