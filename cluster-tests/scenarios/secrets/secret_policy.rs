//! An operator reconfigures resources to obtain the site's secrets, and the agent enforces each
//! secret's policy.

use std::{
    fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::mpsc::{Receiver, Sender, channel},
    thread,
    time::Duration,
};

use warren_testkit::{
    Site, eventually, http,
    requirements::{Requirement, require},
    servers::http_app,
};

use crate::resources::http_resources::{create_caller_token, curl};

const CANARY: &str = "canary-5f0c1e";
const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
#[ignore = "needs curl"]
fn secrets_are_used_only_as_their_policies_allow() {
    require(&[Requirement::Program("curl")]);
    let mut site = Site::builder().start();
    let app = http_app::mirror();
    let (cleartext, cleartext_received) = start_fake_postgres(b"\0\0\0\x03");
    let (md5, md5_received) = start_fake_postgres(b"\0\0\0\x05salt");
    let (scram, scram_received) = start_fake_postgres(b"\0\0\0\x0aSCRAM-SHA-256\0\0");
    let value = site.path("value");
    let key = site.path("key");
    let config = site.path("agent.yaml");
    fs::write(&value, CANARY).unwrap();
    // A key that lost its line breaks, as in an environment variable.
    fs::write(
        &key,
        format!("-----BEGIN PRIVATE KEY----- {CANARY} -----END PRIVATE KEY----- x"),
    )
    .unwrap();
    let value = value.display();
    let key = key.display();
    let write_config = |erp_server: &str| {
        let secrets = format!(
            "secrets:
  erp: {{source: 'file:{value}', for: ['{erp_server}'], min_tls: none}}
  strict: {{source: 'file:{value}', for: ['{app}']}}
  db: {{source: 'file:{value}', for: ['{cleartext}', '{md5}', '{scram}']}}
  legacy: {{source: 'file:{value}', for: ['{md5}'], allow_weak_auth: true}}
  key: {{source: 'file:{key}', for: ['{app}'], use: [ca-bundle]}}
"
        );
        fs::write(&config, secrets).unwrap();
    };
    write_config(&app.to_string());
    site.add_agent("agent-1", &["--config", config.to_str().unwrap()]);
    site.wait_for_members(1);

    let cases = [
        (
            app,
            "--http",
            "bearer=secret:db",
            "does not list this server",
        ),
        (
            app,
            "--http",
            "header=X-Request-Id,value=secret:erp",
            "does not allow this use",
        ),
        (
            app,
            "--http",
            "host=other.example,bearer=secret:erp",
            "does not list this virtual host",
        ),
        (
            app,
            "--http",
            "host=localhost.,bearer=secret:erp",
            "does not list this virtual host",
        ),
        (
            app,
            "--http",
            "host=127.0.0.1:1,bearer=secret:erp",
            "does not list this virtual host",
        ),
        (app, "--http", "bearer=secret:strict", "requires TLS"),
        (app, "--http", "tls=ca:key", "contains a private key"),
        (
            md5,
            "--postgres",
            "user=u,password=secret:erp,tls=off",
            "does not list this server",
        ),
        (
            md5,
            "--mysql",
            "user=u,password=secret:erp,tls=off",
            "does not list this server",
        ),
        (
            md5,
            "--postgres",
            "user=u,password=secret:db,tls=off",
            "weak authentication method",
        ),
        (
            scram,
            "--postgres",
            "user=u,password=secret:db,tls=off",
            "weak authentication method",
        ),
        (
            cleartext,
            "--postgres",
            "user=u,password=secret:db",
            "requires TLS",
        ),
    ];
    for (number, (target, kind, settings, rule)) in cases.into_iter().enumerate() {
        let name = format!("case-{number}");
        site.create_resource_with(&name, target, &[kind, settings]);
        let tested = site.run(&["resources", "test", &name]).stdout;
        assert!(
            tested.contains("secret_not_allowed") && tested.contains(rule),
            "{settings}: {tested}"
        );
    }
    for received in [&cleartext_received, &md5_received, &scram_received] {
        assert_eq!(received.try_iter().collect::<Vec<_>>(), [""; 0]);
    }
    let metrics = http::metrics(site.agents[0].process.address("metrics"));
    assert!(
        http::sum_samples(
            &metrics,
            "warren_agent_secret_refusals_total",
            "rule=\"weak_auth\""
        ) >= 2.0
    );
    eventually("the resource's status names the rule", TIMEOUT, || {
        site.resource("case-1")["problems"]
            .to_string()
            .contains("this use")
            .then_some(())
    });

    site.create_resource_with(
        "legacy",
        md5,
        &["--postgres", "user=u,password=secret:legacy,tls=off"],
    );
    assert!(
        md5_received
            .recv_timeout(TIMEOUT)
            .unwrap()
            .starts_with("md5"),
        "the site can allow MD5"
    );

    let allowed = site.create_resource_with("erp", app, &["--http", "bearer=secret:erp"]);
    let preserving = site.create_resource_with(
        "keep",
        app,
        &["--http", "preserve_host=on,bearer=secret:erp"],
    );
    let token = format!(
        "Authorization: Bearer {}",
        create_caller_token(&site, "etl", "site/*")
    );
    let url = format!("https://{allowed}/");
    let posted = curl(&site, &["-H", &token, "-d", "x", &url]);
    assert!(
        posted.contains(CANARY) && posted.contains("\r\nConnection: close\r\n"),
        "{posted}"
    );
    let by_name = curl(
        &site,
        &[
            "-H",
            &token,
            &format!("https://localhost:{}/", preserving.port()),
        ],
    );
    assert!(
        by_name.contains("secret_not_allowed") && !by_name.contains(CANARY),
        "{by_name}"
    );

    // The agent has a pooled connection to the application by now.
    assert!(curl(&site, &["-H", &token, &url]).contains(CANARY));
    write_config("other.corp:443");
    site.agents[0].process.send_sighup();
    eventually("the new policy takes effect", TIMEOUT, || {
        curl(&site, &["-H", &token, &url])
            .contains("is not allowed to be sent to")
            .then_some(())
    });

    let log = site
        .run(&["agents", "logs", "agent-1"])
        .assert_success()
        .stdout;
    let as_decimal = format!("{:?}", CANARY.as_bytes());
    assert!(
        !log.contains(CANARY) && !log.contains(as_decimal.trim_matches(['[', ']'])),
        "{log}"
    );
}

/// A PostgreSQL server without TLS that sends this authentication request, and uses one SCRAM
/// iteration. Reports each message that is derived from a password.
fn start_fake_postgres(request: &'static [u8]) -> (SocketAddr, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, receiver) = channel();
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let sender = sender.clone();
            thread::spawn(move || authenticate(socket, request, &sender));
        }
    });
    (address, receiver)
}

fn authenticate(
    mut socket: TcpStream,
    request: &[u8],
    received: &Sender<String>,
) -> io::Result<()> {
    // An SSLRequest has a body of 4 bytes.
    while read_body(&mut socket)?.len() == 4 {
        socket.write_all(b"N")?;
    }
    let mut request = request.to_vec();
    loop {
        let length = u32::try_from(request.len() + 4)
            .map_err(io::Error::other)?
            .to_be_bytes();
        socket.write_all(&[&b"R"[..], &length, &request].concat())?;
        socket.read_exact(&mut [0])?;
        let message = String::from_utf8_lossy(&read_body(&mut socket)?).into_owned();
        let Some((_, nonce)) = message.split_once("n=,r=") else {
            return received.send(message).map_err(io::Error::other);
        };
        request = format!("\0\0\0\x0br={nonce}x,s=AAAA,i=1").into_bytes();
    }
}

fn read_body(socket: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let mut body = vec![0; u32::from_be_bytes(length).saturating_sub(4) as usize];
    socket.read_exact(&mut body)?;
    Ok(body)
}
