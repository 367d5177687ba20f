//! The limits that a secret's policy puts on its account.

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    time::Duration,
};

use warren_api::v1::SetSecretRequest;
use warren_core::secret_policy::SecretPolicy;
use warren_identity::SiteKey;
use warren_protocols::mysql;
use warren_testkit::{GROUP, Site, caller, eventually, servers::http_app};

use crate::{
    access::{connect::ConnectJob, site_audit_log},
    databases::{
        mysql::MysqlFixture,
        postgres::{PASSWORD, PostgresFixture, stdout_or_stderr},
    },
    resources::http_resources::curl,
};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "needs curl"]
fn http_secret_is_sent_only_with_listed_methods_and_paths() {
    let mut site = Site::builder().start();
    let key = site.site_key();
    site.add_agent("agent", &["--site-key", &key]);
    site.wait_for_members(1);
    let app = http_app::mirror().to_string();
    let set_secret = |limits: &[&str]| {
        site.set_secret(
            "key",
            "hunter2",
            &[&["--for", &app, "--min-tls", "none"], limits].concat(),
        )
        .assert_success();
    };
    set_secret(&["--method", "GET", "--path", "/orders"]);
    let web = site.create_resource_with("web", &app, &["--http", "bearer=secret:key"]);
    let is_sent = |path: &str| {
        curl(
            &site,
            &[
                "--path-as-is",
                "--oauth2-bearer",
                &site.admin_token(),
                &format!("https://{web}{path}"),
            ],
        )
        .contains("hunter2")
    };
    assert!(is_sent("/orders/7"));
    assert!(
        !["/admin", "/orders2", "/orders/../admin"]
            .into_iter()
            .any(is_sent)
    );
    set_secret(&["--method", "PUT"]);
    eventually("GET is refused", TIMEOUT, || {
        (!is_sent("/orders/7")).then_some(())
    });
    eventually("the site's log has the refusals", TIMEOUT, || {
        let refusals = site_audit_log::search(&site, &["--event", "secret_refused"]);
        ["path", "method"]
            .iter()
            .all(|rule| refusals.iter().any(|entry| entry["rule"] == *rule))
            .then_some(())
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn cloud_cannot_log_in_as_an_unlisted_user() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let site = &fixture.site;
    fixture.database.sql(&format!(
        "CREATE ROLE dba LOGIN SUPERUSER PASSWORD '{PASSWORD}'"
    ));
    let login = "user=dba,password=secret:shop,database=shop";
    site.run_json(&[
        "resources",
        "update",
        "shop",
        "--group",
        GROUP,
        "--postgres",
        login,
    ]);
    assert_eq!(fixture.query("SELECT current_user"), "dba");

    let file = site.path("agent-0.yaml");
    fs::write(
        &file,
        fs::read_to_string(&file)
            .unwrap()
            .replace("source:", "users: [app], source:"),
    )
    .unwrap();
    site.agents[0].process.send_sighup();
    let (error, _) = eventually("the login is refused", TIMEOUT, || {
        stdout_or_stderr(
            &fixture
                .psql(&fixture.token, "", "SELECT 1")
                .output()
                .unwrap(),
        )
        .err()
    });
    assert!(error.contains("user"), "{error}");
    site.run_json(&[
        "resources",
        "update",
        "shop",
        "--group",
        GROUP,
        "--postgres",
        &login.replace("dba", "app"),
    ]);
    eventually("the listed user logs in", TIMEOUT, || {
        stdout_or_stderr(
            &fixture
                .psql(&fixture.token, "", "SELECT 1")
                .output()
                .unwrap(),
        )
        .ok()
    });
}

#[test]
fn replaced_value_cannot_bring_back_its_policy() {
    let mut site = Site::builder().start();
    let key = site.site_key();
    site.add_agent("agent", &["--site-key", &key]);
    site.wait_for_members(1);
    let path = format!("{}/key", site.status()["group_id"].as_str().unwrap());
    let site_key = SiteKey::from_text(&fs::read_to_string(key).unwrap()).unwrap();
    let seal = |policy: &str| {
        let policy = SecretPolicy::from_json(policy.as_bytes()).unwrap();
        site_key.public().seal(&path, b"hunter2", &policy).unwrap()
    };
    let set = |sealed: &str| {
        let request = SetSecretRequest {
            group: GROUP.into(),
            name: "key".into(),
            sealed_value: sealed.into(),
        };
        site.admin_client()
            .call::<_, ()>("Secrets/Set", request, TIMEOUT)
            .map_err(|error| error.to_string())
    };
    let wide = seal(r#"{"for":["*.corp:5432"],"use":["database"]}"#);
    set(&wide).unwrap();
    set(&wide).unwrap();
    set(&seal(r#"{"for":["db.corp:5432"],"use":["database"]}"#)).unwrap();
    assert!(
        set(&wide)
            .unwrap_err()
            .contains("replaced or deleted before")
    );
}

#[test]
#[ignore = "needs MariaDB"]
fn mysql_session_cannot_change_its_user() {
    const OK: u8 = 0;
    const AUTH_SWITCH: u8 = 0xfe;
    let fixture = MysqlFixture::new(&[PASSWORD]);
    fixture.database.sql("CREATE USER dba@'%'");
    let job = ConnectJob::start(
        &fixture.site,
        &fixture.site.url(),
        &fixture.token,
        &["shop"],
    );
    let socket = caller::connect(job.port(0)).unwrap();
    let read_packet = || {
        let mut header = [0; 4];
        (&socket).read_exact(&mut header).unwrap();
        let mut payload = vec![0; usize::from(u16::from_le_bytes([header[0], header[1]]))];
        (&socket).read_exact(&mut payload).unwrap();
        payload
    };
    let exchange = |sequence, payload: &[u8]| {
        (&socket)
            .write_all(&mysql::encode(sequence, payload))
            .unwrap();
        read_packet()
    };
    read_packet();
    // CLIENT_LONG_PASSWORD, CLIENT_PROTOCOL_41 and CLIENT_SECURE_CONNECTION, a packet size, and a
    // character set.
    let response = [&b"\x01\x82\0\0\0\0\0\x01\x21"[..], &[0; 23], b"etl\0\0"].concat();
    assert_eq!(exchange(1, &response)[0], AUTH_SWITCH);
    assert_eq!(exchange(3, b"")[0], OK);

    let error = String::from_utf8_lossy(&exchange(0, b"\x11dba\0\0\0")).into_owned();
    assert!(
        error.contains("does not allow changing the user"),
        "{error}"
    );
    assert_eq!(exchange(0, b"\x03DO 1")[0], OK, "the session goes on");

    // The agent takes what follows sequence number 255 for part of an upload, and relies on the
    // server to check that.
    (&socket)
        .write_all(
            &[
                mysql::encode(255, b"\x03DO 1"),
                mysql::encode(0, b"\x11dba\0\0\0"),
            ]
            .concat(),
        )
        .unwrap();
    let mut rest = Vec::new();
    let end = (&socket)
        .read_to_end(&mut rest)
        .map_err(|error| error.kind());
    assert!(
        matches!(end, Ok(_) | Err(ErrorKind::ConnectionReset)),
        "{end:?}: {rest:?}"
    );
}
