//! One customer's site on two gateways, and a real client for each way into it.

use std::{
    fs,
    net::SocketAddr,
    process::{Child, Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};
use warren_testkit::{
    AgentProcess, ExtraGateway, LaunchEnv, MariaDb, Postgres, Process, Site, eventually, http, http_app,
    mysql_client, poll_until,
    requirements::{Requirement, require},
};

use super::TIMEOUT;
use crate::logins_postgres::stdout_or_stderr;

const PLANT: &str = "acme/plant";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResourceType {
    Tcp,
    Http,
    Postgres,
    Mysql,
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
    gateway: usize,
}

/// A client that waits for a response which never comes. It is killed when dropped.
pub(super) struct Client(Child);

pub(super) struct Fixture {
    agent: AgentProcess,
    /// One for each gateway.
    connects: Vec<Process>,
    connect_addresses: Vec<[SocketAddr; 4]>,
    second: ExtraGateway,
    site: Site,
    postgres: Postgres,
    mariadb: MariaDb,
    app: SocketAddr,
    resources: Value,
    token: String,
    dedicated: Value,
    /// Makes each caller's name new.
    generation: u32,
}

impl ResourceType {
    const ALL: [Self; 4] = [Self::Tcp, Self::Http, Self::Postgres, Self::Mysql];

    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

impl Cell {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let entries =
            [EntryPoint::ResourcePort, EntryPoint::HostName, EntryPoint::DedicatedPort, EntryPoint::Connect];
        let pairs = ResourceType::ALL.into_iter().flat_map(move |kind| entries.map(|entry| (kind, entry)));
        // A MySQL server speaks first, so it has no host name.
        let pairs = pairs.filter(|pair| *pair != (ResourceType::Mysql, EntryPoint::HostName));
        pairs.flat_map(|(kind, entry)| [0, 1].map(|gateway| Self { kind, entry, gateway }))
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
        require(&[Requirement::Program("curl")]);
        let postgres = Postgres::start(&[
            "listen_addresses=127.0.0.1",
            "password_encryption=scram-sha-256",
            "client_connection_check_interval=100",
        ]);
        postgres.sql("CREATE ROLE app LOGIN PASSWORD 'hunter2'");
        postgres.enable_tls("host all app 0.0.0.0/0 scram-sha-256\nhost all all 0.0.0.0/0 trust");
        let mariadb = MariaDb::start();
        mariadb.sql("CREATE USER app@'%' IDENTIFIED BY 'hunter2'");

        let store = postgres.create_database("warren");
        let key = postgres.data_dir().with_file_name("operator.key").display().to_string();
        let config = postgres.data_dir().with_file_name("gateway.yaml").display().to_string();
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
            "--dedicated-ports",
            "16400-16499",
        ];
        let mut site = Site::builder().gateway_args(&shared).start();
        let second = ExtraGateway::start(&site, 2, &shared);
        site.add_agent("bystander", &[]);
        site.wait_for_members(1);
        site.run_json(&["customers", "create", "acme"]);
        site.run_json(&["groups", "create", "plant", "--customer", "acme"]);

        let file = site.path("agent.yaml").display().to_string();
        fs::write(&file, "{}").unwrap();
        let flags = ["--gateway", &second.url, "--config", &file];
        let mut agent = site.start_agent("plant-1", &site.create_token_for(PLANT, &[]), &flags);
        agent.process.wait_ready();
        let mut fixture = Self {
            agent,
            connects: Vec::new(),
            connect_addresses: Vec::new(),
            second,
            site,
            postgres,
            mariadb,
            app: http_app::mirror(),
            resources: Value::Null,
            token: String::new(),
            dedicated: Value::Null,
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

    pub(super) fn run(&self, args: &[&str]) {
        self.site.run(args).assert_success();
    }

    pub(super) fn run_at_agent(&self, verb: &str) {
        self.run(&["agent", verb, "--data-dir", self.agent.data_dir().to_str().unwrap()]);
    }

    pub(super) fn for_each_caller(&self, command: &[&str], flags: &[&str]) {
        for name in ["token", "port"] {
            self.run(&[command, &[&format!("acme/{name}-{}", self.generation)], flags].concat());
        }
    }

    /// Reloads the agent with its usual settings, and `changes` in place of some.
    pub(super) fn reload_agent(&self, changes: Value) {
        let password = self.site.path("password");
        fs::write(&password, "hunter2").unwrap();
        let servers = [self.postgres.port(), self.mariadb.port()].map(|port| format!("127.0.0.1:{port}"));
        let secret =
            json!({ "source": format!("file:{}", password.display()), "for": servers, "min_tls": "none" });
        let usual =
            json!({ "secrets": { "db": secret }, "health_check": { "interval": "1s", "timeout": "1s" } });
        fs::write(self.site.path("agent.yaml"), merge(usual, changes)).unwrap();
        self.agent.process.send_sighup();
    }

    /// Sets the group's config. Callers must come from `network`.
    pub(super) fn apply_config(&self, network: &str, changes: Value) {
        let create = |name: &str, target: String, flags: &[&str]| {
            let callers = if flags.is_empty() { network.to_owned() } else { format!("token,{network}") };
            let exists = self.site.run(&["resources", "show", name, "--group", PLANT]).code == 0;
            let verb = if exists { "update" } else { "create" };
            self.run(
                &[
                    &["resources", verb, name, "--group", PLANT, "--target", &target, "--callers", &callers],
                    flags,
                ]
                .concat(),
            );
        };
        let login = "user=app,password=secret:db";
        create("tcp", self.app.to_string(), &[]);
        create("spare", self.app.to_string(), &[]);
        create("http", self.app.to_string(), &["--http", "on"]);
        create(
            "postgres",
            format!("127.0.0.1:{}", self.postgres.port()),
            &["--postgres", &format!("{login},database=postgres")],
        );
        create("mysql", format!("127.0.0.1:{}", self.mariadb.port()), &["--mysql", login]);
        let mut document = self.site.run_json(&["config", "get", "--group", PLANT])["config"].take();
        document.as_object_mut().unwrap().remove("destinations");
        let file = self.site.path("config.json");
        fs::write(&file, merge(document, changes)).unwrap();
        self.run(&["config", "set", "--group", PLANT, "--file", file.to_str().unwrap()]);
    }

    pub(super) fn reset_config(&mut self) {
        self.apply_config("127.0.0.0/8", json!({}));
        self.resources = self.site.run_json(&["resources", "list", "--group", PLANT]);
    }

    pub(super) fn replace_callers(&mut self) {
        self.generation += 1;
        let paths = ResourceType::ALL.map(|kind| format!("{PLANT}/{}", kind.name()));
        let create = |name: &str, flags: &[&str]| {
            let name = format!("{name}-{}", self.generation);
            let allow: Vec<_> = paths.iter().flat_map(|path| ["--allow", path]).collect();
            self.site
                .run_json(&[&["callers", "create", &name, "--customer", "acme"], &allow[..], flags].concat())
        };
        let token = create("token", &[])["token"].as_str().unwrap().to_owned();
        let dedicated = create("port", &["--dedicated-port"]);
        self.token = token;
        self.dedicated = dedicated;
        self.connects.clear();
    }

    /// Starts `warren connect` for each gateway, unless it runs. It exits when its token is refused.
    fn ensure_connects(&mut self) {
        if !self.connects.is_empty()
            && self.connects.iter_mut().all(|connect| connect.exit_status().is_none())
        {
            return;
        }
        self.connects.clear();
        self.connect_addresses.clear();
        for (number, url) in [self.site.url(), self.second.url.clone()].into_iter().enumerate() {
            let mut args = ["connect", "--api", &url, "--ca", &self.site.ca_path(), "--token", &self.token]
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
                ready["endpoints"][index]["listen"].as_str().unwrap().parse().unwrap()
            }));
            self.connects.push(connect);
        }
    }

    /// Starts a client for each cell that has none, and waits until the agent carries all of their sessions.
    pub(super) fn fill_with_open_sessions(&mut self, open: &mut [Option<Client>]) {
        self.ensure_connects();
        let missing: Vec<_> = Cell::all().enumerate().filter(|(index, _)| open[*index].is_none()).collect();
        eventually("every session is open", TIMEOUT, || {
            // A client fails until health checks have noticed that access is back.
            for (index, cell) in &missing {
                if open[*index].as_mut().is_none_or(Client::has_ended) {
                    let mut command = self.command(*cell, true);
                    open[*index] =
                        Some(Client(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()));
                }
            }
            self.has_sessions(open.len()).then_some(())
        });
    }

    /// Returns whether the agent carries exactly `count` sessions, and keeps doing so for a moment.
    pub(super) fn has_sessions(&mut self, count: usize) -> bool {
        let metrics = self.agent.process.address("metrics");
        let differs = || {
            (http::sum_samples(&http::metrics(metrics), "warren_agent_sessions", "") as usize != count)
                .then_some(())
        };
        poll_until(Duration::from_millis(200), differs).is_none()
    }

    /// Makes one short request. Returns what the client printed if that fails.
    pub(super) fn try_once(&mut self, cell: Cell) -> Result<String, String> {
        let output = self.command(cell, false).output().map_err(|error| error.to_string())?;
        stdout_or_stderr(&output).map_err(|error| error + &String::from_utf8_lossy(&output.stdout))
    }

    fn command(&mut self, cell: Cell, waits: bool) -> Command {
        let name = cell.kind.name();
        let (host, address) = self.locate(cell, &name);
        // A database needs a token on a dedicated port too.
        let is_database = matches!(cell.kind, ResourceType::Postgres | ResourceType::Mysql);
        let is_dedicated = cell.entry == EntryPoint::DedicatedPort;
        let has_token = cell.can_carry_reason() || is_database && is_dedicated;
        let token = if is_dedicated { self.dedicated["token"].as_str().unwrap() } else { &self.token };
        let mut command;
        match cell.kind {
            ResourceType::Tcp | ResourceType::Http => {
                let scheme = if has_token || cell.entry == EntryPoint::HostName { "https" } else { "http" };
                let url =
                    format!("{scheme}://{host}:{}/{}", address.port(), if waits { "never" } else { "" });
                command = Command::new("curl");
                command.args(["-sSk", "--noproxy", "*", "--http1.1", "--fail-with-body", &url]);
                command.args(["--connect-to", &format!("::{address}")]);
                command.args(has_token.then_some(["--oauth2-bearer", token]).into_iter().flatten());
            }
            ResourceType::Postgres => {
                command = Command::new(self.postgres.tool_path("psql"));
                command
                    .env("PGPASSWORD", token)
                    .args(["-Xwc", if waits { "SELECT pg_sleep(900)" } else { "SELECT 1" }]);
                let tls = if has_token { "require" } else { "disable" };
                command.arg(format!(
                    "host={host} hostaddr={} port={} user=etl dbname=postgres sslmode={tls}",
                    address.ip(),
                    address.port()
                ));
            }
            ResourceType::Mysql => {
                command = mysql_client(&[
                    if has_token { "--skip-ssl-verify-server-cert" } else { "--skip-ssl" },
                    "--user=etl",
                ]);
                command.args([
                    format!("--host={}", address.ip()),
                    format!("--port={}", address.port()),
                    format!("--password={token}"),
                ]);
                command.args(["-e", if waits { "SELECT sleep(900)" } else { "SELECT 1" }]);
            }
        }
        command.stdin(Stdio::null());
        command
    }

    /// Returns the host name that the client presents, and the address that it connects to.
    fn locate(&mut self, cell: Cell, name: &str) -> (String, SocketAddr) {
        let find = |list: &Value, key: &str, value: &str| {
            list.as_array().unwrap().iter().find(|item| item[key] == value).unwrap().clone()
        };
        let resource = find(&self.resources, "name", name);
        let path = format!("{PLANT}/{name}");
        let parse = |address: &Value| address.as_str().unwrap().parse::<SocketAddr>().unwrap();
        let at_gateway = |port| SocketAddr::from(([127, 0, 0, 1 + cell.gateway as u8], port));
        let address = match cell.entry {
            EntryPoint::ResourcePort => at_gateway(parse(&resource["listen"]).port()),
            EntryPoint::DedicatedPort => at_gateway(
                find(&self.dedicated["endpoints"], "resource", &path)["port"].as_u64().unwrap() as u16,
            ),
            EntryPoint::Connect => {
                let index = ResourceType::ALL.iter().position(|kind| *kind == cell.kind).unwrap();
                self.connect_addresses[cell.gateway][index]
            }
            EntryPoint::HostName => {
                let address = [self.site.listen_addr(), self.second.process.address("listen")][cell.gateway];
                return (resource["host"].as_str().unwrap().split(':').next().unwrap().to_owned(), address);
            }
        };
        (address.ip().to_string(), address)
    }
}

/// Returns `object` as text, with the keys of `changes` replaced.
fn merge(mut object: Value, mut changes: Value) -> String {
    object.as_object_mut().unwrap().append(changes.as_object_mut().unwrap());
    object.to_string()
}
