//! Public certificates from Pebble, the ACME test server of Let's Encrypt.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use warren_identity::peer_identity::issuer_name;
use warren_net::tls::{self, CertVerification};
use warren_testkit::{
    ChildGuard, LaunchEnv, Postgres, Process, eventually, poll_until, ports,
    requirements::{Requirement, require},
    servers::load_balancer::{LoadBalancer, Program},
};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The curve secp256r1, in DER (RFC 5480, section 2.1.1.1).
const P256_OID: [u8; 10] = [0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
const HOST: &str = "gateway.example.com";
const CERTIFICATE_LIFETIME_S: u32 = 9;

/// Pebble, and a DNS server that resolves every name to 127.0.0.1.
struct Pebble {
    server: ChildGuard,
    _dns: ChildGuard,
    /// The `acme` section for a gateway.
    config: serde_json::Value,
}

impl Pebble {
    /// Starts a server that validates challenges at `validated`.
    fn start(dir: &Path, validated: SocketAddr) -> Self {
        let spawn = |command: &mut Command, address| {
            let log = File::create(dir.join(command.get_program())).unwrap();
            command.stdout(log.try_clone().unwrap()).stderr(log);
            let child = ChildGuard::spawn(command).unwrap();
            eventually("Pebble listens", TIMEOUT, || {
                TcpStream::connect(address).ok()
            });
            child
        };
        let [listen, dns, management] = [(); 3].map(|()| ports::reserve());
        let mut command = Command::new("pebble-challtestsrv");
        command.args(["-defaultIPv6=", "-http01=", "-https01=", "-tlsalpn01="]);
        command.args([format!("-dns01={dns}"), format!("-management={management}")]);
        let dns_server = spawn(&mut command, dns);

        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let [ca, key, file] = ["ca.pem", "key.pem", "pebble.json"].map(|name| dir.join(name));
        let config = json!({"pebble": {
            "listenAddress": listen,
            "certificate": ca,
            "privateKey": key,
            "tlsPort": validated.port(),
            "certificateValidityPeriod": CERTIFICATE_LIFETIME_S,
        }});
        fs::write(&ca, issued.cert.pem()).unwrap();
        fs::write(&key, issued.signing_key.serialize_pem()).unwrap();
        fs::write(&file, config.to_string()).unwrap();
        let mut command = Command::new("pebble");
        command
            .arg("-config")
            .arg(file)
            .arg(format!("-dnsserver={dns}"));
        // By default, Pebble delays validations, rejects nonces and reuses authorizations at random.
        command.env("PEBBLE_VA_NOSLEEP", "1");
        command.env("PEBBLE_WFE_NONCEREJECT", "0");
        command.env("PEBBLE_AUTHZREUSE", "0");
        let directory = format!("https://{listen}/dir");
        Self {
            server: spawn(&mut command, listen),
            _dns: dns_server,
            config: json!({"directory": directory, "ca": ca, "email": "ops@example.com"}),
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.server), signal).unwrap();
    }
}

/// Returns the certificate that a caller gets, if Pebble has issued it.
fn public_certificate(gateway: SocketAddr) -> Option<Vec<u8>> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let leaf = runtime.enable_all().build().unwrap().block_on(async {
        let socket = tokio::net::TcpStream::connect(gateway).await.unwrap();
        let stream = tls::connect(socket, HOST, &CertVerification::None, None).await;
        stream.unwrap().peer_certificates().unwrap()[0].to_vec()
    });

    let is_p256 = leaf.windows(P256_OID.len()).any(|bytes| bytes == P256_OID);
    assert!(is_p256, "not every client supports the certificate's key");

    issuer_name(&leaf)
        .unwrap()
        .contains("Pebble")
        .then_some(leaf)
}

#[test]
#[ignore = "needs Pebble, HAProxy and PostgreSQL"]
fn gateways_share_a_certificate_renew_it_and_keep_it_when_that_fails() {
    require(&["pebble", "pebble-challtestsrv", "haproxy"].map(Requirement::Program));
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let addresses = [(); 2].map(|()| ports::reserve());

    // Pebble validates each challenge three times, so it reaches both gateways.
    let balanced = ports::reserve();
    let [first, second] = addresses;
    let balancer_config = format!(
        "defaults\n  mode tcp\n  timeout connect 30s\n  timeout client 30s\n  timeout server 30s\n\
         listen gateways\n  bind {balanced}\n  balance roundrobin\n  server a {first}\n  server b {second}\n"
    );
    let start_balancer = || {
        LoadBalancer::start(
            Program::Haproxy,
            &dir.join("lb"),
            &balancer_config,
            balanced,
        )
    };
    let pebble = Pebble::start(dir, balanced);
    let start_with = |index: usize, flags: &[&str]| {
        let home = dir.join(format!("gateway-{index}"));
        let config = json!({
            "data_dir": home.join("data"),
            "listen": addresses[index],
            "metrics": "127.0.0.1:0",
            "public_url": format!("https://{HOST}"),
            "advertised_host": "ports.example.com",
            "internal_url": format!("https://{}", addresses[index]),
            "store": store,
            "operator_key_file": dir.join("operator.key"),
            "acme": pebble.config,
        });
        let file = dir.join("gateway.json");
        fs::write(&file, config.to_string()).unwrap();
        let args = [&["gateway", "--config", file.to_str().unwrap()], flags].concat();
        let mut gateway = Process::start(
            "gateway",
            &home,
            &Vec::from_iter(args.into_iter().map(String::from)),
            &LaunchEnv::default(),
        );
        gateway.wait_ready();
        gateway
    };
    let start_gateway = |index| start_with(index, &["--acme"]);
    let wait_for_condition = |gateway: &mut Process, expected: f64| {
        let mut is_expected = || gateway.metric("warren_condition", "acme_failed") == expected;
        let seen = poll_until(TIMEOUT, || is_expected().then_some(()));
        assert!(seen.is_some(), "{}", gateway.log());
    };
    let wait_for_certificate = |gateway: &Process, old: &[u8]| {
        let shared = poll_until(TIMEOUT, || {
            let leaf = public_certificate(first).filter(|leaf| leaf != old)?;
            (public_certificate(second)? == leaf).then_some(leaf)
        });
        shared.unwrap_or_else(|| panic!("{}", gateway.log())).0
    };

    // The first order must not be validated before both gateways listen.
    pebble.signal(Signal::STOP);
    let mut gateways = [0, 1].map(start_gateway);
    let balancer = start_balancer();
    pebble.signal(Signal::CONT);
    let issued = wait_for_certificate(&gateways[0], &[]);
    let expiry = |gateway: &mut Process| {
        let gauge = "warren_gateway_certificate_expiry_timestamp_seconds";
        gateway.metric(gauge, r#"certificate="public""#)
    };
    let first_expiry = expiry(&mut gateways[1]);

    wait_for_certificate(&gateways[0], &issued);
    eventually("the gauge follows a renewal", TIMEOUT, || {
        (expiry(&mut gateways[1]) > first_expiry).then_some(())
    });

    drop(balancer);
    for gateway in &mut gateways {
        wait_for_condition(gateway, 1.0);
    }
    let kept = wait_for_certificate(&gateways[0], &[]);

    // While no order succeeds, a gateway with another name presents the previous certificate.
    gateways[1].kill();
    gateways[1] = start_with(1, &["--acme", "--advertised-host", "other.example.com"]);
    assert_eq!(public_certificate(second).as_ref(), Some(&kept));
    wait_for_condition(&mut gateways[1], 1.0);

    // A gateway without ACME is reported.
    gateways[1].kill();
    gateways[1] = start_with(1, &[]);
    wait_for_condition(&mut gateways[1], 1.0);
    assert_eq!(public_certificate(second), None);
    gateways[1].kill();
    gateways[1] = start_gateway(1);

    let _balancer = start_balancer();
    wait_for_certificate(&gateways[0], &kept);
    for gateway in &mut gateways {
        wait_for_condition(gateway, 0.0);
    }

    postgres.stop();
    gateways[1].kill();
    gateways[1] = start_gateway(1);
    assert!(
        public_certificate(second).is_some(),
        "{}",
        gateways[1].log()
    );
}
