//! PostgreSQL callers that authenticate with SCRAM, and so never send their token.

use super::logins::{PASSWORD, World, read};

const WHO: &str = "SELECT usename, application_name FROM pg_stat_activity WHERE pid = pg_backend_pid()";

#[test]
#[ignore = "needs PostgreSQL"]
fn a_caller_proves_that_it_has_its_token() {
    let world = World::new(&[PASSWORD]);
    let ask = |token: &str, more: &str| read(&world.psql(token, more, WHO).output().unwrap());
    let strict = "user=scram.etl channel_binding=require";
    assert_eq!(ask(&world.token, strict).unwrap(), "app|psql (etl)");
    assert_eq!(ask(&world.token, "user=scram.etl channel_binding=disable").unwrap(), "app|psql (etl)");
    // Also through the gateway's main port, and by a hostname that has its own certificate.
    let port = world.site.listen().port();
    let own = format!("{strict} port={port}");
    assert_eq!(ask(&world.token, &own).unwrap(), "app|psql (etl)");
    let named = format!("{own} host=shop--site.db.example.com hostaddr=127.0.0.1");
    assert_eq!(ask(&world.token, &named).unwrap(), "app|psql (etl)");

    let said = ask(&world.token, "channel_binding=require").unwrap_err();
    assert!(said.contains("channel binding required"), "cleartext login has no channel binding: {said}");

    // The error does not reveal which caller names exist.
    let wrong = ask("wrn_unknown", strict).unwrap_err();
    assert!(wrong.contains("invalid caller name or token"), "{wrong}");
    assert_eq!(ask(&world.token, "user=scram.nobody channel_binding=require").unwrap_err(), wrong);

    let made = world.site.run(&["callers", "create", "scram.etl", "--allow", "site/shop"]);
    assert!(made.stderr.contains("name: must not start with `scram.`"), "{made:?}");

    let rotated = world.site.json(&["callers", "rotate", "etl"]);
    assert_eq!(ask(&world.token, strict).unwrap_err(), wrong);
    assert_eq!(ask(rotated["token"].as_str().unwrap(), strict).unwrap(), "app|psql (etl)");
    world.site.run(&["callers", "delete", "etl"]).ok();
    assert_eq!(ask(rotated["token"].as_str().unwrap(), strict).unwrap_err(), wrong);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn wrong_proofs_do_not_lock_out_a_valid_one() {
    let world = World::new(&[PASSWORD]);
    let ask = |token: &str| {
        read(&world.psql(token, "user=scram.etl channel_binding=require", WHO).output().unwrap())
    };
    for _ in 0..20 {
        assert!(ask("wrn_unknown").unwrap_err().contains("invalid caller name or token"));
    }
    assert_eq!(ask(&world.token).unwrap(), "app|psql (etl)");
}
