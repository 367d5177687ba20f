//! The agent asks PostgreSQL to probe its sessions, so that the server notices a dead agent.

use std::{fs, process::Command};

use warren_testkit::{PgBouncer, Postgres, Site};

use super::postgres::{PASSWORD, PostgresFixture, stdout_or_stderr};

#[test]
#[ignore = "needs PostgreSQL"]
fn sessions_get_keepalives_unless_the_client_has_chosen_its_own() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let show_with = |extra| {
        let sql = "SELECT name, setting FROM pg_settings \
                   WHERE name LIKE 'tcp%' AND source = 'client' ORDER BY name";
        stdout_or_stderr(&fixture.psql(&fixture.token, extra, sql).output().unwrap())
    };

    assert_eq!(
        show_with("").unwrap(),
        "tcp_keepalives_count|8\ntcp_keepalives_idle|10\ntcp_keepalives_interval|5"
    );
    assert_eq!(
        show_with("options=-ctcp_keepalives_idle=600").unwrap(),
        "tcp_keepalives_idle|600"
    );

    // A setting of the caller's that the server refuses does not turn them off for others.
    let error = show_with("options=-cno_such_setting=1").unwrap_err();
    assert!(error.contains("no_such_setting"), "{error}");
    assert_eq!(fixture.query("SHOW tcp_keepalives_idle"), "10");
}

/// Starts a site with a resource for `pooler`. Returns the site, and a function that runs psql with
/// some options and a query.
pub(super) fn site_with_pooler(
    database: &Postgres,
    pooler: &PgBouncer,
) -> (Site, impl Fn(&str, &str) -> Result<String, String>) {
    let mut site = Site::builder().start();
    let [secret, config] = ["secret", "agent.yaml"].map(|name| site.path(name));
    let source = format!(
        "source: 'file:{}', for: '{}'",
        secret.display(),
        pooler.address()
    );
    fs::write(&secret, PASSWORD).unwrap();
    fs::write(&config, format!("secrets: {{shop: {{{source}}}}}")).unwrap();
    site.add_agent("agent", &["--config", config.to_str().unwrap()]);
    site.wait_for_members(1);

    let login = "user=app,password=secret:shop,database=postgres";
    let address = site.create_resource_with("shop", pooler.address(), &["--postgres", login]);
    let caller = site.run_json(&["callers", "create", "etl", "--allow", "site/shop"]);

    let psql = database.tool_path("psql");
    let query = move |options: &str, sql: &str| {
        let mut psql = Command::new(&psql);
        psql.env("PGPASSWORD", caller["token"].as_str().unwrap())
            .args(["-X", "-At", "-c", sql])
            .arg(format!("host=127.0.0.1 port={} {options}", address.port()));
        stdout_or_stderr(&psql.output().unwrap())
    };
    (site, query)
}

#[test]
#[ignore = "needs PostgreSQL and PgBouncer"]
fn pooler_that_refuses_keepalives_is_asked_once() {
    let database = Postgres::start(&["listen_addresses=127.0.0.1"]);
    database.sql("CREATE ROLE app LOGIN");
    let pooler = PgBouncer::start(&database, "app", PASSWORD);
    let (_site, query) = site_with_pooler(&database, &pooler);

    for _ in 0..3 {
        assert_eq!(query("user=etl", "SELECT 1").unwrap(), "1");
    }

    let log = pooler.log();
    let refusals = log.matches("pooler error: unsupported startup parameter");
    assert_eq!(refusals.count(), 1, "{log}");
}
