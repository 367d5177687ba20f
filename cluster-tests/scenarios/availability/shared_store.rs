//! Gateways that write to one PostgreSQL store at the same time, directly or through a pooler.

use std::{
    cell::Cell, collections::BTreeSet, io::Write, net::SocketAddr, sync::Barrier, thread,
    time::Duration,
};

use warren_api::v1;
use warren_testkit::{
    Deployment, GROUP, PgBouncer, Postgres, caller, eventually, ports,
    rpc::{RpcClient, RpcError, admin::EmptyResponse},
    target,
};

const TIMEOUT: Duration = Duration::from_secs(60);
const WRITERS: usize = 12;

/// Runs `write` for each writer at the same moment, spread over the gateways. Returns the successes,
/// and checks that every failure has one of the `reasons`.
fn race<T: Send>(
    deployment: &Deployment,
    token: &str,
    reasons: &[&str],
    write: impl Fn(&RpcClient, usize) -> Result<T, RpcError> + Sync,
) -> Vec<T> {
    let start = &Barrier::new(WRITERS);
    let write = &write;
    let results: Vec<_> = thread::scope(|scope| {
        let spawn = |number| {
            let api = deployment.client(number, token);
            // This opens the connection.
            api.call::<_, EmptyResponse>("Groups/List", v1::ListGroupsRequest::default(), TIMEOUT)
                .unwrap();
            scope.spawn(move || {
                start.wait();
                write(&api, number)
            })
        };
        let writers: Vec<_> = (0..WRITERS).map(spawn).collect();
        writers
            .into_iter()
            .map(|writer| writer.join().unwrap())
            .collect()
    });
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert!(reasons.contains(&error.reason()), "{error:?}");
    }
    results.into_iter().flatten().collect()
}

fn create_group(api: &RpcClient, name: String) -> Result<EmptyResponse, RpcError> {
    let request = v1::CreateGroupRequest {
        name,
        ..Default::default()
    };
    api.call("Groups/Create", request, TIMEOUT)
}

#[test]
#[ignore = "needs PostgreSQL"]
fn racing_writers_never_share_a_name_or_exceed_a_quota() {
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let deployment = &Deployment::start(&store, 3, "quotas: {groups: 3, callers: 4}");
    let site = &deployment.site;
    let admin = &site.admin_token();
    for round in 0..3 {
        let customer = &format!("customer-{round}");
        let exists = &["customer_exists", "group_exists", "caller_exists"];
        let customers = race(deployment, admin, exists, |api, _| {
            let request = v1::CreateCustomerRequest {
                name: customer.clone(),
                ..Default::default()
            };
            api.call::<_, EmptyResponse>("Customers/Create", request, TIMEOUT)
        });
        let groups = race(deployment, admin, exists, |api, _| {
            create_group(api, format!("group-{round}"))
        });
        let callers = race(deployment, admin, exists, |api, _| {
            api.create_caller(&format!("caller-{round}"), "site/*", None, false)
        });
        assert_eq!([customers.len(), groups.len(), callers.len()], [1; 3]);

        let user = site.run_json(&[
            "users",
            "create",
            "ann",
            "--role",
            "admin",
            "--customer",
            customer,
        ]);
        let user = user["token"].as_str().unwrap();
        let exceeded = &["quota_exceeded"];
        let groups = race(deployment, user, exceeded, |api, number| {
            create_group(api, format!("plant-{number}")).map(|_| format!("plant-{number}/*"))
        });
        let callers = race(deployment, user, exceeded, |api, number| {
            api.create_caller(&format!("job-{number}"), &groups[0], None, false)
        });
        assert_eq!([groups.len(), callers.len()], [3, 4]);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn racing_writers_never_share_a_port() {
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let [dedicated, listed] = [8; 2].map(ports::reserve_range);
    let config = format!("ingress: {{dedicated_ports: {dedicated}, ports: {listed}}}");
    let mut deployment = Deployment::start(&store, 3, &config);
    deployment.site.add_agent("agent", &[]);
    deployment.site.wait_for_members(1);
    let deployment = &deployment;
    let site = &deployment.site;
    let admin = &site.admin_token();
    site.create_token_resource("echo", target::echo());

    let lost = &["no_port_available", "revision_conflict"];
    let leased = race(deployment, admin, lost, |api, number| {
        let lease = api.create_lease(&format!("lease-{number}"), "site/echo")?;
        Ok(u16::try_from(lease.endpoints[0].port).unwrap())
    });
    assert!(leased.len() > 1, "{leased:?}");
    assert_eq!(
        BTreeSet::from_iter(&leased).len(),
        leased.len(),
        "{leased:?}"
    );
    for port in leased {
        for gateway in 0..3 {
            let address = Deployment::port_address(gateway, port);
            eventually("the port is served", TIMEOUT, || {
                caller::open_echo(address).ok()
            });
        }
    }

    // Each gateway can bind the same port, because each has its own address.
    for number in 0..WRITERS {
        create_group(&site.admin_client(), format!("group-{number}")).unwrap();
    }
    let taken = race(
        deployment,
        admin,
        &["address_in_use", "revision_conflict"],
        |api, number| {
            let resource = v1::Resource {
                group: format!("group-{number}"),
                name: "db".to_owned(),
                target: Some("db.internal:5432".to_owned()),
                listen: Some(format!(":{}", usize::from(listed.low) + number % 2)),
                ..Default::default()
            };
            let created: v1::Resource = api.call("Resources/Create", resource, TIMEOUT)?;
            Ok(created
                .listen
                .unwrap()
                .parse::<SocketAddr>()
                .unwrap()
                .port())
        },
    );
    assert_eq!(
        (taken.len(), BTreeSet::from_iter(&taken).len()),
        (2, 2),
        "{taken:?}"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_serves_a_port_that_it_has_lost_to_a_peer() {
    let postgres = Postgres::start(&["max_prepared_transactions=1"]);
    let range = ports::reserve_range(1);
    let config = format!("ingress: {{dedicated_ports: {range}}}");
    let mut deployment = Deployment::start(&postgres.url("postgres"), 2, &config);
    deployment.site.add_agent("agent", &[]);
    deployment.site.wait_for_members(1);
    let deployment = &deployment;
    let admin = &deployment.site.admin_token();
    deployment
        .site
        .create_token_resource("echo", target::echo());
    let lease = |gateway, name| {
        let api = deployment.client(gateway, admin);
        api.create_lease(name, "site/echo")
    };
    // The request for this name waits for the open transaction, after it has reserved the port.
    postgres.sql(
        "BEGIN; INSERT INTO callers (id, sort_key, name, allowed_resources, created_s, token_hash) \
         VALUES ('', '', 'lease-slow', '', 0, ''); PREPARE TRANSACTION 'held'",
    );
    let port = Deployment::port_address(0, range.low);

    thread::scope(|scope| {
        let slow = scope.spawn(|| lease(0, "lease-slow"));
        eventually("the port is reserved", TIMEOUT, || {
            caller::connect(port).ok()
        });
        lease(1, "lease-fast").unwrap();
        caller::open_echo(port).unwrap();
        postgres.sql("ROLLBACK PREPARED 'held'");
        slow.join().unwrap().unwrap_err();
    });
    caller::open_echo(port).unwrap();
}

#[test]
#[ignore = "needs PostgreSQL and PgBouncer"]
fn gateways_work_through_pgbouncer_and_outlast_a_restart_of_the_store() {
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
    // The password "secret", hashed with one iteration instead of 4,096. On a busy machine, a debug
    // build cannot finish those for a whole pool within the connect timeout.
    let verifier = "SCRAM-SHA-256$1:c2FsdA==$wN56iZgRmJc8bLR+mwOwuVJuCvu3CIrVguKdgdp7J6s=:\
                    ywJYVz0nm/y3tcyI3qXB89hBjaX1PJEJLUzrN3+/5aM=";
    let pooler = PgBouncer::start(&postgres, "warren", verifier);
    let store = format!(
        "postgres://warren@{}/postgres?sslmode=disable",
        pooler.address()
    );
    let mut password = tempfile::NamedTempFile::new().unwrap();
    password.write_all(b"secret").unwrap();
    let config = format!("store_password_file: {}", password.path().display());
    let mut deployment = Deployment::start(&store, 2, &config);
    deployment.site.add_agent("agent", &[]);
    deployment.site.wait_for_members(1);
    deployment
        .site
        .create_token_resource("echo", target::echo());
    let api = deployment.client(1, &deployment.site.admin_token());
    let attempts = Cell::new(0);
    let lease = || {
        // An attempt that fails may have used its name.
        let name = || format!("lease-{}", attempts.replace(attempts.get() + 1));
        let create = || api.create_lease(&name(), &format!("{GROUP}/echo")).ok();
        let (lease, _) = eventually("the lease is created", TIMEOUT, create);
        u16::try_from(lease.endpoints[0].port).unwrap()
    };
    let assert_served = |port| {
        for gateway in 0..2 {
            let address = Deployment::port_address(gateway, port);
            eventually("the port is served", TIMEOUT, || {
                caller::open_echo(address).ok()
            });
        }
    };
    let second = &mut deployment.others[0].process;
    let mut count_unconfirmed = || second.metric("warren_gateway_unconfirmed_changes_total", "");
    let (before, _) = eventually("a peer opens a port before the response", TIMEOUT, || {
        let unconfirmed = count_unconfirmed();
        let port = lease();
        let is_open = caller::connect(Deployment::port_address(0, port)).is_ok();
        (is_open && count_unconfirmed() == unconfirmed).then_some(port)
    });
    assert_served(before);

    let gateway = &mut deployment.site.gateway;
    let mut count_errors = || gateway.metric("warren_gateway_store_errors_total", "unavailable");
    let errors = count_errors();
    postgres.stop();
    eventually("the failures are counted", TIMEOUT, || {
        (count_errors() > errors).then_some(())
    });
    assert_served(before);
    postgres.launch();
    assert_served(lease());
}
