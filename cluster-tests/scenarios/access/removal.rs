//! Every way to remove access, against every entry point and resource type, on two gateways.

use std::time::{Duration, Instant};

use serde_json::json;
use warren_testkit::{GROUP, Process, Site, caller, eventually, faults::relay::CloseMode, target};

mod clients;

use crate::databases::postgres::{PASSWORD, PostgresFixture, stdout_or_stderr};
use clients::{Cell, Client, Fixture, ResourceType};

const TIMEOUT: Duration = Duration::from_secs(30);

/// One way to remove access.
struct Removal {
    name: &'static str,
    /// Whether it applies to the cell. The other cells must keep working.
    affects: fn(&Cell) -> bool,
    /// Part of the error that a client gets, if its protocol can carry one.
    reason: &'static str,
    remove: fn(&Fixture),
    restore: fn(&mut Fixture),
}

/// The state of the second gateway when access is removed at the first.
#[derive(Debug, Clone, Copy)]
struct SecondGateway {
    /// Its open sessions are in an old process.
    is_lingering: bool,
    /// It has lost the store, so all of its sessions end.
    is_isolated: bool,
    /// Stops it before it loses the store. It starts again after the removal.
    stop: Option<fn(&mut Process)>,
}

impl SecondGateway {
    const fn restarted_without_store(stop: fn(&mut Process)) -> Self {
        Self {
            is_lingering: false,
            is_isolated: true,
            stop: Some(stop),
        }
    }
}

fn stop_cleanly(gateway: &mut Process) {
    gateway.terminate();
    gateway.wait(TIMEOUT);
}

const fn always(_: &Cell) -> bool {
    true
}

fn removals() -> Vec<Removal> {
    let removal = |name,
                   affects: fn(&Cell) -> bool,
                   reason,
                   remove: fn(&Fixture),
                   restore: fn(&mut Fixture)| Removal {
        name,
        affects,
        reason,
        remove,
        restore,
    };
    vec![
        removal(
            "lock the callers",
            Cell::has_caller,
            "locked",
            |it| it.for_each_caller(&["lock", "caller"], &[]),
            |it| it.for_each_caller(&["unlock", "caller"], &[]),
        ),
        removal(
            "lock one resource",
            |cell| cell.kind == ResourceType::Postgres,
            "locked",
            |it| it.run(&["lock", "resource", "acme/plant/postgres"]),
            |it| it.run(&["unlock", "resource", "acme/plant/postgres"]),
        ),
        removal(
            "lock the group",
            always,
            "locked",
            |it| it.run(&["lock", "group", "acme/plant"]),
            |it| it.run(&["unlock", "group", "acme/plant"]),
        ),
        removal(
            "lock the customer",
            always,
            "locked",
            |it| it.run(&["lock", "customer", "acme"]),
            |it| it.run(&["unlock", "customer", "acme"]),
        ),
        removal(
            "narrow the source networks",
            always,
            // A port resets the connection before any handshake.
            "",
            |it| it.apply_config("192.0.2.0/24", json!({})),
            Fixture::reset_config,
        ),
        removal(
            "deny the destinations in the group's config",
            |cell| !cell.kind.is_local(),
            "denied by the group's config",
            |it| {
                it.apply_config(
                    "127.0.0.0/8",
                    json!({ "destinations": { "deny": ["127.0.0.0/8"] } }),
                )
            },
            Fixture::reset_config,
        ),
        removal(
            "tighten the site's egress policy",
            |cell| !cell.kind.is_local(),
            "egress policy",
            |it| it.reload_agent(json!({ "egress": { "allow": ["192.0.2.1:1"] } })),
            |it| it.reload_agent(json!({})),
        ),
        removal(
            "withdraw the site's secret",
            |cell| cell.kind.is_login(),
            "secret",
            |it| it.reload_agent(json!({ "secrets": {} })),
            |it| it.reload_agent(json!({})),
        ),
        removal(
            "withdraw the site's folders and commands",
            |cell| cell.kind.is_local(),
            "",
            |it| it.reload_agent(json!({ "folders": {}, "commands": {} })),
            |it| it.reload_agent(json!({})),
        ),
        removal(
            "pause the site",
            always,
            "paused",
            |it| it.run_at_agent("pause"),
            |it| it.run_at_agent("resume"),
        ),
        removal(
            "rotate the callers",
            Cell::has_caller,
            "token",
            |it| it.for_each_caller(&["callers", "rotate"], &[]),
            Fixture::replace_callers,
        ),
        removal(
            "remove the grants",
            Cell::has_caller,
            "not allowed",
            |it| it.for_each_caller(&["callers", "update"], &["--allow", "acme/plant/spare"]),
            Fixture::replace_callers,
        ),
        removal(
            "delete the callers",
            Cell::has_caller,
            "token",
            |it| it.for_each_caller(&["callers", "delete"], &[]),
            Fixture::replace_callers,
        ),
        removal(
            "delete one resource",
            |cell| cell.kind == ResourceType::Http,
            "",
            |it| it.run(&["resources", "delete", "http", "--group", "acme/plant"]),
            |it| {
                it.reset_config();
                it.replace_callers();
            },
        ),
        removal(
            "revoke the agent",
            always,
            "agent",
            |it| it.run(&["agents", "revoke", "plant-1", "--force"]),
            |_| {},
        ),
    ]
}

#[test(heavy)]
#[ignore = "needs curl, PostgreSQL, MariaDB, FreeTDS and OpenLDAP"]
fn removed_access_ends_open_sessions_and_refuses_new_ones() {
    run_matrix(|name| match name {
        "remove the grants" => SecondGateway::restarted_without_store(stop_cleanly),
        _ => SecondGateway {
            is_lingering: name == "delete the callers",
            is_isolated: name == "rotate the callers",
            stop: None,
        },
    });
}

mod manual {
    use super::{Process, SecondGateway, run_matrix, stop_cleanly};

    #[test(heavy)]
    #[ignore = "takes several minutes"]
    fn access_is_removed_at_a_lingering_gateway() {
        run_matrix(|_| SecondGateway {
            is_lingering: true,
            is_isolated: false,
            stop: None,
        });
    }

    #[test(heavy)]
    #[ignore = "takes several minutes"]
    fn access_is_removed_at_an_isolated_gateway() {
        run_matrix(|_| SecondGateway {
            is_lingering: false,
            is_isolated: true,
            stop: None,
        });
    }

    #[test(heavy)]
    #[ignore = "takes several minutes"]
    fn access_is_removed_at_a_lingering_isolated_gateway() {
        run_matrix(|_| SecondGateway {
            is_lingering: true,
            is_isolated: true,
            stop: None,
        });
    }

    #[test(heavy)]
    #[ignore = "takes several minutes"]
    fn access_is_removed_at_a_gateway_that_was_stopped_cleanly() {
        run_matrix(|_| SecondGateway::restarted_without_store(stop_cleanly));
    }

    #[test(heavy)]
    #[ignore = "takes several minutes"]
    fn access_is_removed_at_a_gateway_that_was_killed() {
        run_matrix(|_| SecondGateway::restarted_without_store(Process::kill));
    }
}

fn run_matrix(state_during: fn(&str) -> SecondGateway) {
    let mut fixture = Fixture::start();
    let other_customers = fixture.site().create_resource("echo", target::echo());
    let (mut bystander, _) = caller::open_echo(other_customers).unwrap();
    let mut open: Vec<Option<Client>> = Cell::all().map(|_| None).collect();
    let mut unexplained = Vec::new();
    for removal in removals() {
        fixture.fill_with_open_sessions(&mut open);
        let second = state_during(removal.name);
        if second.is_lingering {
            fixture.hot_restart_second();
        }
        if let Some(stop) = second.stop {
            stop(&mut fixture.second.process);
        }
        if second.is_isolated {
            fixture.store_relay.refuse_connections();
            fixture.store_relay.cut(CloseMode::Reset);
        }
        let is_isolated = |cell: &Cell| second.is_isolated && cell.gateway == 1;
        (removal.remove)(&fixture);
        let removed_at = Instant::now();
        if second.stop.is_some() {
            fixture.restart_second();
        }
        for (cell, client) in Cell::all()
            .zip(&mut open)
            .filter(|(cell, _)| (removal.affects)(cell) || is_isolated(cell))
        {
            let mut client = client.take().unwrap();
            eventually(&format!("{}: {cell:?} ends", removal.name), TIMEOUT, || {
                client.has_ended().then_some(())
            });
        }
        println!(
            "{}: all sessions ended after {:.2?}",
            removal.name,
            removed_at.elapsed()
        );
        eventually("the agent has closed them too", TIMEOUT, || {
            // The first gateway may have forwarded a session through the isolated one.
            for client in open.iter_mut().filter(|_| second.is_isolated) {
                client.take_if(Client::has_ended);
            }
            let remaining = open.iter().flatten().count();
            fixture.has_sessions(remaining).then_some(())
        });

        if second.is_isolated {
            eventually("it has drained", TIMEOUT, || {
                (!fixture.is_second_serving()).then_some(())
            });
        }
        for cell in Cell::all().filter(removal.affects) {
            let error = fixture
                .try_once(cell)
                .expect_err(&format!("{}: {cell:?} is refused", removal.name));
            if cell.can_carry_reason() && !is_isolated(&cell) && !error.contains(removal.reason) {
                unexplained.push(format!("{}: {cell:?}: {error}", removal.name));
            }
        }
        for (cell, client) in Cell::all().zip(&mut open) {
            assert!(
                client.as_mut().is_none_or(|client| !client.has_ended()),
                "{}: {cell:?} has ended",
                removal.name
            );
        }
        caller::round_trip(&mut bystander, removal.name.as_bytes()).unwrap();
        fixture.store_relay.heal();
        eventually("it is back", TIMEOUT, || {
            fixture.is_second_serving().then_some(())
        });
        (removal.restore)(&mut fixture);
    }
    assert!(unexplained.is_empty(), "{}", unexplained.join("\n"));
}

#[test]
fn target_change_reports_the_sessions_that_it_leaves_behind() {
    let site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    let (mut old, _) = caller::open_echo(echo).unwrap();
    let updated = site.run_json(&[
        "resources",
        "update",
        "echo",
        "--target",
        &target::echo().to_string(),
    ]);
    assert_eq!(updated["outdated_sessions"], 1, "{updated}");
    let (mut new, _) = caller::open_echo(echo).unwrap();

    let terminate = [
        "sessions",
        "terminate",
        "--group",
        GROUP,
        "--resource",
        "echo",
        "--outdated",
    ];
    assert_eq!(
        site.run_json(&[&terminate[..], &["--dry-run"]].concat())["count"],
        1
    );
    caller::round_trip(&mut old, b"still on the old target").unwrap();
    assert_eq!(site.run_json(&terminate)["count"], 1);
    caller::wait_for_close(&mut old, TIMEOUT).unwrap();
    caller::round_trip(&mut new, b"unaffected").unwrap();
}

#[test(quick)]
fn lock_needs_no_quorum_and_outlasts_a_restart() {
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    site.agents[..2]
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    let ((mut session, _), _) = eventually("the last agent serves", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    site.run(&["lock", "resource", "site/echo", "--reason", "incident"])
        .assert_success();
    caller::wait_for_close(&mut session, TIMEOUT).unwrap();
    site.kill_gateway();
    site.restart_gateway();
    eventually("the agent is back", TIMEOUT, || {
        (site.member(&site.agents[2].id)["tunnels"].as_u64()? > 0).then_some(())
    });
    assert!(caller::open_echo(echo).is_err());
    site.run(&["unlock", "resource", "site/echo"])
        .assert_success();
    eventually("the port serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    assert!(
        site.run_list(&["audit", "list", "--action", "locks"])
            .to_string()
            .contains("incident")
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn login_needs_a_caller_token_and_must_not_name_another_resource() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let group = fixture.site.status()["group_id"]
        .as_str()
        .unwrap()
        .to_owned();
    let log_in = |password: &str, resource: &str| {
        let user = format!("user={group}.{resource} dbname=shop");
        stdout_or_stderr(&fixture.psql(password, &user, "SELECT 1").output().unwrap())
    };
    assert_eq!(log_in(&fixture.token, "shop").unwrap(), "1");
    let error = log_in(&fixture.token, "other").unwrap_err();
    assert!(error.contains("wrong_resource"), "{error}");
    let error = log_in(&fixture.site.admin_token(), "shop").unwrap_err();
    assert!(error.contains("api_token_not_allowed"), "{error}");
}
