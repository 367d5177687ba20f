//! One customer's site on two gateways, and a real client for each way into it.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::SocketAddr,
    process::{Child, Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};
use warren_testkit::{
    AgentProcess, ExtraGateway, LaunchEnv, MariaDb, Postgres, Process, Relay, Site, SqlServer,
    eventually, http, mysql_client, poll_until,
    requirements::{Requirement, require},
    servers::http_app,
};

use super::TIMEOUT;
use crate::databases::{
    ldap::{PASSWORD, SITE_DN, Slapd},
    postgres::stdout_or_stderr,
};

const PLANT: &str = "acme/plant";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResourceType {
    Tcp,
    Http,
    Postgres,
    Mysql,
    SqlServer,
    Ldap,
    Folder,
    /// A folder, used through the S3 API.
    Bucket,
    Commands,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EntryPoint {
    ResourcePort,
    HostName,
    DedicatedPort,
    Connect,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Cell {
    pub(super) kind: ResourceType,
    entry: EntryPoint,
    pub(super) gateway: usize,
}

/// A client that waits for a response which never comes. It is killed when dropped.
pub(super) struct Client(Child);

pub(super) struct Fixture {
    agent: AgentProcess,
    /// Read once, because a revoked agent removes its ready file.
    agent_metrics: SocketAddr,
    /// One for each gateway.
    connects: Vec<Process>,
    connect_addresses: Vec<[SocketAddr; ResourceType::ALL.len()]>,
    pub(super) second: ExtraGateway,
    /// The second gateway's path to the store.
    pub(super) store_relay: Relay,
    site: Site,
    postgres: Postgres,
    mariadb: MariaDb,
    sql_server: SqlServer,
    slapd: Slapd,
    app: SocketAddr,
    resources: Value,
    token: String,
    dedicated: Value,
    /// The S3 keys that go with each token, as `ID:SECRET`.
    s3_keys: BTreeMap<String, String>,
    /// Makes each caller's name new.
    generation: u32,
}

impl ResourceType {
    const ALL: [Self; 9] = [
        Self::Tcp,
        Self::Http,
        Self::Postgres,
        Self::Mysql,
        Self::SqlServer,
        Self::Ldap,
        Self::Folder,
        Self::Bucket,
        Self::Commands,
    ];

    /// Whether the agent logs in with the site's secret.
    pub(super) const fn is_login(self) -> bool {
        matches!(
            self,
            Self::Postgres | Self::Mysql | Self::SqlServer | Self::Ldap
        )
    }

    /// Whether the agent serves it itself, without a target.
    pub(super) const fn is_local(self) -> bool {
        matches!(self, Self::Folder | Self::Bucket | Self::Commands)
    }

    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

impl Cell {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let entries = [
            EntryPoint::ResourcePort,
            EntryPoint::HostName,
            EntryPoint::DedicatedPort,
            EntryPoint::Connect,
        ];
        let pairs = ResourceType::ALL
            .into_iter()
            .flat_map(move |kind| entries.map(|entry| (kind, entry)));
        // A MySQL server speaks first, so it has no host name. `ldapsearch` can only send one that
        // it can resolve.
        let pairs = pairs.filter(|pair| {
            !matches!(
                pair,
                (
                    ResourceType::Mysql | ResourceType::Ldap,
                    EntryPoint::HostName
                )
            )
        });
        let cells = pairs.flat_map(|(kind, entry)| {
            [0, 1].map(|gateway| Self {
                kind,
                entry,
                gateway,
            })
        });
        // Each cell is a process. The later types share their paths with the first four, and
        // alternate between the gateways.
        cells.filter(|cell| {
            (cell.kind as usize) < 4
                || (cell.kind as usize + cell.entry as usize) % 2 == cell.gateway
        })
    }

    pub(super) fn has_caller(&self) -> bool {
        self.kind != ResourceType::Tcp
            || matches!(self.entry, EntryPoint::DedicatedPort | EntryPoint::Connect)
    }

    pub(super) fn can_carry_reason(self) -> bool {
        self.kind != ResourceType::Tcp
            && matches!(self.entry, EntryPoint::ResourcePort | EntryPoint::HostName)
    }
}

impl Client {
    pub(super) fn has_ended(&mut self) -> bool {
        self.0.try_wait().unwrap().is_some()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

impl Fixture {
    pub(super) fn start() -> Self {
        require(&[Requirement::Program("curl"), Requirement::Program("tsql")]);
        let postgres = Postgres::start(&[
            "listen_addresses=127.0.0.1",
            "password_encryption=scram-sha-256",
            "client_connection_check_interval=100",
        ]);
        postgres.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
        postgres.enable_tls("host all app 0.0.0.0/0 scram-sha-256\nhost all all 0.0.0.0/0 trust");
        let mariadb = MariaDb::start();
        mariadb.sql(&format!("CREATE USER app@'%' IDENTIFIED BY '{PASSWORD}'"));

        let store = postgres.create_database("warren");
        let key = postgres
            .data_dir()
            .with_file_name("operator.key")
            .display()
            .to_string();
        let config = postgres
            .data_dir()
            .with_file_name("gateway.yaml")
            .display()
            .to_string();
        fs::write(
            &config,
            "{trust_source_networks: true, domain: apps.example.com, agent_wait_timeout: 100ms}",
        )
        .unwrap();
        let shared = [
            "--store",
            &store,
            "--operator-key-file",
            &key,
            "--config",
            &config,
        ];
        let mut site = Site::builder().gateway_args(&shared).start();
        let store_relay = Relay::start(([127, 0, 0, 1], postgres.port()).into());
        let relayed = format!(
            "postgres://warren@{}/warren?sslmode=disable",
            store_relay.address()
        );
        let own = ["--store", &relayed, "--drain-timeout", "2s"];
        let second = ExtraGateway::start(&site, 2, &[&own, &shared[2..]].concat());
        site.add_agent("bystander", &[]);
        site.wait_for_members(1);
        site.run_json(&["customers", "create", "acme"]);
        // The default is a share of the test's small port range.
        site.run_json(&["customers", "update", "acme", "--quota=dedicated_ports=500"]);
        site.run_json(&["groups", "create", "plant", "--customer", "acme"]);

        let file = site.path("agent.yaml").display().to_string();
        fs::write(&file, "egress: {}").unwrap();
        let flags = ["--gateway", &second.url, "--config", &file];
        let mut agent = site.start_agent("plant-1", &site.create_token_for(PLANT, &[]), &flags);
        let agent_metrics = agent.process.address("metrics");
        let mut fixture = Self {
            agent,
            agent_metrics,
            connects: Vec::new(),
            connect_addresses: Vec::new(),
            second,
            store_relay,
            site,
            postgres,
            mariadb,
            sql_server: SqlServer::start("app", PASSWORD),
            slapd: Slapd::start(),
            app: http_app::mirror(),
            resources: Value::Null,
            token: String::new(),
            dedicated: Value::Null,
            s3_keys: BTreeMap::new(),
            generation: 0,
        };
        fixture.reload_agent(json!({}));
        fixture.reset_config();
        fixture.replace_callers();
        fixture
    }

    pub(super) const fn site(&self) -> &Site {
        &self.site
    }

    pub(super) fn hot_restart_second(&self) {
        self.second.process.upgrade().unwrap();
    }

    pub(super) fn restart_second(&mut self) {
        self.second.restart(&self.site);
    }

    /// Returns whether the second gateway accepts a valid token from a caller.
    pub(super) fn is_second_serving(&self) -> bool {
        let url = format!("{}/endpoints", self.second.url);
        let mut curl = Command::new("curl");
        curl.args(["-sfk", "-m20", "--noproxy", "*", &url]);
        curl.args(["--oauth2-bearer", &self.site.admin_token()]);
        curl.output().unwrap().status.success()
    }

    pub(super) fn run(&self, args: &[&str]) {
        self.site.run(args).assert_success();
    }

    pub(super) fn run_at_agent(&self, verb: &str) {
        self.run(&[
            "agent",
            verb,
            "--data-dir",
            self.agent.data_dir().to_str().unwrap(),
        ]);
    }

    pub(super) fn for_each_caller(&self, command: &[&str], flags: &[&str]) {
        for name in ["token", "port"] {
            self.run(
                &[
                    command,
                    &[&format!("acme/{name}-{}", self.generation)],
                    flags,
                ]
                .concat(),
            );
        }
    }

    /// Reloads the agent with its usual settings, and `changes` in place of some.
    pub(super) fn reload_agent(&self, changes: Value) {
        let password = self.site.path("password");
        fs::write(&password, PASSWORD).unwrap();
        let folder = self.site.path("folder");
        fs::create_dir_all(&folder).unwrap();
        let usual = json!({
            "secrets": {
                "db": { "source": format!("file:{}", password.display()), "for": "127.0.0.1:1024-65535", "min_tls": "none" }
            },
            "folders": { "drop": { "path": folder, "writable": true } },
            "commands": { "tools": {
                "never": { "user": "inherit", "run": ["/bin/sleep", "300"], "timeout": "5m", "max_concurrency": 32 },
                "quick": { "user": "inherit", "run": ["/bin/true"] }
            } },
            "health_check": { "interval": "1s", "timeout": "1s" }
        });
        fs::write(self.site.path("agent.yaml"), merge(usual, changes)).unwrap();
        self.agent.process.send_sighup();
    }

    /// Sets the group's config. Callers must come from `network`.
    pub(super) fn apply_config(&self, network: &str, changes: Value) {
        let existing = self.site.run_list(&["resources", "list", "--group", PLANT]);
        let create = |name: &str, flags: &[&str]| {
            let is_tcp = matches!(flags, ["--target", _]);
            let callers = if is_tcp {
                network.to_owned()
            } else {
                format!("token,{network}")
            };
            let exists = existing
                .as_array()
                .unwrap()
                .iter()
                .any(|resource| resource["name"] == name);
            let (verb, flags) = if exists {
                ("update", &[][..])
            } else {
                ("create", flags)
            };
            self.run(
                &[
                    &[
                        "resources",
                        verb,
                        name,
                        "--group",
                        PLANT,
                        "--callers",
                        &callers,
                    ],
                    flags,
                ]
                .concat(),
            );
        };
        let app = self.app.to_string();
        let local = |port: u16| format!("127.0.0.1:{port}");
        let login = "user=app,password=secret:db";
        create("tcp", &["--target", &app]);
        create("spare", &["--target", &app]);
        create("http", &["--target", &app, "--http", "on"]);
        create(
            "postgres",
            &[
                "--target",
                &local(self.postgres.port()),
                "--postgres",
                &format!("{login},database=postgres"),
            ],
        );
        create(
            "mysql",
            &["--target", &local(self.mariadb.port()), "--mysql", login],
        );
        create(
            "sqlserver",
            &[
                "--target",
                &self.sql_server.address().to_string(),
                "--sqlserver",
                &format!("{login},database=shop"),
            ],
        );
        create(
            "ldap",
            &[
                "--target",
                &self.slapd.start_tls.to_string(),
                "--ldap",
                &format!("user={SITE_DN},password=secret:db,tls=require"),
            ],
        );
        create("folder", &["--folder", "drop"]);
        create("bucket", &["--folder", "drop"]);
        create("commands", &["--commands", "tools"]);
        let mut document =
            self.site.run_json(&["config", "get", "--group", PLANT])["config"].take();
        document.as_object_mut().unwrap().remove("destinations");
        let file = self.site.path("config.json");
        fs::write(&file, merge(document, changes)).unwrap();
        self.run(&[
            "config",
            "set",
            "--group",
            PLANT,
            "--file",
            file.to_str().unwrap(),
        ]);
    }

    pub(super) fn reset_config(&mut self) {
        self.apply_config("127.0.0.0/8", json!({}));
        self.resources = self.site.run_list(&["resources", "list", "--group", PLANT]);
    }

    pub(super) fn replace_callers(&mut self) {
        self.generation += 1;
        let paths = ResourceType::ALL.map(|kind| format!("{PLANT}/{}", kind.name()));
        let create = |name: &str, flags: &[&str]| {
            let name = format!("{name}-{}", self.generation);
            let allow: Vec<_> = paths.iter().flat_map(|path| ["--allow", path]).collect();
            self.site.run_json(
                &[
                    &["callers", "create", &name, "--customer", "acme"],
                    &allow[..],
                    flags,
                ]
                .concat(),
            )
        };
        let token = create("token", &[])["token"].as_str().unwrap().to_owned();
        let dedicated = create("port", &["--dedicated-port"]);
        for token in [&token, dedicated["token"].as_str().unwrap()] {
            let keys = self.site.run_json(&["s3-keys", "--token", token]);
            let pair = ["AccessKeyId", "SecretAccessKey"].map(|key| keys[key].as_str().unwrap());
            self.s3_keys.insert(token.to_owned(), pair.join(":"));
        }
        self.token = token;
        self.dedicated = dedicated;
        self.connects.clear();
    }

    /// Starts `warren connect` for each gateway, unless it runs. It exits when its token is
    /// refused.
    fn ensure_connects(&mut self) {
        if !self.connects.is_empty()
            && self
                .connects
                .iter_mut()
                .all(|connect| connect.exit_status().is_none())
        {
            return;
        }
        self.connects.clear();
        self.connect_addresses.clear();
        for (number, url) in [self.site.url(), self.second.url.clone()]
            .into_iter()
            .enumerate()
        {
            let mut args = [
                "connect",
                "--api",
                &url,
                "--ca",
                &self.site.ca_path(),
                "--token",
                &self.token,
            ]
            .map(String::from)
            .to_vec();
            args.extend(
                ResourceType::ALL
                    .iter()
                    .flat_map(|kind| [format!("{PLANT}/{}", kind.name()), "--listen=0".into()]),
            );
            let dir = self.site.path(&format!("connect-{number}"));
            let mut connect = Process::start("connect", &dir, &args, &LaunchEnv::background_job());
            let ready = connect.wait_ready();
            self.connect_addresses.push(std::array::from_fn(|index| {
                ready["endpoints"][index]["listen"]
                    .as_str()
                    .unwrap()
                    .parse()
                    .unwrap()
            }));
            self.connects.push(connect);
        }
    }

    /// Starts a client for each cell that has none, and waits until the agent carries all of their
    /// sessions.
    pub(super) fn fill_with_open_sessions(&mut self, open: &mut [Option<Client>]) {
        self.ensure_connects();
        let missing: Vec<_> = Cell::all()
            .enumerate()
            .filter(|(index, _)| open[*index].is_none())
            .collect();
        eventually("every session is open", TIMEOUT, || {
            // A client fails until health checks have noticed that access is back.
            for (index, cell) in &missing {
                if open[*index].as_mut().is_none_or(Client::has_ended) {
                    let mut command = self.command(*cell, true);
                    open[*index] = Some(Client(
                        command
                            .stdout(Stdio::null())
                            .stderr(Stdio::null())
                            .spawn()
                            .unwrap(),
                    ));
                }
            }
            let is_full = self.has_sessions(open.len()) && self.established_count() == open.len();
            is_full.then_some(())
        });
    }

    /// Unlike the agent's gauge, its audit log leaves out sessions whose login can still fail.
    fn established_count(&self) -> usize {
        let log = fs::read_to_string(self.agent.data_dir().join("audit.sessions.jsonl")).unwrap();
        log.matches("session_opened").count() - log.matches("session_closed").count()
    }

    /// Returns whether the agent carries exactly `count` sessions, and keeps doing so for a moment.
    pub(super) fn has_sessions(&self, count: usize) -> bool {
        let metrics = self.agent_metrics;
        let differs = || {
            (http::sum_samples(&http::metrics(metrics), "warren_agent_sessions", "") as usize
                != count)
                .then_some(())
        };
        poll_until(Duration::from_millis(200), differs).is_none()
    }

    /// Makes one short request. Returns what the client printed if that fails.
    pub(super) fn try_once(&mut self, cell: Cell) -> Result<String, String> {
        let output = self
            .command(cell, false)
            .output()
            .map_err(|error| error.to_string())?;
        stdout_or_stderr(&output).map_err(|error| error + &String::from_utf8_lossy(&output.stdout))
    }

    fn command(&mut self, cell: Cell, waits: bool) -> Command {
        let name = cell.kind.name();
        let (host, address) = self.locate(cell, &name);
        let is_dedicated = cell.entry == EntryPoint::DedicatedPort;
        // What the site provides needs a token on a dedicated port too.
        let has_token = cell.can_carry_reason()
            || is_dedicated && (cell.kind.is_login() || cell.kind.is_local());
        let token = if is_dedicated {
            self.dedicated["token"].as_str().unwrap()
        } else {
            &self.token
        };
        let mut command;
        match cell.kind {
            ResourceType::Tcp
            | ResourceType::Http
            | ResourceType::Folder
            | ResourceType::Bucket
            | ResourceType::Commands => {
                let scheme = if has_token || cell.entry == EntryPoint::HostName {
                    "https"
                } else {
                    "http"
                };
                let bucket = if cell.kind == ResourceType::Bucket {
                    "bucket/"
                } else {
                    ""
                };
                let url = format!(
                    "{scheme}://{host}:{}/{bucket}{}",
                    address.port(),
                    if waits { "never" } else { "quick" }
                );
                command = Command::new("curl");
                command.args([
                    "-sSk",
                    "--noproxy",
                    "*",
                    "--http1.1",
                    "--fail-with-body",
                    &url,
                ]);
                command.args(["--connect-to", &format!("::{address}")]);
                if cell.kind == ResourceType::Commands {
                    command.arg("-XPOST");
                } else if cell.kind.is_local() {
                    // An upload that lacks its last byte.
                    command
                        .args(["-XPUT", "-dx"])
                        .args(waits.then_some("-HContent-Length: 2"));
                }
                if cell.kind == ResourceType::Bucket {
                    command.args([
                        "--aws-sigv4",
                        "aws:amz:us-east-1:s3",
                        "--user",
                        &self.s3_keys[token],
                    ]);
                    command.arg("-Hx-amz-content-sha256: UNSIGNED-PAYLOAD");
                } else if has_token {
                    command.args(["--oauth2-bearer", token]);
                }
            }
            ResourceType::SqlServer => {
                let script = self.site.path(&format!("{waits}.sql"));
                if !script.exists() {
                    fs::write(
                        &script,
                        if waits {
                            "WAITFOR DELAY '00:15'\ngo\n"
                        } else {
                            "SELECT 1\ngo\n"
                        },
                    )
                    .unwrap();
                }
                command = Command::new("tsql");
                command
                    .env("TDSVER", "7.4")
                    .args(["-U", "etl", "-P", token, "-o", "fhq"]);
                command.args([
                    "-H",
                    &address.ip().to_string(),
                    "-p",
                    &address.port().to_string(),
                ]);
                command.stdin(File::open(script).unwrap());
                return command;
            }
            ResourceType::Ldap => {
                let url = format!("{}://{address}", if has_token { "ldaps" } else { "ldap" });
                command = Command::new("ldapsearch");
                command
                    .env("LDAPTLS_REQCERT", "never")
                    .args(["-x", "-H", &url, "-D", "cn=etl", "-w", token]);
                // A persistent search (RFC 4533).
                command
                    .args(waits.then_some("-Esync=rp"))
                    .args(["-b", "dc=corp", "(cn=user1)"]);
            }
            ResourceType::Postgres => {
                command = Command::new(self.postgres.tool_path("psql"));
                command.env("PGPASSWORD", token).args([
                    "-Xwc",
                    if waits {
                        "SELECT pg_sleep(900)"
                    } else {
                        "SELECT 1"
                    },
                ]);
                let tls = if has_token { "require" } else { "disable" };
                command.arg(format!(
                    "host={host} hostaddr={} port={} user=etl dbname=postgres sslmode={tls}",
                    address.ip(),
                    address.port()
                ));
            }
            ResourceType::Mysql => {
                command = mysql_client(&[
                    if has_token {
                        "--skip-ssl-verify-server-cert"
                    } else {
                        "--skip-ssl"
                    },
                    "--user=etl",
                ]);
                command.args([
                    format!("--host={}", address.ip()),
                    format!("--port={}", address.port()),
                    format!("--password={token}"),
                ]);
                command.args([
                    "-e",
                    if waits {
                        "SELECT sleep(900)"
                    } else {
                        "SELECT 1"
                    },
                ]);
            }
        }
        command.stdin(Stdio::null());
        command
    }

    /// Returns the host name that the client presents, and the address that it connects to.
    fn locate(&mut self, cell: Cell, name: &str) -> (String, SocketAddr) {
        let find = |list: &Value, key: &str, value: &str| {
            list.as_array()
                .unwrap()
                .iter()
                .find(|item| item[key] == value)
                .unwrap()
                .clone()
        };
        let resource = find(&self.resources, "name", name);
        let path = format!("{PLANT}/{name}");
        let parse = |address: &Value| address.as_str().unwrap().parse::<SocketAddr>().unwrap();
        let at_gateway = |port| SocketAddr::from(([127, 0, 0, 1 + cell.gateway as u8], port));
        let address = match cell.entry {
            EntryPoint::ResourcePort => at_gateway(parse(&resource["listen"]).port()),
            EntryPoint::DedicatedPort => at_gateway(
                find(&self.dedicated["endpoints"], "resource", &path)["port"]
                    .as_u64()
                    .unwrap() as u16,
            ),
            EntryPoint::Connect => {
                let index = ResourceType::ALL
                    .iter()
                    .position(|kind| *kind == cell.kind)
                    .unwrap();
                self.connect_addresses[cell.gateway][index]
            }
            EntryPoint::HostName => {
                let address = [
                    self.site.listen_addr(),
                    self.second.process.address("listen"),
                ][cell.gateway];
                return (
                    resource["host"]
                        .as_str()
                        .unwrap()
                        .split(':')
                        .next()
                        .unwrap()
                        .to_owned(),
                    address,
                );
            }
        };
        (address.ip().to_string(), address)
    }
}

/// Returns `object` as text, with the keys of `changes` replaced.
fn merge(mut object: Value, mut changes: Value) -> String {
    object
        .as_object_mut()
        .unwrap()
        .append(changes.as_object_mut().unwrap());
    object.to_string()
}
