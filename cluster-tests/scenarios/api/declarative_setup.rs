//! `warren apply`, and the setup file that a gateway applies by itself.

use std::{
    fs,
    net::SocketAddr,
    process::Command,
    time::{Duration, SystemTime},
};

use aws_lc_rs::digest::{SHA256, digest};
use serde_json::Value;
use warren_testkit::{CliOutput, ExtraGateway, GROUP, Postgres, Site, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(30);
const CALLER_TOKEN: &str = "wrn_0123456789abcdef0123456789abcdef";

fn apply(site: &Site, document: &str, flags: &[&str]) -> CliOutput {
    let file = site.path("setup.yaml");
    fs::write(&file, document).unwrap();
    let args = [&["apply", "-f", file.to_str().unwrap()], flags].concat();
    site.run_with_env(&args, &[("ETL_TOKEN", CALLER_TOKEN)])
}

/// Returns each change as `ACTION KIND NAME`, followed by `pending` if it is.
fn list_changes(output: CliOutput) -> Vec<String> {
    let report = output.assert_success().try_json().unwrap();
    let describe = |change: &Value| {
        let words = ["action", "kind", "name"].map(|key| change[key].as_str().unwrap());
        words.join(" ")
            + if change["pending"] == true {
                " pending"
            } else {
                ""
            }
    };
    report["changes"]
        .as_array()
        .unwrap()
        .iter()
        .map(describe)
        .collect()
}

fn list_names(site: &Site, kind: &str) -> Vec<String> {
    let all = site.run_list(&[kind, "list"]);
    all.as_array()
        .unwrap()
        .iter()
        .map(|one| one["name"].as_str().unwrap().to_owned())
        .collect()
}

fn find_listen_address(site: &Site, resource: &str) -> Option<SocketAddr> {
    let all = site.api.try_list("resources")?;
    all.as_array()?.iter().find(|one| one["name"] == resource)?["listen"]
        .as_str()?
        .parse()
        .ok()
}

#[test(quick)]
fn document_is_applied_before_and_after_the_first_agent_joins() {
    // The ports of a group without agents refuse connections after this timeout.
    let mut site = Site::builder()
        .gateway_config("agent_wait_timeout: 1m")
        .start();
    let echo = target::echo();
    let created = site.create_resource("created", echo);
    let document = format!(
        "customers: [acme]\n\
         groups:\n  acme/plant:\n  site:\n    resources:\n      \
         db: {{target: '{echo}', listen: 0}}\n      \
         closed: {{target: '{echo}', listen: 0, allowed_networks: [192.0.2.1]}}\n\
         callers:\n  etl: {{allow: [site/db], token: {{env: ETL_TOKEN}}}}\n"
    );
    let expected = [
        "create customer acme",
        "create group acme/plant",
        "create resource site/closed pending",
        "create resource site/db pending",
        "create caller etl",
    ];
    assert_eq!(
        list_changes(apply(&site, &document, &["--dry-run"])),
        expected
    );
    assert_eq!(
        (
            list_names(&site, "customers").len(),
            list_names(&site, "resources").len()
        ),
        (0, 1)
    );
    assert_eq!(list_changes(apply(&site, &document, &[])), expected);
    assert_eq!(list_changes(apply(&site, &document, &[])), [""; 0]);
    let as_caller = site.run_with_env(&["whoami"], &[("WARREN_TOKEN", CALLER_TOKEN)]);
    assert!(
        as_caller.stderr.contains("caller tokens cannot"),
        "{as_caller:?}"
    );

    // This caller waits for an agent while the gateway knows nothing about the resource's access
    // rules.
    let [db, closed] = ["db", "closed"].map(|name| find_listen_address(&site, name).unwrap());
    let mut early = caller::connect(closed).unwrap();
    site.add_agent("agent-1", &[]);
    for address in [db, created] {
        eventually("the declared port serves", TIMEOUT, || {
            caller::open_echo(address).ok()
        });
    }
    assert!(
        caller::round_trip(&mut early, b"x").is_err(),
        "a caller from another network got through"
    );
    assert_eq!(list_changes(apply(&site, &document, &[])), [""; 0]);

    let invalid = format!(
        "customers: [zulu]\ngroups:\n  site:\n    resources:\n      \
         a: {{tarket: 'x:1', target: 'x:1'}}\n      \
         b: {{target: 'x:1', listen: '{echo}'}}\n      \
         c: {{target: 'x:1', listen: '{created}'}}\n  nobody/site: {{}}\n\
         callers:\n  one: {{allow: [site/nothing]}}\n  two: {{allow: [site/a], token: {{file: missing}}}}\n"
    );
    let rejected = apply(&site, &invalid, &[]);
    assert_eq!(rejected.code, 2, "{rejected:?}");
    for line in [5, 6, 7, 8, 10, 11] {
        assert!(
            rejected.stderr.contains(&format!("line {line}: ")),
            "line {line}: {rejected:?}"
        );
    }
    assert_eq!(list_names(&site, "customers"), ["acme"]);
    let truncated = apply(&site, "groups:\n", &[]);
    assert!(
        truncated.code == 2 && truncated.stderr.contains("empty"),
        "{truncated:?}"
    );

    let check = || apply(&site, &document, &["--dry-run", "--exit-code"]).code;
    assert_eq!(check(), 0);
    let edited = site.run(&[
        "resources",
        "update",
        "db",
        "--group",
        GROUP,
        "--description",
        "x",
    ]);
    assert!(edited.stderr.contains("setup.yaml`"), "{edited:?}");
    assert_eq!(check(), 5);

    let renamed = format!(
        "groups: {{site: {{resources: {{orders: {{target: '{echo}', listen: '{db}'}}}}}}}}"
    );
    let expected = [
        "delete caller etl",
        "delete resource site/closed",
        "delete resource site/db",
        "create resource site/orders",
        "delete group acme/plant",
        "delete customer acme",
    ];
    assert_eq!(list_changes(apply(&site, &renamed, &[])), expected);
    assert_eq!(
        list_changes(apply(&site, &renamed, &["--prune"])),
        ["delete resource site/created"]
    );
    eventually("the renamed resource has the port", TIMEOUT, || {
        caller::open_echo(db).ok()
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateways_apply_their_file_and_follow_its_changes() {
    let postgres = Postgres::start(&[]);
    let dir = tempfile::tempdir().unwrap();
    let echo = target::echo();
    let [file, key] =
        ["setup.yaml", "operator.key"].map(|name| dir.path().join(name).display().to_string());
    let write = |document: &str| {
        fs::write(dir.path().join("new"), document).unwrap();
        fs::rename(dir.path().join("new"), &file).unwrap();
    };
    write("groups: {site: {resources: {db: {}}}}");
    fs::write(dir.path().join("token"), format!("{CALLER_TOKEN}\n")).unwrap();
    let store = postgres.create_database("warren");
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        &key,
        "--apply",
        &file,
    ];
    let mut site = Site::builder().gateway_args(&shared).start();
    let other = ExtraGateway::start(&site, 2, &shared);
    site.add_agent("agent-1", &[]);
    let metrics = site.gateway.address("metrics").to_string();
    let has_failed = || site.status().to_string().contains("apply_failed");
    eventually("the invalid file is reported", TIMEOUT, || {
        has_failed().then_some(())
    });
    let probe = || {
        let hash = digest(&SHA256, &fs::read(&file).unwrap());
        let hash = hash
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<Vec<_>>()
            .concat();
        site.run_text(&["probe", "--metrics", &metrics, "--setup-sha256", &hash])
    };
    let failed = probe();
    assert!(
        failed.code == 1 && failed.stderr.contains("groups.site.resources.db.target"),
        "{failed:?}"
    );

    write(&format!(
        "groups: {{new: {{}}, site: {{resources: {{db: {{target: '{echo}'}}}}}}}}\n\
         callers: {{etl: {{allow: ['site/*'], token: {{file: token}}}}}}"
    ));
    eventually("the probe reports the new version", TIMEOUT, || {
        (probe().code == 0).then_some(())
    });
    eventually("both gateways have applied the file", TIMEOUT, || {
        [&site.gateway, &other.process]
            .iter()
            .all(|it| it.log().contains("setup file applied"))
            .then_some(())
    });
    eventually("the resource serves", TIMEOUT, || {
        caller::open_echo(find_listen_address(&site, "db")?).ok()
    });
    assert_eq!(list_names(&site, "groups"), ["new", GROUP]);
    assert_eq!(list_names(&site, "callers"), ["etl"]);
    assert!(!has_failed());

    // A rollback counts as a new version, although the file has its old time.
    fs::write(dir.path().join("old"), "groups: {site: {}}").unwrap();
    let old = fs::File::open(dir.path().join("old")).unwrap();
    old.set_modified(SystemTime::now() - Duration::from_hours(1))
        .unwrap();
    fs::rename(dir.path().join("old"), &file).unwrap();
    eventually("the removed caller and group are gone", TIMEOUT, || {
        (list_names(&site, "callers").is_empty() && list_names(&site, "groups") == [GROUP])
            .then_some(())
    });
    eventually("the probe reports that version", TIMEOUT, || {
        (probe().code == 0).then_some(())
    });

    // The second gateway has no tunnel, so the first one commits the change. `apply` waits for that
    // only if the store lists the agent as connected.
    eventually(
        "the first gateway has published its tunnel",
        TIMEOUT,
        || {
            let query = [
                "-X",
                &postgres.url("warren"),
                "-c",
                "SELECT agent FROM connected_agents",
            ];
            let output = Command::new(postgres.tool_path("psql"))
                .args(query)
                .output()
                .unwrap();
            String::from_utf8_lossy(&output.stdout)
                .contains(&site.agents[0].id)
                .then_some(())
        },
    );
    let document =
        format!("owner: cli\ngroups: {{site: {{resources: {{web: {{target: '{echo}'}}}}}}}}");
    assert_eq!(
        list_changes(apply(&site, &document, &["--api", &other.url])),
        ["create resource site/web"]
    );
    assert_eq!(
        list_changes(apply(&site, &document, &["--api", &other.url])),
        [""; 0]
    );
}

#[test]
fn port_quota_of_the_whole_document_is_checked_before_anything_changes() {
    let range = warren_testkit::ports::reserve_range(20);
    let site = Site::builder()
        .gateway_config(&format!("ingress: {{ports: {range}}}"))
        .start();

    site.run_json(&["customers", "create", "acme"]);
    let user = site.run_json(&[
        "users",
        "create",
        "ann",
        "--role",
        "admin",
        "--customer",
        "acme",
    ]);
    let as_tenant = ["--token", user["token"].as_str().unwrap()];
    // Each group fits in the quota by itself. A customer may have four fifths of the range.
    let resources: Vec<_> = (0..10)
        .map(|index| format!("r{index}: {{target: 'x:1', listen: 0}}"))
        .collect();
    let group = format!("{{resources: {{{}}}}}", resources.join(", "));
    let rejected = apply(
        &site,
        &format!("groups: {{one: {group}, two: {group}}}"),
        &as_tenant,
    );
    assert!(
        rejected.code == 2 && rejected.stderr.contains("quota"),
        "{rejected:?}"
    );
    assert_eq!(list_names(&site, "groups"), [GROUP]);
}
