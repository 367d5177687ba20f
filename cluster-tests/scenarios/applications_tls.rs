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
    tools::{Need, require},
};

use super::applications::{curl, new_token};

#[test]
#[ignore = "needs curl"]
fn the_sites_certificate_is_shown_where_its_secret_says_and_for_its_resource_only() {
    require(&[Need::Program("curl")]);
    let mut site = Site::builder().start();
    let key = site.site_key();
    site.add_agent("agent-1", &["--site-key", &key]);
    site.wait_for_members(1);
    let [server, own] = ["erp.corp", "site"].map(|name| generate_simple_self_signed([name.into()]).unwrap());
    let target = application(&server, &own).to_string();
    let set = |name: &str, text: &str, server: &str| {
        site.set_secret(name, text, &["--for", server, "--virtual-host", "erp.corp"]).ok();
    };
    let whole = own.cert.pem() + &own.signing_key.serialize_pem();
    set("ca", &server.cert.pem(), &target);
    set("own", &whole, &target);
    set("mixed", &(own.cert.pem() + &server.signing_key.serialize_pem()), &target);
    let resource = |name: &str, more: &str| {
        let http = format!("tls=ca:ca,host=erp.corp{more}");
        format!("https://{}/", site.resource_with(name, &target, &["--http", &http]))
    };
    let login = format!("etl:{}", new_token(&site, "etl", "site/*"));
    let says = |url: &str, words: &str| {
        eventually(words, Duration::from_secs(20), || {
            curl(&site, &["-u", &login, url]).contains(words).then_some(())
        });
    };
    let (with, without) = (resource("with", ",client_certificate=secret:own"), resource("without", ""));
    says(&with, "hello, site");
    assert!(curl(&site, &[&without]).contains("hello, stranger"));
    assert!(curl(&site, &[&with]).contains("token required"));
    says(&resource("misnamed", ",host=other.corp"), "does not match the hostname");
    says(&resource("mixed", ",client_certificate=secret:mixed"), "the private key does not match");
    says(&resource("thief", ",user=x,password=secret:own"), "contains a private key");

    // The resource's CA does not count as verification for a secret. Only the policy's CA does.
    let [trusted, untrusted] = [("trusted", &server), ("untrusted", &own)].map(|(name, certified)| {
        fs::write(site.path(name), certified.cert.pem()).unwrap();
        site.path(name).display().to_string()
    });
    let set_verified = |name: &str, text: &str, ca: &str| {
        let policy =
            ["--for", &target, "--virtual-host", "erp.corp", "--min-tls", "verify", "--server-ca", ca];
        site.set_secret(name, text, &policy).ok();
    };
    set("token", "hunter2", &target);
    let bearer = resource("bearer", ",bearer=secret:token");
    says(&bearer, "requires a verified server certificate");
    set_verified("token", "hunter2", &trusted);
    says(&bearer, "hello, stranger");
    set_verified("own", &whole, &untrusted);
    says(&with, "requires a verified server certificate");
    set_verified("own", &whole, &trusted);
    says(&with, "hello, site");

    set("own", &whole, "other.corp:443");
    says(&with, "is not allowed to be sent to");
    let clear = site.run(&["resources", "update", "with", "--http", "tls=off,client_certificate=secret:own"]);
    assert!(format!("{clear:?}").contains("http.client_certificate: requires TLS"), "{clear:?}");
}

/// Starts an HTTPS server whose response says whether the client presented the site's certificate.
fn application(own: &CertifiedKey<KeyPair>, site: &CertifiedKey<KeyPair>) -> SocketAddr {
    let (provider, mut roots) = (Arc::new(aws_lc_rs::default_provider()), RootCertStore::empty());
    roots.add(site.cert.der().clone()).unwrap();
    let callers = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_client_cert_verifier(callers.allow_unauthenticated().build().unwrap());
    let key = own.signing_key.serialize_der().try_into().unwrap();
    let config = Arc::new(config.with_single_cert(vec![own.cert.der().clone()], key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let tls = StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), socket);
            thread::spawn(move || answer(BufReader::new(tls)));
        }
    });
    address
}

fn answer(mut reader: BufReader<StreamOwned<ServerConnection, TcpStream>>) -> io::Result<()> {
    let mut line = String::new();
    while reader.read_line(&mut line)? > 0 {
        if std::mem::take(&mut line) == "\r\n" {
            let tls = reader.get_mut();
            let text = if tls.conn.peer_certificates().is_some() { "hello, site" } else { "hello, stranger" };
            write!(tls, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}", text.len())?;
        }
    }
    Ok(())
}
