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
    tools::{Need, require},
};

const PASSWORD: &str = "only-the-site-knows-this";
const SOON: Duration = Duration::from_secs(20);
const SERVERS: &str = "127.0.0.1:1024-65535";
const HOST: &str = "shop--site.db.example.com";

struct World {
    site: Site,
    server: SqlServer,
    at: SocketAddr,
    token: String,
    ca: String,
}

impl World {
    /// Starts one agent for each of `passwords`.
    fn new(server: SqlServer, passwords: &[&str]) -> Self {
        require(&[Need::Program("tsql")]);
        let mut site = Site::builder().gateway_args(&["--domain", "db.example.com"]).start();
        for (number, password) in passwords.iter().enumerate() {
            let secret = site.path(&format!("secret-{number}"));
            fs::write(&secret, format!("{password}\n")).unwrap();
            let file = site.path(&format!("agent-{number}.yaml"));
            let text = format!(
                "secrets: {{shop: {{source: 'file:{}', for: '{SERVERS}', min_tls: require}}}}\nhealth_check: {{interval: 1s, timeout: 1s}}\n",
                secret.display()
            );
            fs::write(&file, text).unwrap();
            site.add_agent(&format!("agent-{number}"), &["--config", file.to_str().unwrap()]);
        }
        site.wait_for_members(passwords.len());
        let login = "user=app,password=secret:shop,database=shop";
        let at = site.resource_with("shop", server.address(), &["--sqlserver", login]);
        let made = site.json(&["callers", "create", "etl", "--allow", "site/shop"]);
        let token = made["token"].as_str().unwrap().to_owned();
        let ca = site.ca();
        Self { site, server, at, token, ca }
    }

    /// Writes a FreeTDS config file, which is the only way to set its CA, and returns the path.
    fn settings(&self, encryption: &str) -> PathBuf {
        let file = self.site.path(&format!("freetds-{encryption}.conf"));
        let text = format!(
            "[global]\ntds version = 7.4\nencryption = {encryption}\nca file = {}\ncheck certificate hostname = no\n",
            self.ca
        );
        fs::write(&file, text).unwrap();
        file
    }

    fn tsql(&self, password: &str, database: &str, encryption: &str) -> Child {
        let mut tsql = Command::new("tsql");
        tsql.env("FREETDSCONF", self.settings(encryption)).env("TDSPASSWORD", password);
        tsql.args(["-H", &self.at.ip().to_string(), "-p", &self.at.port().to_string(), "-U", "etl"]);
        tsql.args(["-P", password, "-D", database, "-o", "fhq"]);
        tsql.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn ask(&self, password: &str, database: &str, sql: &str) -> Result<String, String> {
        end(self.tsql(password, database, "require"), sql)
    }

    fn by_name(&self) -> SqlClient<'_> {
        let at = self.site.listen();
        SqlClient { at, host: HOST, ca: &self.ca, password: &self.token, database: "", by_ticket: false }
    }
}

fn end(mut tsql: Child, sql: &str) -> Result<String, String> {
    // The write fails if the login was rejected and `tsql` has exited.
    let _ = writeln!(tsql.stdin.take().unwrap(), "{sql}\ngo");
    let done = tsql.wait_with_output().map_err(|error| error.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let (said, complained) = (text(&done.stdout), text(&done.stderr));
    if done.status.success() { Ok(said) } else { Err(said + &complained) }
}

const WHO: &str = "SELECT SUSER_SNAME(), DB_NAME(), PROGRAM_NAME()";

#[test]
#[ignore = "needs FreeTDS"]
fn a_caller_logs_in_to_sql_server_with_its_token() {
    let world = World::new(SqlServer::start("app", PASSWORD), &[PASSWORD]);
    assert_eq!(world.ask(&world.token, "", WHO).unwrap(), "app\tshop\tTSQL (etl)");
    assert_eq!(world.ask(&world.token, "master", WHO).unwrap(), "app\tmaster\tTSQL (etl)");

    let refused = |password: &str, database: &str| world.ask(password, database, WHO).unwrap_err();
    let told = refused("wrn_unknown", "");
    assert!(told.contains("18456") && told.contains("invalid token"), "{told}");
    assert!(refused("", "").contains("empty password"));
    world.site.resource("other", world.server.address());
    let other = world.site.json(&["callers", "create", "other", "--allow", "site/other"]);
    let told = refused(other["token"].as_str().unwrap(), "");
    assert!(told.contains("`other` is not allowed to use it"), "{told}");
    let told = refused(&world.token, "nowhere");
    assert!(told.contains("Cannot open database \"nowhere\""), "the server's error is relayed: {told}");

    // The gateway requires TLS even if the client does not.
    let asked = end(world.tsql(&world.token, "", "request"), WHO);
    assert_eq!(asked.unwrap(), "app\tshop\tTSQL (etl)");
    assert_eq!(world.server.faults(), [""; 0], "each packet had a TLS record of its own");
}

#[test]
#[ignore = "needs FreeTDS"]
fn a_sql_server_has_a_host_name_and_takes_windows_accounts_from_nobody() {
    let world = World::new(SqlServer::start("app", PASSWORD), &[PASSWORD]);
    let client = world.by_name();
    assert_eq!(client.ask(WHO).unwrap(), ["app", "shop", "test (etl)"]);
    let told = SqlClient { password: "wrn_unknown", ..client }.ask(WHO).unwrap_err();
    assert!(told.contains("invalid token"), "{told}");
    let told = SqlClient { by_ticket: true, ..client }.ask(WHO).unwrap_err();
    assert!(told.contains("Windows authentication is not supported"), "{told}");
    // The resource's own port also accepts TDS 8.0.
    assert_eq!(SqlClient { at: world.at, ..client }.ask(WHO).unwrap(), ["app", "shop", "test (etl)"]);
}

#[test]
#[ignore = "needs FreeTDS"]
fn a_member_with_a_wrong_password_leaves_sql_server_to_the_others() {
    let world = World::new(SqlServer::start("app", PASSWORD), &[PASSWORD, "wrong"]);
    eventually("the agent is reported as unhealthy", SOON, || {
        let shown = world.site.json(&["resources", "show", "shop"]);
        let troubles = shown["problems"].to_string();
        (shown["healthy_agents"] == 1 && troubles.contains("rejected the login for user `app`")).then_some(())
    });
    (0..6).for_each(|_| assert_eq!(world.by_name().ask("SELECT 'x'").unwrap(), ["x"]));
}

#[test]
#[ignore = "needs FreeTDS"]
fn a_member_dies_and_the_next_login_goes_through_another() {
    let mut world = World::new(SqlServer::start("app", PASSWORD), &[PASSWORD; 3]);
    let client = SqlClient { at: world.at, ..world.by_name() };
    let mut session = client.log_in().unwrap();
    assert_eq!(session.ask("SELECT 'x'").unwrap(), ["x"]);
    let (carrier, _) = eventually("the session is listed", SOON, || {
        let sessions = world.site.sessions("shop");
        sessions.first().and_then(|session| session["agent_id"].as_str()).map(str::to_owned)
    });
    let mut agents = world.site.agents.iter_mut();
    agents.find(|agent| agent.id == carrier).expect("the agent belongs to the site").process.kill();
    assert!(session.ask("SELECT 'x'").is_err(), "the driver notices");
    for _ in 0..5 {
        assert_eq!(world.ask(&world.token, "", "SELECT 'x'").unwrap(), "x");
    }
}

#[test]
#[ignore = "needs FreeTDS"]
fn a_server_that_wants_tls_first_or_sends_its_clients_on_is_reached() {
    let strict = SqlServerOptions { is_strict: true, ..Default::default() };
    let strict = SqlServer::start_with("app", PASSWORD, strict);
    let sends_to = Some(strict.address());
    let first = SqlServer::start_with("app", PASSWORD, SqlServerOptions { sends_to, ..Default::default() });
    let world = World::new(first, &[PASSWORD]);
    assert_eq!(world.ask(&world.token, "", WHO).unwrap(), "app\tshop\tTSQL (etl)");
    assert!(strict.logins().iter().any(|login| login.program == "TSQL (etl)" && login.is_in));

    // The agent does not follow a redirect to a server that the secret's policy does not list.
    let file = world.site.path("agent-0.yaml");
    let settings = fs::read_to_string(&file).unwrap();
    let only = world.server.address().to_string();
    fs::write(&file, settings.replace(SERVERS, &only)).unwrap();
    world.site.agents[0].process.hang_up();
    let (told, _) =
        eventually("the agent withholds the password", SOON, || world.ask(&world.token, "", WHO).err());
    assert!(
        told.contains("is not allowed to be sent to") || told.contains("no agent is available"),
        "{told}"
    );
}
