//! Starts this version on the data directories that each release wrote.
//!
//! Agent certificates last 90 days at most. So that the archive never expires, libfaketime sets the
//! clock to a fixed date, both when the archive is recorded and when it is restored.

use std::{fs, process::Command};

use serde_json::{Value, json};
use warren_testkit::{
    CliOutput, GROUP, Postgres, caller, eventually, poll_until, ports,
    requirements::{Requirement, require},
    servers::http_app,
    target,
};

use super::{
    ADVICE, ReleaseFixtures,
    cluster::{FixedCluster, TIMEOUT, address},
};

const ARCHIVE: &str = "cluster.tar.gz";
/// 2025-01-01T00:00:00Z, in Unix seconds.
const RECORD_TIME: i64 = 1_735_689_600;
const RESTORE_TIME: i64 = RECORD_TIME + 3_600;

/// The fixtures fix the ports, so only the test that has claimed this one may use the others.
const CLAIM_PORT: u16 = 19000;
const ECHO_TARGET_PORT: u16 = 19001;
const HTTP_TARGET_PORT: u16 = 19002;
const ECHO_PORT: u16 = 19011;
const HTTP_PORT: u16 = 19012;

/// CLI output that must survive an upgrade.
struct View {
    command: &'static str,
    /// A JSON pointer into the output.
    pointer: &'static str,
    /// The fields to compare in each item of a list, or all fields if empty.
    fields: &'static [&'static str],
}

const VIEWS: &[View] = &[
    View {
        command: "config get --group site",
        pointer: "",
        fields: &[],
    },
    View {
        command: "config history --group site",
        pointer: "/entries",
        fields: &["revision", "author", "create_time"],
    },
    View {
        command: "resources list --group site",
        pointer: "/resources",
        fields: &["name", "listen", "revision"],
    },
    View {
        command: "secrets list --group site",
        pointer: "/secrets",
        fields: &[],
    },
    View {
        command: "groups status site",
        pointer: "/members",
        fields: &["id", "weight", "tier"],
    },
    View {
        command: "agents list",
        pointer: "/agents",
        fields: &["id", "name", "enroll_time", "certificate_expire_time"],
    },
    View {
        command: "tokens list --group site",
        pointer: "/tokens",
        fields: &["id", "uses", "expire_time"],
    },
    View {
        command: "callers list",
        pointer: "/callers",
        fields: &[],
    },
    View {
        command: "users list",
        pointer: "/users",
        fields: &[],
    },
    View {
        command: "customers list",
        pointer: "/customers",
        fields: &[],
    },
    View {
        command: "audit list",
        pointer: "/entries",
        fields: &[],
    },
];

#[test]
#[ignore = "needs libfaketime and curl"]
fn cluster_resumes_from_sqlite_store() {
    prepare();
    for release in ReleaseFixtures::all() {
        let mut cluster = restore(&release);
        cluster.start_gateway(&[]);
        verify(cluster, &release);
    }
}

#[test]
#[ignore = "needs libfaketime, curl and PostgreSQL"]
fn cluster_resumes_from_postgres_store() {
    prepare();
    for release in ReleaseFixtures::all() {
        let mut cluster = restore(&release);
        let postgres = Postgres::start(&[]);
        fs::remove_file(cluster.path("gateway/data/gateway.db")).unwrap();
        postgres.sql(&fs::read_to_string(cluster.path("postgres.sql")).unwrap());
        let key = cluster.path("gateway/data/operator.key");
        cluster.start_gateway(&[
            "--store",
            &postgres.url("postgres"),
            "--operator-key-file",
            &key,
        ]);
        verify(cluster, &release);
    }
}

/// Reserves the cluster's addresses, starts the targets and, when re-pinning, records the archive.
fn prepare() {
    require(&[Requirement::FakeTime, Requirement::Program("curl")]);
    ports::claim(address(CLAIM_PORT).parse().unwrap());
    target::echo_at(address(ECHO_TARGET_PORT).parse().unwrap());
    http_app::mirror_at(address(HTTP_TARGET_PORT).parse().unwrap());
    if let Some(release) = ReleaseFixtures::to_repin() {
        record(&release);
    }
}

fn restore(release: &ReleaseFixtures) -> FixedCluster {
    eprintln!("restoring {}", release.version);
    let cluster = FixedCluster::new(RESTORE_TIME);
    let mut tar = Command::new("tar");
    run(tar.arg("-xzf").arg(release.path(ARCHIVE)).args([
        "--no-same-owner",
        "-C",
        &cluster.path(""),
    ]));
    cluster
}

/// Starts the restored agents, and checks that the cluster has kept its state and still works.
fn verify(mut cluster: FixedCluster, release: &ReleaseFixtures) {
    let expected: Value =
        serde_json::from_slice(&fs::read(cluster.path("expected.json")).unwrap()).unwrap();
    for number in 1..=3 {
        cluster.start_agent(number, &[]);
    }
    cluster.wait_for_members(3);

    for view in VIEWS {
        let stored = &expected["views"][view.command];
        // The view is newer than the release.
        if stored.is_null() && !release.is_current() {
            continue;
        }
        let mut current = Value::Null;
        let unchanged = poll_until(TIMEOUT, || {
            current = view.read(&cluster);
            is_subset(stored, &current).then_some(())
        });
        assert!(
            unchanged.is_some(),
            "`{}` was {stored:#} and is {current:#}; {ADVICE}",
            view.command
        );
    }
    assert_eq!(
        cluster.run("agents list")["agents"][2]["status"],
        "disabled"
    );
    assert_eq!(cluster.run("agents list")["agents"][3]["status"], "revoked");

    eventually("a TCP session is carried", TIMEOUT, || {
        caller::verify_echo(address(ECHO_PORT).parse().unwrap(), 100_000).ok()
    });
    // By curl's clock, the gateway's certificate has expired. The CLI has already verified it.
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--insecure",
        "--noproxy",
        "*",
        &format!("https://{}/", address(HTTP_PORT)),
    ]);
    curl.args([
        "--oauth2-bearer",
        expected["caller_token"].as_str().unwrap(),
    ]);
    eventually(
        "the caller's token is accepted and the sealed secret is sent",
        TIMEOUT,
        || {
            let request = CliOutput::from(curl.output().unwrap()).stdout;
            // app:hunter2
            request
                .contains("Authorization: Basic YXBwOmh1bnRlcjI=")
                .then_some(())
        },
    );

    // The restored log accepts writes, and the restored keys can sign tokens and certificates.
    cluster.run("config rollback 1 --group site");
    cluster.enroll_agent(5);
    cluster.wait_for_members(4);
}

/// Runs a cluster of this version through every kind of change, stops it, and replaces the archive.
fn record(release: &ReleaseFixtures) {
    let mut cluster = FixedCluster::new(RECORD_TIME);
    cluster.start_gateway(&[]);
    let key = cluster.write(
        "site.key",
        cluster.run("site-key new")["key"].as_str().unwrap(),
    );
    cluster.run(&format!("groups create {GROUP}"));
    for number in 1..=4 {
        cluster.enroll_agent(number);
    }
    cluster.wait_for_members(4);
    cluster.run("agents revoke agent-4");
    cluster.wait_for_members(3);

    let echo = address(ECHO_TARGET_PORT);
    let http = address(HTTP_TARGET_PORT);
    let secret = cluster.write("secret", "hunter2");
    let login = "user=app,password=secret:shop";
    cluster.run(&format!(
        "secrets set shop --group site --from-file {secret} --site-key {key} --for {http} --min-tls none"
    ));
    for (name, port, flags) in [
        (
            "echo",
            ECHO_PORT,
            format!("--target {echo} --policy round_robin --description example"),
        ),
        ("shop", HTTP_PORT, format!("--target {http} --http {login}")),
        (
            "orders",
            19013,
            format!("--target {http} --health-check off --postgres {login},database=orders"),
        ),
        (
            "stock",
            19014,
            format!("--target {http} --health-check off --mysql {login}"),
        ),
        (
            "ledger",
            19015,
            format!("--target {http} --health-check off --sqlserver {login}"),
        ),
        (
            "deleted",
            19016,
            format!("--target {echo} --callers 10.1.0.0/16"),
        ),
    ] {
        cluster.run(&format!(
            "resources create {name} --group site --listen {} {flags}",
            address(port)
        ));
    }
    cluster.run("resources update echo --group site --health-check 30s");
    cluster.run("resources delete deleted --group site");
    let original = cluster.run("config get --group site");
    let edited = cluster.write(
        "config.json",
        &original["config"].to_string().replace("example", "edited"),
    );
    cluster.run(&format!("config set --group site --file {edited}"));
    cluster.run(&format!(
        "config rollback {} --group site",
        original["revision"]
    ));
    cluster.run("agents weight agent-1 50");
    cluster.run("agents tier agent-2 1");
    cluster.run("agents disable agent-3");
    cluster.run("users create viewer --group site");
    cluster.run("customers create acme");
    let caller = cluster.run("callers create etl --allow site/shop");
    cluster.wait_for_members(3);

    let views: Value = VIEWS
        .iter()
        .map(|view| (view.command, view.read(&cluster)))
        .collect();
    let expected = json!({ "views": views, "caller_token": caller["token"] });
    cluster.write("expected.json", &format!("{expected:#}\n"));
    cluster.stop();
    cluster.write("postgres.sql", &dump_as_postgres(&cluster));

    let mut tar = Command::new("tar");
    tar.arg("-czf").arg(release.path(ARCHIVE)).args([
        "--owner=0",
        "--group=0",
        "-C",
        &cluster.path(""),
    ]);
    tar.args([
        "gateway/data",
        "agent-1/data",
        "agent-2/data",
        "agent-3/data",
    ]);
    run(tar.args(["site.key", "postgres.sql", "expected.json"]));
}

/// Copies the stopped gateway's store to PostgreSQL, and returns a dump of that database.
fn dump_as_postgres(cluster: &FixedCluster) -> String {
    let postgres = Postgres::start(&[]);
    let url = postgres.url("postgres");
    let export = cluster.path("export.jsonl");
    let data = cluster.path("gateway/data");
    let key = cluster.path("gateway/data/operator.key");
    let gateway = ["gateway", "--data-dir", &data, "--operator-key-file", &key];
    run(cluster.warren().args(gateway).args(["--export", &export]));
    run(cluster
        .warren()
        .args(gateway)
        .args(["--store", &url, "--import", &export]));
    let dump =
        run(Command::new(postgres.tool_path("pg_dump")).args(["--inserts", "--no-owner", &url]));
    // Other versions of PostgreSQL may not know these psql commands and settings.
    let is_portable = |line: &&str| !line.starts_with('\\') && !line.starts_with("SET ");
    dump.split_inclusive('\n').filter(is_portable).collect()
}

impl View {
    fn read(&self, cluster: &FixedCluster) -> Value {
        let mut value = cluster
            .run(self.command)
            .pointer(self.pointer)
            .unwrap()
            .clone();
        // Unpacking the fixture is a restore.
        if let Some(items) = value.as_array_mut() {
            items.retain(|item| item["action"] != "store.restore-detected");
        }
        if !self.fields.is_empty() {
            for item in value.as_array_mut().unwrap() {
                let item = item.as_object_mut().unwrap();
                item.retain(|field, _| self.fields.contains(&field.as_str()));
                assert_eq!(
                    item.len(),
                    self.fields.len(),
                    "`{}` lacks a field: {item:?}",
                    self.command
                );
            }
        }
        value
    }
}

/// Whether `current` equals `stored`, apart from object fields that only `current` has.
fn is_subset(stored: &Value, current: &Value) -> bool {
    match (stored, current) {
        (Value::Object(fields), Value::Object(_)) => fields
            .iter()
            .all(|(name, value)| is_subset(value, &current[name])),
        (Value::Array(stored), Value::Array(current)) => {
            stored.len() == current.len()
                && stored
                    .iter()
                    .zip(current)
                    .all(|(stored, current)| is_subset(stored, current))
        }
        _ => stored == current,
    }
}

/// Runs a command that must succeed, and returns its standard output.
fn run(command: &mut Command) -> String {
    CliOutput::from(command.output().unwrap())
        .assert_success()
        .stdout
}
