//! PostgreSQL callers that authenticate with SCRAM, and so never send their token.

use crate::databases::postgres::{PASSWORD, PostgresFixture, stdout_or_stderr};

const IDENTITY_QUERY: &str =
    "SELECT usename, application_name FROM pg_stat_activity WHERE pid = pg_backend_pid()";

#[test]
#[ignore = "needs PostgreSQL"]
fn caller_authenticates_with_scram() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let query = |token: &str, extra: &str| {
        stdout_or_stderr(&fixture.psql(token, extra, IDENTITY_QUERY).output().unwrap())
    };
    let strict = "user=scram.etl channel_binding=require";
    assert_eq!(query(&fixture.token, strict).unwrap(), "app|psql (etl)");
    assert_eq!(
        query(&fixture.token, "user=scram.etl channel_binding=disable").unwrap(),
        "app|psql (etl)"
    );
    // Also through the gateway's main port, and by a hostname that has its own certificate.
    let port = fixture.site.listen_addr().port();
    let main_port = format!("{strict} port={port}");
    assert_eq!(query(&fixture.token, &main_port).unwrap(), "app|psql (etl)");
    let named = format!("{main_port} host=shop--site.db.example.com hostaddr=127.0.0.1");
    assert_eq!(query(&fixture.token, &named).unwrap(), "app|psql (etl)");

    // A lease has a verifier only if it is for PostgreSQL.
    let api = fixture.site.admin_client();
    let lease = api.create_lease("run-1", "site/shop").unwrap();
    let login = format!("user=scram.run-1 port={}", lease.endpoints[0].port);
    assert_eq!(query(&lease.token, &login).unwrap(), "app|psql (run-1)");

    let error = query(&fixture.token, "channel_binding=require").unwrap_err();
    assert!(
        error.contains("channel binding required"),
        "cleartext login has no channel binding: {error}"
    );

    // The error does not reveal which caller names exist.
    let wrong = query("wrn_unknown", strict).unwrap_err();
    assert!(wrong.contains("invalid caller name or token"), "{wrong}");
    assert_eq!(
        query(&fixture.token, "user=scram.nobody channel_binding=require").unwrap_err(),
        wrong
    );

    let created = fixture
        .site
        .run(&["callers", "create", "scram.etl", "--allow", "site/shop"]);
    assert!(
        created
            .stderr
            .contains("name: must not start with `scram.`"),
        "{created:?}"
    );

    let rotated = fixture.site.run_json(&["callers", "rotate", "etl"]);
    assert_eq!(query(&fixture.token, strict).unwrap_err(), wrong);
    assert_eq!(
        query(rotated["token"].as_str().unwrap(), strict).unwrap(),
        "app|psql (etl)"
    );
    fixture
        .site
        .run(&["callers", "delete", "etl"])
        .assert_success();
    assert_eq!(
        query(rotated["token"].as_str().unwrap(), strict).unwrap_err(),
        wrong
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn invalid_scram_proofs_do_not_lock_out_valid_caller() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let query = |token: &str| {
        stdout_or_stderr(
            &fixture
                .psql(
                    token,
                    "user=scram.etl channel_binding=require",
                    IDENTITY_QUERY,
                )
                .output()
                .unwrap(),
        )
    };
    for _ in 0..20 {
        assert!(
            query("wrn_unknown")
                .unwrap_err()
                .contains("invalid caller name or token")
        );
    }
    assert_eq!(query(&fixture.token).unwrap(), "app|psql (etl)");
}
