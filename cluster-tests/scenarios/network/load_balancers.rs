//! Three gateways behind real load balancers.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use warren_testkit::{
    ExtraGateway, LaunchEnv, Postgres, Process, Site, assert_holds, caller, eventually, http,
    ports,
    servers::load_balancer::{LoadBalancer, Program},
    target,
};

use crate::network::{
    middleboxes::{
        CLIENT_ADDRESS, GATEWAY_FLAGS, assert_client_address_is_recorded, terminating_config,
        write_certificates,
    },
    trusted_proxies::connect_from,
};

const TIMEOUT: Duration = Duration::from_secs(40);
/// Holds the token of `warren connect`, in the site's directory.
const TOKEN_FILE: &str = "connect.token";

/// Gateways that share a store. The first one is the site's.
struct Replicas {
    site: Site,
    others: Vec<ExtraGateway>,
    /// Where agents and `warren connect` reach the load balancer.
    front: SocketAddr,
    _postgres: Postgres,
}

/// An agent and `warren connect` behind the load balancer, with open sessions.
struct Clients {
    connect: Process,
    /// The resource's port at each gateway, and then the port of `warren connect`.
    ports: Vec<SocketAddr>,
    sessions: Vec<(SocketAddr, TcpStream)>,
}

impl Replicas {
    fn start(flags: &[&str]) -> Self {
        let postgres = Postgres::start(&[]);
        let store = postgres.create_database("warren");
        let key = postgres.data_dir().with_file_name("operator.key");
        let shared = [
            &[
                "--store",
                &store,
                "--operator-key-file",
                key.to_str().unwrap(),
            ],
            flags,
        ]
        .concat();
        let site = Site::builder().gateway_args(&shared).start();
        let others = (2..=3)
            .map(|number| ExtraGateway::start(&site, number, &shared))
            .collect();
        Self {
            site,
            others,
            front: ports::reserve(),
            _postgres: postgres,
        }
    }

    /// An address from each gateway's ready file.
    fn addresses(&mut self, name: &str) -> Vec<SocketAddr> {
        let others = self.others.iter_mut().map(|other| &mut other.process);
        [&mut self.site.gateway]
            .into_iter()
            .chain(others)
            .map(|gateway| gateway.address(name))
            .collect()
    }

    /// A config that picks one of `gateways` at random, and cuts every connection at a reload.
    fn haproxy_config(&self, gateways: &[SocketAddr]) -> String {
        let mut config = format!(
            "global\n hard-stop-after 100ms\nlisten warren\n mode tcp\n timeout connect 5s\n timeout client 1m\n \
             timeout server 1m\n bind {}\n balance hash rand\n",
            self.front
        );
        for gateway in gateways {
            config.push_str(&format!(" server gw{} {gateway}\n", gateway.port()));
        }
        config
    }

    fn start_haproxy(&self, gateways: &[SocketAddr]) -> LoadBalancer {
        LoadBalancer::start(
            Program::Haproxy,
            &self.site.path("haproxy"),
            &self.haproxy_config(gateways),
            self.front,
        )
    }

    fn start_clients(&mut self) -> Clients {
        self.start_clients_at(format!("https://{}", self.front), self.site.ca_path())
    }

    fn start_clients_at(&mut self, url: String, ca: String) -> Clients {
        let site = &mut self.site;
        let env = [
            ("WARREN_URL", url.clone()),
            ("REGISTRATION_JWT", site.create_token(&[])),
            ("WARREN_CA", ca.clone()),
            ("NAME", "agent".to_owned()),
            (
                "WARREN_DATA_DIR",
                site.path("agent").join("data").display().to_string(),
            ),
            ("WARREN_PEER_LISTEN", "127.0.0.1:0".to_owned()),
        ];
        let mut agent = site.launch_agent("agent", vec!["agent".to_owned()], &env);
        agent.process.wait_ready();
        site.agents.push(agent);
        site.wait_for_members(1);
        // Without a host, each gateway listens on its own address.
        let echo = target::echo().to_string();
        let created = site.run_json(&[
            "resources",
            "create",
            "echo",
            "--group",
            "site",
            "--target",
            &echo,
            "--listen",
            "0",
        ]);
        let port = created["listen"]
            .as_str()
            .unwrap()
            .rsplit(':')
            .next()
            .unwrap()
            .parse::<u16>()
            .unwrap();
        let created = site.run_json(&["callers", "create", "app", "--allow", "site/echo"]);
        fs::write(site.path(TOKEN_FILE), created["token"].as_str().unwrap()).unwrap();
        let token = format!("@{}", site.path(TOKEN_FILE).display());
        let args = [
            "connect",
            "--api",
            &url,
            "--ca",
            &ca,
            "--token",
            &token,
            "site/echo",
            "--listen=0",
        ];
        let mut connect = Process::start(
            "connect",
            &site.path("connect"),
            &args.map(String::from),
            &LaunchEnv::default(),
        );
        let mut ports: Vec<_> = (1..=3)
            .map(|number| SocketAddr::from(([127, 0, 0, number], port)))
            .collect();
        ports.push(
            connect.wait_ready()["endpoints"][0]["listen"]
                .as_str()
                .unwrap()
                .parse()
                .unwrap(),
        );
        Clients {
            connect,
            ports,
            sessions: Vec::new(),
        }
    }
}

impl Clients {
    /// Opens one more session at every port, runs `cut`, and checks that no session so far is lost.
    fn survive(&mut self, description: &str, cut: impl FnOnce()) {
        for &port in &self.ports {
            let (opened, _) = eventually(&format!("a session at {port}"), TIMEOUT, || {
                caller::open_echo(port).ok()
            });
            // Resuming can take several redials, each with a backoff of a few seconds.
            opened.0.set_read_timeout(Some(TIMEOUT)).unwrap();
            self.sessions.push((port, opened.0));
        }
        let losses = || self.connect.log().matches("Lost the connection").count();
        let before = losses();
        cut();
        eventually("the tunnels are cut", TIMEOUT, || {
            (losses() > before).then_some(())
        });
        let mut lost = Vec::new();
        for (index, (port, session)) in self.sessions.iter_mut().enumerate() {
            if let Err(error) = caller::round_trip(session, &caller::pattern(4_096)) {
                lost.push(format!("session {index} at {port}: {error}"));
            }
        }
        assert!(
            lost.is_empty(),
            "{description} (ports {:?}):\n{}",
            self.ports,
            lost.join("\n")
        );
    }
}

/// Returns the first code block under a heading of the guide.
pub(crate) fn documented_config(heading: &str) -> &'static str {
    let guide = include_str!("../../../docs/guides/load-balancers.md");
    let block = guide
        .split_once(&format!("### {heading}\n"))
        .unwrap()
        .1
        .split("```")
        .nth(1)
        .unwrap();
    block.split_once('\n').unwrap().1
}

/// Like a balancer that hashes the source address and has changed its mapping.
#[test]
#[ignore = "needs PostgreSQL and HAProxy"]
fn sessions_resume_when_the_balancer_only_picks_another_gateway() {
    let mut replicas = Replicas::start(&[]);
    let gateways = replicas.addresses("listen");
    let balancer = replicas.start_haproxy(&gateways[..1]);
    let mut clients = replicas.start_clients();
    for picked in [&gateways[1..2], &gateways[2..], &gateways[..]] {
        clients.survive(&format!("moved to {picked:?}"), || {
            balancer.reload(&replicas.haproxy_config(picked))
        });
    }
}

#[test]
#[ignore = "needs PostgreSQL and HAProxy"]
fn resumed_session_at_the_previous_gateway_survives_a_token_change() {
    let mut replicas = Replicas::start(&[]);
    let gateways = replicas.addresses("listen");
    let balancer = replicas.start_haproxy(&gateways[..1]);
    let mut clients = replicas.start_clients();
    let site = &replicas.site;
    // While the first gateway does not respond, the main tunnel settles at the second one.
    clients.survive("the first gateway was paused", || {
        site.gateway.freeze();
        balancer.reload(&replicas.haproxy_config(&gateways[1..2]));
        eventually("the main tunnel has moved", TIMEOUT, || {
            fs::read_to_string(site.path("connect/log"))
                .unwrap()
                .contains("Reconnected")
                .then_some(())
        });
        site.gateway.thaw();
    });

    let created = site.run_json(&["callers", "create", "next", "--allow", "site/echo"]);
    fs::write(site.path(TOKEN_FILE), created["token"].as_str().unwrap()).unwrap();
    eventually("both tunnels have the new token", TIMEOUT, || {
        (clients
            .connect
            .log()
            .matches("Switched to the new token")
            .count()
            >= 2)
            .then_some(())
    });
    site.run(&["callers", "delete", "app"]).assert_success();
    let (_, session) = clients.sessions.last_mut().unwrap();
    assert_holds(
        "the session outlives the old token",
        Duration::from_secs(2),
        || caller::round_trip(session, b"still here").is_ok(),
    );
}

#[test]
#[ignore = "needs PostgreSQL and HAProxy"]
fn no_session_is_lost_in_repeated_reloads_and_tunnels_spread() {
    let mut replicas = Replicas::start(&[]);
    let gateways = replicas.addresses("listen");
    let balancer = replicas.start_haproxy(&gateways);
    let mut clients = replicas.start_clients();
    for reload in 1..=5 {
        clients.survive(&format!("reload {reload}"), || {
            balancer.reload(&replicas.haproxy_config(&gateways))
        });
    }
    clients.sessions.clear();
    let metrics = replicas.addresses("metrics");
    eventually(
        "two tunnels remain, at different gateways",
        Duration::from_secs(300),
        || {
            let count = |address: &SocketAddr| {
                http::sum_samples(&http::metrics(*address), "warren_gateway_tunnels", "")
            };
            let mut tunnels: Vec<_> = metrics.iter().map(count).collect();
            tunnels.sort_by(f64::total_cmp);
            (tunnels == [0.0, 1.0, 1.0]).then_some(())
        },
    );
}

#[test]
#[ignore = "needs PostgreSQL, HAProxy, nginx and Traefik"]
fn documented_passthrough_configs_keep_sessions_and_addresses() {
    for (heading, program) in [
        ("HAProxy", Program::Haproxy),
        ("nginx", Program::Nginx),
        ("Traefik", Program::Traefik),
    ] {
        let mut replicas = Replicas::start(&["--trusted-proxy", "127.0.0.1"]);
        let listen = replicas.addresses("listen");
        let metrics = replicas.addresses("metrics");
        let front = replicas.front;
        let orders = ports::reserve();
        let port = ports::reserve().port();
        let mut config = documented_config(heading).replace("10.0.2.5:443", &front.to_string());
        config = config.replace("10.0.2.5:20001", &orders.to_string());
        // These gateways have different main ports.
        config = config.replace("port: 8443", &format!("port: {port}"));
        for (number, (listen, metrics)) in (1..).zip(listen.iter().zip(&metrics)) {
            config = config
                .replace(&format!("10.0.1.1{number}:8443"), &listen.to_string())
                .replace(
                    &format!("10.0.1.1{number}:20001"),
                    &format!("127.0.0.{number}:{port}"),
                )
                .replacen("port 9100", &format!("port {}", metrics.port()), 1);
        }
        let args =
            (program == Program::Traefik).then(|| format!("--entrypoints.orders.address={orders}"));
        let dir = replicas.site.path("balancer");
        let mut balancer =
            LoadBalancer::start_with_args(program, &dir, &config, front, args.as_slice());
        let mut clients = replicas.start_clients();
        clients.survive(heading, || balancer.restart());

        let site = &replicas.site;
        let listen = port.to_string();
        let create = [
            "resources",
            "create",
            "orders",
            "--group",
            "site",
            "--listen",
            &listen,
            "--target",
        ];
        let greeter = target::greeter("hello").to_string();
        site.run_json(&[&create[..], &[greeter.as_str(), "--callers", "127.0.0.77"]].concat());
        let greeting = |source: &str| {
            std::io::read_to_string(connect_from(source, orders)).unwrap_or_default()
        };
        for _ in 0..6 {
            eventually(heading, TIMEOUT, || {
                greeting("127.0.0.77").starts_with("hello").then_some(())
            });
            assert_eq!(greeting("127.0.0.78"), "", "{heading}");
        }
        eventually(heading, TIMEOUT, || {
            caller::verify_echo(clients.ports[3], 1 << 20).ok()
        });
    }
}

#[test]
#[ignore = "needs PostgreSQL, HAProxy, nginx, Traefik and Caddy"]
fn documented_terminating_configs_keep_sessions_and_addresses() {
    for (name, program) in [
        ("HAProxy", Program::Haproxy),
        ("nginx", Program::Nginx),
        ("Traefik", Program::Traefik),
        ("Caddy", Program::Caddy),
    ] {
        let mut replicas = Replicas::start(GATEWAY_FLAGS);
        let gateways = replicas.addresses("listen");
        let front = replicas.front;
        let nat = ports::reserve();
        let ca = write_certificates(&replicas.site);
        let config = terminating_config(&replicas.site, name, front, &gateways);
        let mut balancer =
            LoadBalancer::start(program, &replicas.site.path("balancer"), &config, front);
        // Gives the clients an address that differs from the load balancer's.
        let config =
            format!("listen nat\n bind {nat}\n server front {front} source {CLIENT_ADDRESS}\n");
        let _nat = LoadBalancer::start(Program::Haproxy, &replicas.site.path("nat"), &config, nat);
        let url = format!("wss://{nat}");
        let mut clients = replicas.start_clients_at(url.clone(), ca.clone());
        clients.survive(name, || balancer.restart());
        caller::verify_echo(clients.ports[3], 4 << 20).unwrap();
        assert_client_address_is_recorded(
            &replicas.site,
            &[("WARREN_API", &url), ("WARREN_CA", &ca)],
        );
    }
}
