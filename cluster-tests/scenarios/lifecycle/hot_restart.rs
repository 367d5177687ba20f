//! `warren agent upgrade` and `warren gateway upgrade`: a new process takes over, and the old one
//! finishes its sessions.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpStream},
    os::unix::fs::symlink,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use rustix::process::Signal;
use warren_api::v1;
use warren_testkit::{
    GROUP, LaunchEnv, Postgres, Process, Site, caller, eventually,
    faults::{netns, relay::CloseMode},
    http,
    load::SessionLoad,
    requirements::{Requirement, require},
    servers::http_app,
    target, warren_binary,
};

use crate::{access::connect::ConnectJob, availability::multi_gateway::GatewayCluster};

const TIMEOUT: Duration = Duration::from_secs(40);
const LOAD_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn open_sessions(address: SocketAddr, count: usize) -> Vec<TcpStream> {
    (0..count)
        .map(|_| caller::open_echo(address).unwrap().0)
        .collect()
}

#[track_caller]
pub(crate) fn assert_working(sessions: &mut [TcpStream]) {
    for session in sessions {
        session.set_read_timeout(Some(TIMEOUT)).unwrap();
        caller::round_trip(session, b"still here").unwrap();
    }
}

#[track_caller]
pub(crate) fn upgrade(process: &Process) -> u32 {
    process
        .upgrade()
        .unwrap_or_else(|error| panic!("{error}\n{}", process.log()))
}

#[track_caller]
pub(crate) fn assert_no_failure(load: SessionLoad) {
    let before = load.count();
    eventually("new sessions reach the new process", TIMEOUT, || {
        (load.count() > before + 2).then_some(())
    });
    let failed = load.finish().failures();
    assert!(failed.is_empty(), "{failed:?}");
}

pub(crate) fn wait_for_one_process(process: &Process) {
    eventually("the old processes exit", TIMEOUT, || {
        (process.generations().len() == 1).then_some(())
    });
}

#[track_caller]
pub(crate) fn assert_no_identity_event(site: &Site) {
    let audit = site.api.list("audit").to_string();
    assert!(
        !audit.contains("clone-detected") && !audit.contains("restore-detected"),
        "{audit}"
    );
}

/// Creates a resource, which takes a quorum.
pub(crate) fn write_config(site: &Site, name: &str) {
    let args = [
        "resources",
        "create",
        name,
        "--group",
        GROUP,
        "--target",
        "127.0.0.1:9",
    ];
    eventually("the group accepts a change", TIMEOUT, || {
        site.run(&args).resource_exists().then_some(())
    });
}

fn open_session_ids(site: &Site, resource: &str) -> BTreeSet<String> {
    let open = site
        .sessions(resource)
        .into_iter()
        .filter(|session| session["outcome"] == "open");
    open.map(|session| session["id"].as_str().unwrap().to_owned())
        .collect()
}

fn wait_for_metric(address: SocketAddr, name: &str, value: f64) {
    let read = || http::sum_samples(&http::metrics(address), name, "");
    eventually(&format!("{name} is {value}"), TIMEOUT, || {
        (read() == value).then_some(())
    });
}

/// Sends one HTTP request after another until `is_done`, and reconnects only if a response asks for
/// that.
fn send_keep_alive_requests(address: SocketAddr, is_done: &AtomicBool) {
    let mut connection = None;
    eventually("the test has ended the requests", 4 * TIMEOUT, || {
        let socket = connection.get_or_insert_with(|| TcpStream::connect(address).unwrap());
        socket
            .write_all(b"HEAD / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .unwrap();
        let lines = BufReader::new(socket).lines().map(Result::unwrap);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        assert!(
            head.first().is_some_and(|status| status.contains(" 200 ")),
            "{head:?}"
        );
        if head
            .iter()
            .any(|line| line.eq_ignore_ascii_case("connection: close"))
        {
            connection = None;
        }
        is_done.load(SeqCst).then_some(())
    });
}

fn point_link(link: &Path, binary: &Path) {
    let _ = fs::remove_file(link);
    symlink(binary, link).unwrap();
}

#[test]
fn group_and_its_only_gateway_are_upgraded_without_a_failed_session() {
    let mut site = Site::with_agents(3);
    let held = site.create_resource("held", target::echo());
    let fresh = site.create_resource("fresh", target::echo());
    let token =
        site.run_json(&["callers", "create", "app", "--allow", &format!("{GROUP}/*")])["token"]
            .clone();
    let client = ConnectJob::start(
        &site,
        &site.url(),
        token.as_str().unwrap(),
        &["held", "fresh"],
    );
    let mut sessions = open_sessions(held, 9);
    sessions.extend(open_sessions(client.port(0), 1));
    let ids = open_session_ids(&site, "held");
    let loads =
        [fresh, client.port(1)].map(|address| SessionLoad::opens(address, 1, LOAD_INTERVAL));
    // The old gateway process needs this agent for its last requests, although the agent has handed
    // over too.
    let last_agent = site.agents[2].name.clone();
    let web = site.create_resource_with(
        "web",
        http_app::mirror(),
        &["--http", "on", "--agents", &last_agent],
    );
    let is_done = Arc::new(AtomicBool::new(false));
    let requests = thread::spawn({
        let is_done = is_done.clone();
        move || send_keep_alive_requests(web, &is_done)
    });

    for process in [
        &site.agents[0].process,
        &site.agents[1].process,
        &site.gateway,
        &site.agents[2].process,
    ] {
        upgrade(process);
    }
    write_config(&site, "later");
    site.wait_for_members(3);
    eventually("the old gateway process closes its ports", TIMEOUT, || {
        site.gateway
            .log()
            .contains("only finishing open sessions")
            .then_some(())
    });
    loads.into_iter().for_each(assert_no_failure);
    is_done.store(true, SeqCst);
    requests.join().unwrap();
    site.run(&["resources", "delete", "web", "--group", GROUP])
        .assert_success();
    assert_working(&mut sessions);
    assert_no_identity_event(&site);

    // The old processes' sessions are still listed and counted, and can be ended.
    assert_eq!(
        (open_session_ids(&site, "held"), ids.len()),
        (ids.clone(), 10)
    );
    let metrics = site.gateway.address("metrics");
    wait_for_metric(metrics, "warren_gateway_sessions", 10.0);
    wait_for_metric(metrics, "warren_lingering_processes", 1.0);
    eventually("status counts them", TIMEOUT, || {
        let members = site.status()["members"].as_array()?.clone();
        (members
            .iter()
            .filter_map(|member| member["sessions"].as_u64())
            .sum::<u64>()
            == 10)
            .then_some(())
    });
    let first = ids
        .iter()
        .min_by_key(|id| id.parse::<u64>().unwrap())
        .unwrap();
    assert_eq!(site.run_json(&["sessions", "show", first])["id"], **first);
    site.run(&["sessions", "terminate", first]).assert_success();
    caller::expect_reset(sessions.remove(0), TIMEOUT);

    drop(sessions);
    site.agents
        .iter()
        .for_each(|agent| wait_for_one_process(&agent.process));
    wait_for_one_process(&site.gateway);
    caller::open_echo(held).unwrap();
}

#[test]
fn old_generations_resume_their_sessions_and_obey_the_current_rules() {
    let (mut site, relay) = Site::builder().start_behind_relay(2, "status_page: local");
    let [denied_target, target] = [target::echo(), target::echo()];
    let echo = site.create_resource("echo", target);
    let denied = site.create_resource("denied", denied_target);
    let deleted = site.create_resource("deleted", target);
    let limited = site.create_resource_with("limited", target, &["--max-sessions", "1"]);
    let token = site.run_json(&[
        "callers",
        "create",
        "app",
        "--allow",
        &format!("{GROUP}/echo"),
    ])["token"]
        .clone();
    let client = ConnectJob::start(&site, &relay.url(), token.as_str().unwrap(), &["echo"]);
    let mut oldest: Vec<_> = [denied, deleted, limited, client.port(0), echo]
        .into_iter()
        .flat_map(|address| open_sessions(address, 1))
        .collect();
    upgrade(&site.agents[0].process);
    let mut newer = open_sessions(echo, 1);
    upgrade(&site.gateway);
    newer.extend(open_sessions(echo, 1));
    let agent_pid = upgrade(&site.agents[0].process);
    newer.extend(open_sessions(echo, 1));

    relay.cut(CloseMode::Reset);
    assert_working(&mut oldest);
    assert_working(&mut newer);
    let metrics = site.agents[0].process.address("metrics");
    wait_for_metric(metrics, "warren_agent_sessions", 8.0);
    let listed = http::get(metrics, "/group").unwrap().1;
    assert!(listed.contains(r#""resource":"denied""#), "{listed}");
    assert!(
        caller::open_echo(limited).is_err(),
        "the old session has the only slot"
    );
    assert_no_identity_event(&site);

    // Only the newest process reads the config file.
    fs::write(
        site.path("agent.yaml"),
        format!("egress: {{deny: ['{denied_target}']}}\n"),
    )
    .unwrap();
    site.agents[0]
        .process
        .signal_generation(agent_pid, Signal::HUP);
    caller::expect_reset(oldest.remove(0), TIMEOUT);
    site.run(&["resources", "delete", "deleted", "--group", GROUP])
        .assert_success();
    caller::expect_reset(oldest.remove(0), TIMEOUT);
    site.run(&["callers", "delete", "app"]).assert_success();
    caller::wait_for_close(&mut oldest.remove(1), TIMEOUT).unwrap();
    assert_working(&mut oldest);

    // A copy of the data directory is still a clone, and takes nothing from the original.
    let copy = site.copy_agent(0, "copy");
    eventually("the copy is refused", TIMEOUT, || {
        copy.process
            .log()
            .contains("another process is")
            .then_some(())
    });
    drop(copy);
    assert_working(&mut oldest);

    let data_dir = site.agents[0].data_dir();
    site.run(&["agent", "pause", "--data-dir", data_dir.to_str().unwrap()])
        .assert_success();
    oldest
        .into_iter()
        .chain(newer)
        .for_each(|session| caller::expect_reset(session, TIMEOUT));
}

#[test(quick)]
fn failed_upgrade_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let [link, config] = ["warren", "agent.yaml"].map(|name| dir.path().join(name));
    point_link(&link, warren_binary());
    fs::write(&config, "").unwrap();
    let launch_env = LaunchEnv::with_binary(&link);
    let mut site = Site::builder()
        .gateway_config("")
        .gateway_in(launch_env.clone())
        .start();
    site.add_agent_in(
        &launch_env,
        "agent-1",
        &["--config", config.to_str().unwrap()],
    );
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    let mut sessions = open_sessions(echo, 2);
    let load = SessionLoad::opens(echo, 1, LOAD_INTERVAL);
    let processes = [&site.agents[0].process, &site.gateway];
    let assert_fails = |process: &Process, reason: &str| {
        let error = process.upgrade().unwrap_err();
        assert!(
            error.contains(reason) && error.contains("old process is still running"),
            "{error}"
        );
        wait_for_one_process(process);
    };

    for (binary, reason) in [
        ("/bin/false", "exit status: 1"),
        ("/missing", "failed to start"),
    ] {
        point_link(&link, Path::new(binary));
        processes
            .into_iter()
            .for_each(|process| assert_fails(process, reason));
    }
    point_link(&link, warren_binary());
    // The second of each fails late: the agent has released its Raft log, and the gateway has
    // opened its store.
    for (process, file, text, reason) in [
        (
            processes[0],
            config.clone(),
            "no_such_key: 1",
            "no_such_key",
        ),
        (
            processes[0],
            config.clone(),
            "extra_ca: [/missing.pem]",
            "/missing.pem",
        ),
        (
            processes[1],
            site.path("gateway.yaml"),
            "no_such_key: 1",
            "no_such_key",
        ),
        (
            processes[1],
            site.path("gateway.yaml"),
            "access_log: /missing/log",
            "/missing/log",
        ),
    ] {
        fs::write(&file, text).unwrap();
        assert_fails(process, reason);
        fs::write(&file, "").unwrap();
    }
    let data_dir = site.agents[0].data_dir();
    let mismatched = site.run(&[
        "gateway",
        "upgrade",
        "--data-dir",
        data_dir.to_str().unwrap(),
    ]);
    assert!(
        mismatched.stderr.contains("no gateway is running"),
        "{}",
        mismatched.stderr
    );
    write_config(&site, "after-failures");
    let [successor, _] = processes.map(upgrade);
    write_config(&site, "after-success");
    assert_no_failure(load);
    assert_working(&mut sessions);
    assert_no_identity_event(&site);

    // Stopping the current process stops the old ones too.
    let agent = processes[0];
    drop(sessions);
    agent.signal_generation(successor, Signal::TERM);
    eventually("every generation exits", TIMEOUT, || {
        agent.generations().is_empty().then_some(())
    });
    assert!(agent.upgrade().unwrap_err().contains("no agent is running"));
}

/// Kills the old or the new process of the first agent or the gateway once its log has shown
/// `step`. Starts it again if nothing is left of it, as a service manager would.
pub(crate) fn kill_during_upgrade(site: &mut Site, is_gateway: bool, kill_old: bool, step: &str) {
    let process = if is_gateway {
        &site.gateway
    } else {
        &site.agents[0].process
    };
    wait_for_one_process(process);
    let old = process.generations()[0];
    let seen = process.log().matches(step).count();
    thread::scope(|scope| {
        scope.spawn(|| process.upgrade());
        eventually(step, TIMEOUT, || {
            (process.log().matches(step).count() > seen).then_some(())
        });
        for pid in process
            .generations()
            .into_iter()
            .filter(|pid| (*pid == old) == kill_old)
        {
            process.signal_generation(pid, Signal::KILL);
        }
    });
    // An old process that has already handed over stops with its successor, and refuses another
    // upgrade meanwhile.
    eventually("one process is in charge, or none is left", TIMEOUT, || {
        (process.generations().is_empty() || process.upgrade().is_ok()).then_some(())
    });
    match (process.generations().is_empty(), is_gateway) {
        (false, _) => {}
        (true, false) => site.agents[0].restart(),
        (true, true) => {
            site.kill_gateway();
            site.restart_gateway();
        }
    }
}

/// The log messages that show how far a handover has come.
pub(crate) const STEPS: [&str; 5] = [
    "new process has started",
    "received the old process's sockets",
    "released the state to the new process",
    "tunnel established",
    "handed over to the new process",
];

#[test]
fn kill_while_raft_changes_hands_leaves_one_owner() {
    let mut site = Site::with_agents(1);
    for kill_old in [false, true] {
        kill_during_upgrade(&mut site, false, kill_old, STEPS[2]);
        write_config(&site, &format!("after-{kill_old}"));
    }
    assert_eq!(site.status()["resources"].as_array().unwrap().len(), 2);
    assert_no_identity_event(&site);
}

#[test]
#[ignore = "needs root and iproute2"]
fn new_agent_keeps_targets_and_denied_names_during_a_dns_outage() {
    require(&[Requirement::Namespaces]);
    netns::run_isolated(|| {
        let mut site = Site::builder().start();
        let hosts = site.path("hosts");
        let config = site.path("agent.yaml");
        fs::write(&hosts, "127.0.0.2 db.corp\n127.0.0.3 vault.corp\n").unwrap();
        fs::write(&config, "egress: {allow: ['*'], deny: [vault.corp]}").unwrap();
        let args = ["--config", config.to_str().unwrap()];
        site.add_agent_in(&LaunchEnv::with_hosts_file(&hosts), "agent", &args);
        site.wait_for_members(1);

        target::echo_at(([127, 0, 0, 2], 5432).into());
        let vault = target::echo_at(([127, 0, 0, 3], 8200).into());
        let db = site.create_resource("db", "db.corp:5432");
        caller::open_echo(db).unwrap();

        // No name server is reachable from this namespace.
        fs::write(&hosts, "").unwrap();
        upgrade(&site.agents[0].process);
        wait_for_one_process(&site.agents[0].process);

        caller::open_echo(db).unwrap();
        assert!(caller::open_echo(site.create_resource("vault", vault)).is_err());
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn two_gateways_are_upgraded_with_forwarded_sessions() {
    let mut cluster = GatewayCluster::new(Postgres::start(&[]), 2, 0);
    cluster.site.add_agent("agent-1", &[]);
    cluster.site.wait_for_members(1);
    let site = &cluster.site;
    let other = &cluster.others[0].process;
    let direct = site.create_resource("echo", target::echo());
    let forwarded = SocketAddr::from(([127, 0, 0, 2], direct.port()));
    eventually("the second gateway forwards", TIMEOUT, || {
        caller::open_echo(forwarded).ok()
    });
    let loads = [direct, forwarded].map(|address| SessionLoad::opens(address, 1, LOAD_INTERVAL));
    let mut sessions = Vec::new();
    for process in [&site.gateway, other, &site.agents[0].process] {
        sessions.extend(
            [direct, forwarded]
                .into_iter()
                .flat_map(|address| open_sessions(address, 1)),
        );
        upgrade(process);
    }
    write_config(site, "later");
    eventually("the old process closes its ports", TIMEOUT, || {
        other
            .log()
            .contains("only finishing open sessions")
            .then_some(())
    });
    loads.into_iter().for_each(assert_no_failure);
    assert_working(&mut sessions);
    assert_no_identity_event(site);

    let terminate = [
        "sessions",
        "terminate",
        "--group",
        GROUP,
        "--resource",
        "echo",
    ];
    site.run(&terminate).assert_success();
    sessions
        .into_iter()
        .for_each(|session| caller::expect_reset(session, TIMEOUT));
    [&site.gateway, other]
        .into_iter()
        .for_each(wait_for_one_process);
}

/// The admin's connection stays with the old process for a while, but callers reach the new one.
#[test]
fn change_that_the_old_gateway_acknowledges_is_in_effect_at_the_new_one() {
    let site = Site::with_agents(1);
    let admin = site.admin_client();
    let set_access = |access: v1::CallerAccess| {
        let request = v1::Resource {
            group: GROUP.into(),
            name: "echo".into(),
            callers: access.into(),
            ..Default::default()
        };
        admin.call::<_, v1::Resource>("Resources/Update", request, TIMEOUT)
    };
    let echo = site.create_resource("echo", target::echo());

    for _ in 0..3 {
        eventually("the port is open", TIMEOUT, || {
            set_access(v1::CallerAccess::Open).ok()?;
            caller::open_echo(echo).ok()
        });

        upgrade(&site.gateway);
        eventually("the port is closed", TIMEOUT, || {
            set_access(v1::CallerAccess::Token).ok()
        });
        assert!(
            caller::open_echo(echo).is_err(),
            "a caller got in without a token"
        );
        wait_for_one_process(&site.gateway);
    }
}
