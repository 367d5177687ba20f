//! HTTP resources whose target uses a private CA and requests a client certificate.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use rcgen::{CertifiedKey, KeyPair, generate_simple_self_signed};
use rustls::{
    RootCertStore, ServerConfig, ServerConnection, StreamOwned, crypto::aws_lc_rs,
    server::WebPkiClientVerifier,
};
use warren_testkit::{
    Site, eventually,
    requirements::{Requirement, require},
};

use super::http_resources::{create_caller_token, curl};

#[test]
#[ignore = "needs curl"]
fn client_certificate_is_sent_only_where_policy_and_resource_allow() {
    require(&[Requirement::Program("curl")]);
    let mut site = Site::builder().start();
    let key = site.site_key();
    site.add_agent("agent-1", &["--site-key", &key]);
    site.wait_for_members(1);
    let [server, certificate] =
        ["erp.corp", "site"].map(|name| generate_simple_self_signed([name.into()]).unwrap());
    let target = start_mtls_server(&server, &certificate).to_string();
    let set = |name: &str, text: &str, server: &str| {
        site.set_secret(name, text, &["--for", server, "--virtual-host", "erp.corp"])
            .assert_success();
    };
    let key_pair_pem = certificate.cert.pem() + &certificate.signing_key.serialize_pem();
    set("ca", &server.cert.pem(), &target);
    set("own", &key_pair_pem, &target);
    set(
        "mixed",
        &(certificate.cert.pem() + &server.signing_key.serialize_pem()),
        &target,
    );
    let resource = |name: &str, extra: &str| {
        let http = format!("tls=ca:ca,host=erp.corp{extra}");
        format!(
            "https://{}/",
            site.create_resource_with(name, &target, &["--http", &http])
        )
    };
    let login = format!("etl:{}", create_caller_token(&site, "etl", "site/*"));
    let expect_response = |url: &str, expected: &str| {
        eventually(expected, Duration::from_secs(20), || {
            curl(&site, &["-u", &login, url])
                .contains(expected)
                .then_some(())
        });
    };
    let with = resource("with", ",client_certificate=secret:own");
    let without = resource("without", "");
    expect_response(&with, "hello, site");
    assert!(curl(&site, &[&without]).contains("hello, anonymous"));
    assert!(curl(&site, &[&with]).contains("token required"));
    let misnamed = site.create_resource_with(
        "misnamed",
        &target,
        &["--http", "tls=ca:ca,host=other.corp"],
    );
    expect_response(
        &format!("https://{misnamed}/"),
        "does not match the hostname",
    );
    expect_response(
        &resource("mixed", ",client_certificate=secret:mixed"),
        "the private key does not match",
    );
    expect_response(
        &resource("thief", ",user=x,password=secret:own"),
        "contains a private key",
    );

    // The resource's CA does not count as verification for a secret. Only the policy's CA does.
    let [trusted, untrusted] =
        [("trusted", &server), ("untrusted", &certificate)].map(|(name, certified)| {
            fs::write(site.path(name), certified.cert.pem()).unwrap();
            site.path(name).display().to_string()
        });
    let set_verified = |name: &str, text: &str, ca: &str| {
        let policy = [
            "--for",
            &target,
            "--virtual-host",
            "erp.corp",
            "--min-tls",
            "verify",
            "--server-ca",
            ca,
        ];
        site.set_secret(name, text, &policy).assert_success();
    };
    set("token", "hunter2", &target);
    let bearer = resource("bearer", ",bearer=secret:token");
    expect_response(&bearer, "requires a verified server certificate");
    set_verified("token", "hunter2", &trusted);
    expect_response(&bearer, "hello, anonymous");
    set_verified("own", &key_pair_pem, &untrusted);
    expect_response(&with, "requires a verified server certificate");
    set_verified("own", &key_pair_pem, &trusted);
    expect_response(&with, "hello, site");

    set("own", &key_pair_pem, "other.corp:443");
    expect_response(&with, "is not allowed to be sent to");
    let plaintext = site.run(&[
        "resources",
        "update",
        "with",
        "--http",
        "tls=off,client_certificate=secret:own",
    ]);
    assert!(
        format!("{plaintext:?}").contains("http.client_certificate: requires TLS"),
        "{plaintext:?}"
    );
}

/// Starts an HTTPS server whose response says whether the client presented the site's certificate.
fn start_mtls_server(
    certificate: &CertifiedKey<KeyPair>,
    site: &CertifiedKey<KeyPair>,
) -> SocketAddr {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(site.cert.der().clone()).unwrap();
    let callers = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let config = config.with_client_cert_verifier(callers.allow_unauthenticated().build().unwrap());
    let key = certificate.signing_key.serialize_der().try_into().unwrap();
    let config = Arc::new(
        config
            .with_single_cert(vec![certificate.cert.der().clone()], key)
            .unwrap(),
    );
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let tls = StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), socket);
            thread::spawn(move || serve_connection(BufReader::new(tls)));
        }
    });
    address
}

fn serve_connection(
    mut reader: BufReader<StreamOwned<ServerConnection, TcpStream>>,
) -> io::Result<()> {
    let mut line = String::new();
    while reader.read_line(&mut line)? > 0 {
        if std::mem::take(&mut line) == "\r\n" {
            let tls = reader.get_mut();
            let text = if tls.conn.peer_certificates().is_some() {
                "hello, site"
            } else {
                "hello, anonymous"
            };
            write!(
                tls,
                "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}",
                text.len()
            )?;
        }
    }
    Ok(())
}
