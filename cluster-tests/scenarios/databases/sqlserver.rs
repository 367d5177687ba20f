//! SQL Server logins through the gateway, against a fake TDS server.

use std::{
    fs,
    io::Write,
    net::SocketAddr,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use warren_testkit::{
    Site, SqlClient, SqlServer, SqlServerOptions, eventually,
    requirements::{Requirement, require},
};

use crate::databases::postgres::HEALTH_CHECK;

const PASSWORD: &str = "only-the-site-knows-this";
const TIMEOUT: Duration = Duration::from_secs(20);
const ALLOWED_SERVERS: &str = "127.0.0.1:1024-65535";
const HOST: &str = "shop--site.db.example.com";

struct SqlServerFixture {
    site: Site,
    server: SqlServer,
    address: SocketAddr,
    token: String,
    ca: String,
}

impl SqlServerFixture {
    /// Starts one agent for each of `passwords`.
    fn new(server: SqlServer, passwords: &[&str]) -> Self {
        require(&[Requirement::Program("tsql")]);
        let mut site = Site::builder()
            .gateway_args(&["--domain", "db.example.com"])
            .start();
        for (number, password) in passwords.iter().enumerate() {
            let secret = site.path(&format!("secret-{number}"));
            fs::write(&secret, format!("{password}\n")).unwrap();
            let file = site.path(&format!("agent-{number}.yaml"));
            let text = format!(
                "secrets: {{shop: {{source: 'file:{}', for: '{ALLOWED_SERVERS}', min_tls: require}}}}\n{HEALTH_CHECK}\n",
                secret.display()
            );
            fs::write(&file, text).unwrap();
            site.add_agent(
                &format!("agent-{number}"),
                &["--config", file.to_str().unwrap()],
            );
        }
        site.wait_for_members(passwords.len());
        let login = "user=app,password=secret:shop,database=shop";
        let flags = ["--sqlserver", login, "--health-check", "1s"];
        let address = site.create_resource_with("shop", server.address(), &flags);
        let created = site.run_json(&["callers", "create", "etl", "--allow", "site/shop"]);
        let token = created["token"].as_str().unwrap().to_owned();
        let ca = site.ca_path();
        Self {
            site,
            server,
            address,
            token,
            ca,
        }
    }

    /// Writes a FreeTDS config file, which is the only way to set its CA, and returns the path.
    fn write_freetds_config(&self, encryption: &str) -> PathBuf {
        let file = self.site.path(&format!("freetds-{encryption}.conf"));
        let text = format!(
            "[global]\ntds version = 7.4\nencryption = {encryption}\nca file = {}\ncheck certificate hostname = no\n",
            self.ca
        );
        fs::write(&file, text).unwrap();
        file
    }

    fn spawn_tsql(&self, password: &str, database: &str, encryption: &str) -> Child {
        let mut tsql = Command::new("tsql");
        tsql.env("FREETDSCONF", self.write_freetds_config(encryption))
            .env("TDSPASSWORD", password);
        tsql.args([
            "-H",
            &self.address.ip().to_string(),
            "-p",
            &self.address.port().to_string(),
            "-U",
            "etl",
        ]);
        tsql.args(["-P", password, "-D", database, "-o", "fhq"]);
        tsql.stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }

    fn query(&self, password: &str, database: &str, sql: &str) -> Result<String, String> {
        run_query(self.spawn_tsql(password, database, "require"), sql)
    }

    fn client_by_hostname(&self) -> SqlClient<'_> {
        let address = self.site.listen_addr();
        SqlClient {
            address,
            host: HOST,
            ca: &self.ca,
            password: &self.token,
            database: "",
            integrated_auth: false,
        }
    }
}

fn run_query(mut tsql: Child, sql: &str) -> Result<String, String> {
    // The write fails if the login was rejected and `tsql` has exited.
    let _ = writeln!(tsql.stdin.take().unwrap(), "{sql}\ngo");
    let output = tsql.wait_with_output().map_err(|error| error.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let stdout = text(&output.stdout);
    let stderr = text(&output.stderr);
    if output.status.success() {
        Ok(stdout)
    } else {
        Err(stdout + &stderr)
    }
}

const IDENTITY_QUERY: &str = "SELECT SUSER_SNAME(), DB_NAME(), PROGRAM_NAME()";

#[test]
#[ignore = "needs FreeTDS"]
fn caller_logs_in_to_sql_server_with_token() {
    let fixture = SqlServerFixture::new(SqlServer::start("app", PASSWORD), &[PASSWORD]);
    assert_eq!(
        fixture.query(&fixture.token, "", IDENTITY_QUERY).unwrap(),
        "app\tshop\tTSQL (etl)"
    );
    assert_eq!(
        fixture
            .query(&fixture.token, "master", IDENTITY_QUERY)
            .unwrap(),
        "app\tmaster\tTSQL (etl)"
    );

    let refused = |password: &str, database: &str| {
        fixture
            .query(password, database, IDENTITY_QUERY)
            .unwrap_err()
    };
    let error = refused("wrn_unknown", "");
    assert!(
        error.contains("18456") && error.contains("invalid token"),
        "{error}"
    );
    assert!(refused("", "").contains("empty password"));
    fixture
        .site
        .create_resource("other", fixture.server.address());
    let other = fixture
        .site
        .run_json(&["callers", "create", "other", "--allow", "site/other"]);
    let error = refused(other["token"].as_str().unwrap(), "");
    assert!(
        error.contains("`other` is not allowed to use it"),
        "{error}"
    );
    let error = refused(&fixture.token, "nowhere");
    assert!(
        error.contains("Cannot open database \"nowhere\""),
        "the server's error is relayed: {error}"
    );

    // The gateway requires TLS even if the client does not.
    let result = run_query(
        fixture.spawn_tsql(&fixture.token, "", "request"),
        IDENTITY_QUERY,
    );
    assert_eq!(result.unwrap(), "app\tshop\tTSQL (etl)");
    assert_eq!(
        fixture.server.protocol_errors(),
        [""; 0],
        "each packet had a TLS record of its own"
    );
}

#[test]
#[ignore = "needs FreeTDS"]
fn sql_server_login_is_routed_by_hostname_and_rejects_windows_auth() {
    let fixture = SqlServerFixture::new(SqlServer::start("app", PASSWORD), &[PASSWORD]);
    let client = fixture.client_by_hostname();
    assert_eq!(
        client.query(IDENTITY_QUERY).unwrap(),
        ["app", "shop", "test (etl)"]
    );
    let error = SqlClient {
        password: "wrn_unknown",
        ..client
    }
    .query(IDENTITY_QUERY)
    .unwrap_err();
    assert!(error.contains("invalid token"), "{error}");
    let error = SqlClient {
        integrated_auth: true,
        ..client
    }
    .query(IDENTITY_QUERY)
    .unwrap_err();
    assert!(
        error.contains("Windows authentication is not supported"),
        "{error}"
    );
    // The resource's own port also accepts TDS 8.0.
    assert_eq!(
        SqlClient {
            address: fixture.address,
            ..client
        }
        .query(IDENTITY_QUERY)
        .unwrap(),
        ["app", "shop", "test (etl)"]
    );
}

#[test]
#[ignore = "needs FreeTDS"]
fn sql_server_logins_avoid_agent_with_wrong_password() {
    let fixture = SqlServerFixture::new(SqlServer::start("app", PASSWORD), &[PASSWORD, "wrong"]);
    eventually("the agent is reported as unhealthy", TIMEOUT, || {
        let details = fixture.site.resource("shop");
        let problems = details["problems"].to_string();
        (details["healthy_agents"] == 1 && problems.contains("rejected the login for user `app`"))
            .then_some(())
    });
    (0..6).for_each(|_| {
        assert_eq!(
            fixture.client_by_hostname().query("SELECT 'x'").unwrap(),
            ["x"]
        )
    });
}

/// Drivers retry error 40613, which is meant for a database that is briefly unavailable.
#[test]
#[ignore = "needs FreeTDS"]
fn rejected_site_password_is_not_reported_as_transient() {
    let fixture = SqlServerFixture::new(SqlServer::start("app", PASSWORD), &["wrong"]);

    for _ in 0..3 {
        let error = fixture
            .query(&fixture.token, "shop", "SELECT 'x'")
            .unwrap_err();
        assert!(
            error.contains("18456") && !error.contains("40613"),
            "{error}"
        );
    }
}

#[test]
#[ignore = "needs FreeTDS"]
fn sql_server_login_fails_over_after_agent_crash() {
    let mut fixture = SqlServerFixture::new(SqlServer::start("app", PASSWORD), &[PASSWORD; 3]);
    let client = SqlClient {
        address: fixture.address,
        ..fixture.client_by_hostname()
    };
    let mut session = client.log_in().unwrap();
    assert_eq!(session.query("SELECT 'x'").unwrap(), ["x"]);
    let (agent_id, _) = eventually("the session is listed", TIMEOUT, || {
        let sessions = fixture.site.sessions("shop");
        sessions
            .first()
            .and_then(|session| session["agent_id"].as_str())
            .map(str::to_owned)
    });
    let mut agents = fixture.site.agents.iter_mut();
    agents
        .find(|agent| agent.id == agent_id)
        .expect("the agent belongs to the site")
        .process
        .kill();
    assert!(session.query("SELECT 'x'").is_err(), "the driver notices");
    for _ in 0..5 {
        assert_eq!(
            fixture.query(&fixture.token, "", "SELECT 'x'").unwrap(),
            "x"
        );
    }
}

#[test]
#[ignore = "needs FreeTDS"]
fn agent_supports_strict_encryption_and_routing_redirects() {
    let strict = SqlServerOptions {
        strict_tls: true,
        ..Default::default()
    };
    let strict = SqlServer::start_with("app", PASSWORD, strict);
    let redirect_to = Some(strict.address());
    let first = SqlServer::start_with(
        "app",
        PASSWORD,
        SqlServerOptions {
            redirect_to,
            ..Default::default()
        },
    );
    let fixture = SqlServerFixture::new(first, &[PASSWORD]);
    assert_eq!(
        fixture.query(&fixture.token, "", IDENTITY_QUERY).unwrap(),
        "app\tshop\tTSQL (etl)"
    );
    assert!(
        strict
            .logins()
            .iter()
            .any(|login| login.program == "TSQL (etl)" && login.accepted)
    );

    // The agent does not follow a redirect to a server that the secret's policy does not list.
    let file = fixture.site.path("agent-0.yaml");
    let settings = fs::read_to_string(&file).unwrap();
    let only = fixture.server.address().to_string();
    fs::write(&file, settings.replace(ALLOWED_SERVERS, &only)).unwrap();
    fixture.site.agents[0].process.send_sighup();
    let (error, _) = eventually("the agent withholds the password", TIMEOUT, || {
        fixture.query(&fixture.token, "", IDENTITY_QUERY).err()
    });
    assert!(
        error.contains("is not allowed to be sent to") || error.contains("no agent is available"),
        "{error}"
    );
}
