//! A test deployment: a gateway, a group and its agents.
//!
//! Tests read the gateway's state through [`Site::api`], and run the CLI for everything else.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::OnceLock,
    thread,
    time::Duration,
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    LaunchEnv, Process, Relay, RestClient, eventually,
    faults::netns,
    load::SessionLoad,
    poll_until,
    rest::list_items,
    rpc::RpcClient,
    status_oracle::{MAX_LAG, Witness},
    wait::sleep,
    warren, with_empty_release,
};

/// Longer than a process needs to drain and exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);

/// The group that every site has.
pub const GROUP: &str = "site";

/// A gateway, one group, and its agents, all on loopback.
#[derive(Debug)]
pub struct Site {
    /// Dropped first, so that its callers stop before the processes do.
    canary: OnceLock<SessionLoad>,
    dir: TempDir,
    pub gateway: Process,
    /// The first admin's connection to the gateway.
    pub api: RestClient,
    gateway_args: Vec<String>,
    gateway_env: LaunchEnv,
    gateway_ready: Value,
    pub agents: Vec<AgentProcess>,
}

/// An agent with everything that a restart needs.
#[derive(Debug)]
pub struct AgentProcess {
    pub name: String,
    /// Empty until the agent first becomes ready.
    pub id: String,
    pub process: Process,
    dir: PathBuf,
    args: Vec<String>,
    launch_env: LaunchEnv,
}

/// The result of a CLI command.
#[derive(Debug)]
pub struct CliOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// Options of a new site.
#[derive(Debug, Default)]
pub struct SiteBuilder {
    gateway_args: Vec<String>,
    gateway_config: Option<String>,
    gateway_env: Option<LaunchEnv>,
}

impl SiteBuilder {
    /// Adds flags for the gateway.
    pub fn gateway_args(mut self, args: &[&str]) -> Self {
        self.gateway_args
            .extend(args.iter().map(ToString::to_string));
        self
    }

    /// Sets the gateway's configuration file.
    pub fn gateway_config(mut self, yaml: &str) -> Self {
        self.gateway_config = Some(yaml.to_owned());
        self
    }

    /// Sets the gateway's launch environment.
    pub fn gateway_in(mut self, launch_env: LaunchEnv) -> Self {
        self.gateway_env = Some(launch_env);
        self
    }

    /// Starts the gateway and one agent whose tunnels all pass through a relay. `agent_config` is
    /// the content of the agent's config file.
    pub fn start_behind_relay(self, tunnels: usize, agent_config: &str) -> (Site, Relay) {
        let mut site = self.start();
        let relay = Relay::start(site.listen_addr());
        let file = site.write_file("agent.yaml", agent_config);
        site.add_agent_through(
            &relay,
            "agent-1",
            &["--tunnels", &tunnels.to_string(), "--config", &file],
        );
        site.wait_for_members(1);
        site.wait_for_tunnels(&relay, tunnels);
        (site, relay)
    }

    /// Starts the gateway and creates the group, without agents.
    pub fn start(self) -> Site {
        raise_open_file_limit();
        let dir = tempfile::Builder::new()
            .prefix("warren-test-")
            .tempdir()
            .expect("a temporary directory");
        let home = dir.path().join("gateway");
        let launch_env = self.gateway_env.unwrap_or_else(local_env);
        let metrics = any_port(&launch_env);
        // The port must stay reserved while the gateway restarts. Other addresses are in a network
        // namespace that no other test uses.
        let listen = if launch_env.address == Ipv4Addr::LOCALHOST {
            crate::ports::reserve().to_string()
        } else {
            metrics.clone()
        };
        let mut args: Vec<String> = [
            "gateway",
            "--listen",
            &listen,
            "--metrics",
            &metrics,
            "--data-dir",
        ]
        .map(String::from)
        .to_vec();
        args.push(path_string(&home.join("data")));
        args.extend(self.gateway_args);
        if let Some(yaml) = self.gateway_config {
            let file = dir.path().join("gateway.yaml");
            fs::write(&file, yaml).expect("a temporary directory can be written");
            args.extend(["--config".to_owned(), path_string(&file)]);
        }
        let mut gateway = Process::start("gateway", &home, &args, &launch_env);
        let gateway_ready = gateway.wait_ready();
        // After a restart, agents must find the gateway at the same address.
        args[2] = string_field(&gateway_ready, "listen");
        let gateway_args = args;
        let agents = Vec::new();
        let site = Site {
            canary: OnceLock::new(),
            dir,
            gateway,
            api: admin_rest_client(&gateway_ready, &gateway_ready),
            gateway_args,
            gateway_env: launch_env,
            gateway_ready,
            agents,
        };
        site.api.post("groups", &json!({ "name": GROUP }));
        site
    }
}

impl Site {
    pub fn builder() -> SiteBuilder {
        SiteBuilder::default()
    }

    /// Starts a gateway and a group of `count` agents, and waits until all are ready.
    pub fn with_agents(count: usize) -> Self {
        let mut site = Self::builder().start();
        site.grow_to(count, &local_env(), &[]);
        site
    }

    /// Like [`Site::with_agents`], with the timers of production instead of short ones.
    pub fn with_real_timers(count: usize) -> Self {
        let launch_env = local_env().with_real_timers();
        let mut site = Self::builder().gateway_in(launch_env.clone()).start();
        site.grow_to(count, &launch_env, &[]);
        site
    }

    /// Waits until the first agent has `count` verified tunnels, and the relay has no other
    /// connections.
    pub fn wait_for_tunnels(&self, relay: &Relay, count: usize) {
        eventually(
            &format!("{count} tunnels through the relay"),
            Duration::from_secs(40),
            || {
                let status = self.try_status()?;
                let agent = status["members"]
                    .as_array()?
                    .iter()
                    .find(|member| member["id"] == self.agents[0].id)?;
                (agent["tunnels"] == count && relay.connections().len() == count).then_some(())
            },
        );
    }

    /// Enrolls and starts an agent, and waits until it is ready.
    pub fn add_agent(&mut self, name: &str, extra_args: &[&str]) -> &mut AgentProcess {
        self.add_agent_at(&self.url(), &local_env(), name, extra_args)
    }

    /// Like [`Site::add_agent`], in the given launch environment.
    pub fn add_agent_in(
        &mut self,
        launch_env: &LaunchEnv,
        name: &str,
        extra_args: &[&str],
    ) -> &mut AgentProcess {
        self.add_agent_at(&self.url(), launch_env, name, extra_args)
    }

    /// Adds agents named `agent-N` until there are `count`, and waits until all are members.
    pub fn grow_to(&mut self, count: usize, launch_env: &LaunchEnv, extra_args: &[&str]) {
        for number in self.agents.len() + 1..=count {
            self.add_agent_in(launch_env, &format!("agent-{number}"), extra_args);
        }
        self.wait_for_members(count);
    }

    /// Like [`Site::add_agent`], for an agent that reaches the gateway only through the relay.
    pub fn add_agent_through(
        &mut self,
        relay: &Relay,
        name: &str,
        extra_args: &[&str],
    ) -> &mut AgentProcess {
        self.add_agent_at(&relay.url(), &local_env(), name, extra_args)
    }

    /// Like [`Site::add_agent_in`], for an agent that is configured with the gateway URL `url`.
    pub fn add_agent_at(
        &mut self,
        url: &str,
        launch_env: &LaunchEnv,
        name: &str,
        extra_args: &[&str],
    ) -> &mut AgentProcess {
        let token = self.create_token(&[]);
        let mut agent = self.start_agent_at(url, launch_env, name, &token, extra_args);
        agent.id = agent.process.wait_for_id();
        self.agents.push(agent);
        self.agents.last_mut().expect("it was just pushed")
    }

    /// Starts an agent with the given token, without waiting for it to become ready.
    pub fn start_agent(&self, name: &str, token: &str, extra_args: &[&str]) -> AgentProcess {
        self.start_agent_at(&self.url(), &local_env(), name, token, extra_args)
    }

    fn start_agent_at(
        &self,
        url: &str,
        launch_env: &LaunchEnv,
        name: &str,
        token: &str,
        extra_args: &[&str],
    ) -> AgentProcess {
        let dir = self.path(name);
        let listen = any_port(launch_env);
        let base_args = [
            "agent",
            "--peer-listen",
            &listen,
            "--metrics",
            &listen,
            "--name",
            name,
        ];
        let mut args: Vec<String> = base_args.map(String::from).to_vec();
        args.extend([
            "--data-dir".into(),
            path_string(&dir.join("data")),
            "--token".into(),
            token.to_owned(),
        ]);
        args.extend([
            "--gateway".into(),
            url.to_owned(),
            "--ca".into(),
            self.ca_path(),
        ]);
        args.extend(extra_args.iter().map(ToString::to_string));
        self.launch_agent_in(launch_env, name, args)
    }

    /// Starts an agent with only these arguments and variables, and a ready file.
    pub fn launch_agent(
        &self,
        name: &str,
        args: Vec<String>,
        env: &[(&str, String)],
    ) -> AgentProcess {
        let launch_env = env.iter().fold(local_env(), |launch_env, (key, value)| {
            launch_env.with_env(key, value.clone())
        });
        self.launch_agent_in(&launch_env, name, args)
    }

    /// Like [`Self::launch_agent`], in the given launch environment.
    pub fn launch_agent_in(
        &self,
        launch_env: &LaunchEnv,
        name: &str,
        args: Vec<String>,
    ) -> AgentProcess {
        let dir = self.path(name);
        let process = Process::start(name, &dir, &args, launch_env);
        AgentProcess {
            name: name.to_owned(),
            id: String::new(),
            process,
            dir,
            args,
            launch_env: launch_env.clone(),
        }
    }

    /// Starts a second process from a copy of an agent's data directory.
    pub fn copy_agent(&self, index: usize, directory: &str) -> AgentProcess {
        let agent = &self.agents[index];
        let from = agent.data_dir();
        let dir = self.path(directory);
        let to = dir.join("data");
        fs::create_dir_all(&to).expect("the site's directory can be written");
        for file in fs::read_dir(&from).expect("read agent data directory") {
            let name = file.expect("read agent data directory").file_name();
            // A running agent's temporary files come and go.
            if let Err(error) = fs::copy(from.join(&name), to.join(&name)) {
                assert_eq!(
                    error.kind(),
                    ErrorKind::NotFound,
                    "failed to copy {}: {error}",
                    name.display()
                );
            }
        }
        let from = path_string(&from);
        let to = path_string(&to);
        let args = agent.args.iter().map(|arg| {
            if *arg == from {
                to.clone()
            } else {
                arg.clone()
            }
        });
        let mut copy = self.launch_agent_in(&agent.launch_env, directory, args.collect());
        copy.id = agent.id.clone();
        copy
    }

    /// Creates a registration token for the site's group.
    pub fn create_token(&self, extra_args: &[&str]) -> String {
        self.create_token_for(GROUP, extra_args)
    }

    /// Creates a registration token for `group`.
    pub fn create_token_for(&self, group: &str, extra_args: &[&str]) -> String {
        let org_only = !group.contains('/');
        if extra_args.is_empty() {
            let request = json!({ "group": group, "org_only": org_only });
            let created = with_empty_release(&self.path("gateway/data"), || {
                self.api.post("tokens", &request)
            });
            return string_field(&created, "token");
        }
        let mut args = vec!["tokens", "create", "--group", group];
        args.extend(org_only.then_some("--org-only"));
        args.extend(extra_args);
        string_field(&self.run_json(&args), "token")
    }

    /// Creates a caller that may use the resources in `allow`, and returns its token.
    pub fn create_caller(&self, name: &str, allow: &[&str]) -> String {
        let mut args = vec!["callers", "create", name];
        args.extend(allow.iter().flat_map(|resource| ["--allow", resource]));
        string_field(&self.run_json(&args), "token")
    }

    /// Starts `warren connect` in the directory `name`, without waiting for it to become ready.
    pub fn start_connect(
        &self,
        launch_env: &LaunchEnv,
        name: &str,
        url: &str,
        token: &str,
        extra_args: &[&str],
    ) -> Process {
        let ca = self.ca_path();
        let base_args = ["connect", "--api", url, "--ca", &ca, "--token", token];
        let args: Vec<_> = base_args
            .iter()
            .chain(extra_args)
            .map(ToString::to_string)
            .collect();
        Process::start("connect", &self.path(name), &args, launch_env)
    }

    /// Creates a resource and returns the address where callers reach it.
    pub fn create_resource(&self, name: &str, target: impl ToString) -> SocketAddr {
        self.create_resource_with(name, target, &[])
    }

    /// Like [`Site::create_resource`], with more flags.
    pub fn create_resource_with(
        &self,
        name: &str,
        target: impl ToString,
        extra_args: &[&str],
    ) -> SocketAddr {
        let target = target.to_string();
        let listen = any_port(&self.gateway_env);
        let create = [
            "resources",
            "create",
            name,
            "--group",
            GROUP,
            "--target",
            &target,
            "--listen",
            &listen,
        ];
        let needs_choice =
            !self.gateway_env.address.is_loopback() && !extra_args.contains(&"--callers");
        let access: &[&str] = if needs_choice {
            &["--callers", "open"]
        } else {
            &[]
        };
        let output = self.run_json(&[&create, extra_args, access].concat());
        string_field(&output, "listen")
            .parse()
            .expect("a listener has an address")
    }

    /// Creates a TCP resource that requires a token, and therefore has no port.
    pub fn create_token_resource(&self, name: &str, target: impl ToString) {
        let target = target.to_string();
        let create = [
            "resources",
            "create",
            name,
            "--group",
            GROUP,
            "--target",
            &target,
        ];
        self.run_json(&[&create[..], &["--callers", "token"]].concat());
    }

    /// `groups status` of the site's group.
    pub fn status(&self) -> Value {
        self.api.get(&format!("groups/{GROUP}/status"))
    }

    /// Like [`Self::status`], but returns `None` if the request fails.
    pub fn try_status(&self) -> Option<Value> {
        self.api.try_get(&format!("groups/{GROUP}/status"))
    }

    /// `resources show` of a resource in the site's group.
    pub fn resource(&self, name: &str) -> Value {
        self.api.get(&format!("groups/{GROUP}/resources/{name}"))
    }

    /// Like [`Self::resource`], but returns `None` if the request fails.
    pub fn try_resource(&self, name: &str) -> Option<Value> {
        self.api
            .try_get(&format!("groups/{GROUP}/resources/{name}"))
    }

    /// The member in `groups status`, or null.
    pub fn member(&self, id: &str) -> Value {
        let status = self.status();
        let member = status["members"]
            .as_array()
            .and_then(|all| all.iter().find(|one| one["id"] == id));
        member.cloned().unwrap_or_default()
    }

    /// Returns the member's status, or an empty string if the group has no such member.
    pub fn member_status(&self, id: &str) -> String {
        self.member(id)["status"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    /// The gateway's records of a resource's sessions, open and ended, newest first. Omits
    /// `port_closed` records, which are not sessions and can appear whenever a resource is briefly
    /// unreachable.
    pub fn sessions(&self, resource: &str) -> Vec<Value> {
        let list = format!("sessions?group={GROUP}&resource={resource}&include_closed=true");
        let mut records = Vec::new();
        let mut token = String::new();
        loop {
            let page = self
                .api
                .get(&format!("{list}&page_size=1000&page_token={token}"));
            records.extend_from_slice(page["sessions"].as_array().expect("a list"));
            token = string_field(&page, "next_page_token");
            if token.is_empty() {
                break;
            }
        }
        // A session that ends between two pages is on both.
        let mut seen = BTreeSet::new();
        records.retain(|record| seen.insert(string_field(record, "id")));
        records.retain(|record| record["outcome"] != "port_closed");
        records
    }

    /// Counts the resource's sessions by agent ID.
    pub fn sessions_per_member(&self, resource: &str) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for session in self.sessions(resource) {
            if let Some(member) = session["agent_id"].as_str().filter(|id| !id.is_empty()) {
                *counts.entry(member.to_owned()).or_default() += 1;
            }
        }
        counts
    }

    /// Waits until the group shows `count` active members that are all voters and know the same
    /// revision.
    pub fn wait_for_members(&self, count: usize) {
        let ready = poll_until(Duration::from_secs(60), || {
            let status = self.try_status()?;
            let members = status["members"].as_array()?;
            let is_ready = |member: &&Value| {
                member["status"] == "active"
                    && (member["role"] == "voter" || member["role"] == "leader")
                    && member["revision"] == status["revision"]
            };
            (members.iter().filter(is_ready).count() == count).then_some(())
        });
        assert!(
            ready.is_some(),
            "the group does not have {count} active members: {}",
            self.status()
        );
        if let Some(callers) = Witness::current().start_canary(self, count) {
            self.canary.get_or_init(|| callers);
        }
    }

    /// The index of the agent that leads the group.
    pub fn leader_index(&self) -> usize {
        let (leader, _) = eventually("the group has a leader", Duration::from_secs(20), || {
            let leader = self.try_status()?["leader"].as_str()?.to_owned();
            self.agents.iter().position(|agent| agent.id == leader)
        });
        leader
    }

    pub fn kill_gateway(&mut self) {
        self.gateway.kill();
    }

    /// Stops the gateway with SIGTERM, and restarts it with the same data in `launch_env`.
    pub fn upgrade_gateway(&mut self, launch_env: LaunchEnv) {
        self.gateway.terminate();
        self.gateway.wait(STOP_TIMEOUT);
        self.restart_gateway_in(launch_env);
    }

    /// Starts a stopped gateway again with the same data in `launch_env`.
    pub fn restart_gateway_in(&mut self, launch_env: LaunchEnv) {
        self.gateway_env = launch_env;
        self.restart_gateway();
    }

    pub fn restart_gateway(&mut self) {
        self.gateway = Process::start(
            "gateway",
            &self.path("gateway"),
            &self.gateway_args,
            &self.gateway_env,
        );
        self.gateway_ready = self.gateway.wait_ready();
        self.api = self.rest_client(&self.gateway_ready);
    }

    /// Runs the CLI as an admin.
    pub fn run(&self, args: &[&str]) -> CliOutput {
        self.run_with_env(args, &[])
    }

    /// Runs the CLI with other environment variables on top of an admin's.
    pub fn run_with_env(&self, args: &[&str], env: &[(&str, &str)]) -> CliOutput {
        self.run_with_output(args, env, "json")
    }

    /// Runs the CLI with human-readable output.
    pub fn run_text(&self, args: &[&str]) -> CliOutput {
        self.run_with_output(args, &[], "table")
    }

    fn run_with_output(&self, args: &[&str], env: &[(&str, &str)], format: &str) -> CliOutput {
        let mut command = self.cli();
        command.envs(env.iter().copied());
        command.args(args).args(["--output", format]);
        let output = match args {
            ["tokens", "create" | "rotate", ..] => {
                with_empty_release(&self.path("gateway/data"), || command.output())
            }
            _ => command.output(),
        };
        CliOutput::from(output.expect("the binary runs"))
    }

    /// The CLI with an admin's environment and no arguments.
    pub fn cli(&self) -> Command {
        let mut command = warren();
        command
            .env("WARREN_API", self.url())
            .env("WARREN_CA", self.ca_path())
            .env(
                "WARREN_TOKEN",
                format!("@{}", string_field(&self.gateway_ready, "token")),
            )
            .env_remove("XDG_CONFIG_HOME")
            .env("HOME", self.dir.path());
        command
    }

    /// The path of the site key file, for an agent's `--site-key`. The first call creates the key.
    pub fn site_key(&self) -> String {
        let path = self.path("site.key");
        if !path.exists() {
            fs::write(&path, warren_identity::SiteKey::generate().as_bytes())
                .expect("the key is written");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600))
                .expect("the key is restricted");
        }
        path.display().to_string()
    }

    /// Runs `secrets set` with [`Self::site_key`], which an agent must have loaded. `policy` holds
    /// flags such as `--for`.
    pub fn set_secret(&self, name: &str, value: &str, policy: &[&str]) -> CliOutput {
        let file = self.write_file("secret-value", value);
        let key = self.site_key();

        let set = [
            "secrets",
            "set",
            name,
            "--group",
            GROUP,
            "--from-file",
            &file,
            "--site-key",
            &key,
        ];
        self.run(&[&set[..], policy].concat())
    }

    /// Runs the CLI, which must succeed, and reads its JSON.
    pub fn run_json(&self, args: &[&str]) -> Value {
        let output = self.run(args).assert_success();
        output
            .try_json()
            .unwrap_or_else(|| panic!("{args:?} printed no JSON: {output:?}"))
    }

    /// Runs a command that prints a list, and returns the array of its items.
    pub fn run_list(&self, args: &[&str]) -> Value {
        let output = self.run(args).assert_success();
        output
            .try_list()
            .unwrap_or_else(|| panic!("{args:?} printed no list: {output:?}"))
    }

    /// The admin API without the CLI, for tests with many calls.
    pub fn admin_client(&self) -> RpcClient {
        self.client_with_token(&self.admin_token())
    }

    /// Returns a gRPC client for the user with this token.
    pub fn client_with_token(&self, token: &str) -> RpcClient {
        let name = host_name(&self.gateway_ready);
        RpcClient::to_gateway(self.listen_addr(), &name, Path::new(&self.ca_path()), token)
    }

    /// Returns the first admin's client for the gateway with this ready file.
    pub(crate) fn rest_client(&self, ready: &Value) -> RestClient {
        admin_rest_client(ready, &self.gateway_ready)
    }

    /// The first admin's bearer token.
    pub fn admin_token(&self) -> String {
        read_admin_token(&self.gateway_ready)
    }

    pub fn url(&self) -> String {
        string_field(&self.gateway_ready, "url")
    }

    pub fn ca_path(&self) -> String {
        string_field(&self.gateway_ready, "ca")
    }

    /// The address of the gateway's main port.
    pub fn listen_addr(&self) -> SocketAddr {
        string_field(&self.gateway_ready, "listen")
            .parse()
            .expect("the gateway has an address")
    }

    /// Writes a file in the site's temporary directory, and returns its path.
    pub fn write_file(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        fs::write(&path, text).expect("the site's directory can be written");
        path_string(&path)
    }

    /// Returns the path of `name` in the site's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

impl AgentProcess {
    /// Starts the agent again with the same identity. Does not wait until it is ready.
    pub fn restart(&mut self) {
        self.process.kill();
        self.process = Process::start(&self.name, &self.dir, &self.args, &self.launch_env);
    }

    /// Kills the agent and restarts it with the same data in `launch_env`. Does not wait until it
    /// is ready.
    pub fn restart_in(&mut self, launch_env: LaunchEnv) {
        self.launch_env = launch_env;
        self.restart();
    }

    /// Returns the agent's default data directory, which holds its key, certificate and Raft log.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }
}

impl CliOutput {
    /// Panics unless the command succeeded.
    pub fn assert_success(self) -> Self {
        assert_eq!(
            self.code, 0,
            "the command failed: {}{}",
            self.stdout, self.stderr
        );
        self
    }

    /// Returns whether the resource exists after `resources create`. An earlier attempt may have
    /// created it and lost the response.
    pub fn resource_exists(&self) -> bool {
        self.code == 0 || self.stderr.contains("resource_exists")
    }

    pub fn try_json(&self) -> Option<Value> {
        serde_json::from_str(&self.stdout).ok()
    }

    /// Returns the array of items in the JSON of a list, such as `agents`.
    pub fn try_list(&self) -> Option<Value> {
        list_items(&self.try_json()?)
    }
}

impl From<Output> for CliOutput {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl Drop for Site {
    /// A failed test keeps its directories and prints their path.
    fn drop(&mut self) {
        if thread::panicking() {
            self.dir.disable_cleanup(true);
            #[expect(
                clippy::print_stderr,
                reason = "tells the developer where the logs are"
            )]
            {
                eprintln!("logs are kept in {}", self.dir.path().display());
            }
        } else if self.canary.get().is_some() {
            // Status must also recover from the last fault.
            sleep(MAX_LAG + Duration::from_secs(5));
        }
    }
}

/// Raises the soft limit on open files, which child processes inherit. Concurrent tests hold
/// thousands of sockets in this process, and the limit is usually 1,024.
pub fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // macOS refuses an unlimited soft limit.
    let current = maximum.or(Some(10_240));
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).expect("the soft limit can be raised");
}

/// Returns a client for the gateway with the ready file `ready`. Only the first gateway of a store
/// has the admin's token. The thread's status oracle gets a client too.
fn admin_rest_client(ready: &Value, first: &Value) -> RestClient {
    let address = string_field(ready, "listen").parse();
    let address = address.expect("the gateway has an address");
    let token = read_admin_token(first);
    let connect = || {
        RestClient::new(
            address,
            &host_name(ready),
            string_field(first, "ca"),
            &token,
        )
    };
    let polled = connect();
    Witness::current().watch_gateway(address, move || {
        polled.try_get(&format!("groups/{GROUP}/status"))
    });
    connect()
}

fn read_admin_token(ready: &Value) -> String {
    let token = fs::read_to_string(string_field(ready, "token")).expect("the first admin's token");
    token.trim().to_owned()
}

/// Returns the host in the gateway's URL, without the brackets of an IPv6 address.
fn host_name(ready: &Value) -> String {
    let url = string_field(ready, "url");
    let (_, authority) = url.split_once("://").expect("a URL has a scheme");
    let host = authority
        .rsplit_once(':')
        .map_or(authority, |(host, _)| host);
    host.trim_matches(['[', ']']).to_owned()
}

/// Returns the launch environment that matches this thread's network namespace.
fn local_env() -> LaunchEnv {
    LaunchEnv {
        address: netns::local_ip(),
        ..LaunchEnv::default()
    }
}

/// Returns a listen address with port 0.
fn any_port(launch_env: &LaunchEnv) -> String {
    SocketAddr::new(launch_env.address, 0).to_string()
}

/// A text field of a JSON object. Panics if it is missing.
fn string_field(value: &Value, name: &str) -> String {
    value[name]
        .as_str()
        .unwrap_or_else(|| panic!("no text `{name}` in {value}"))
        .to_owned()
}

fn path_string(path: &Path) -> String {
    path.to_str().expect("a temporary path is text").to_owned()
}
