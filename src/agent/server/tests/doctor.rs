//! Tests that run all `doctor` checks against a fake gateway.

use std::{collections::BTreeSet, fs, path::Path, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy, sink},
    net::TcpListener,
    time::timeout,
};
use warren_agent_config::{AgentConfig, ConfigOverrides};
use warren_agent_doctor::{
    CheckKind, CheckResult, CheckStatus, DoctorOptions, DoctorOutcome, DoctorReport,
    invalid_config_report, run_doctor,
};

use crate::{
    gateway_tls::tests::start_inspecting_proxy,
    testing::{
        TEST_TIMEOUT, TestSite,
        gateway::{FakeGateway, closed_port},
        start_echo_server, with_stopped_clock,
    },
};

/// Builds a config with data directory `data`. `extra_yaml` is the content of the config file.
fn test_config(
    site: &TestSite,
    data: &Path,
    gateway: &str,
    ca: &Path,
    extra_yaml: &str,
) -> AgentConfig {
    let file = site.path("agent.yaml");
    fs::write(&file, extra_yaml).unwrap();
    let overrides = ConfigOverrides::default().with(serde_json::json!({
        "data_dir": data,
        "gateways": [gateway],
        "ca": ca,
    }));
    AgentConfig::load(Some(&file), overrides).unwrap()
}

/// Creates the data directory of an enrolled agent.
fn enrolled_data_dir(site: &TestSite) -> std::path::PathBuf {
    let ids = &site.create_identity(1, 1).ids;
    let found = fs::read_dir(site.temp_dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let folder = found
        .into_iter()
        .find(|path| path.join("agent.json").exists());
    folder.unwrap_or_else(|| panic!("{ids:?} has a folder"))
}

async fn run_and_validate(config: &AgentConfig) -> DoctorReport {
    let mut reported = Vec::new();
    let report = run_doctor(
        config,
        DoctorOptions {
            total_timeout: TEST_TIMEOUT,
            test_throughput: false,
        },
        &mut |check| reported.push(check.clone()),
    )
    .await;
    assert_eq!(
        reported, report.checks,
        "every check is passed to the callback"
    );
    let has_hint_if_failed =
        |check: &CheckResult| check.status != CheckStatus::Failed || check.hint.is_some();
    assert!(report.checks.iter().all(has_hint_if_failed), "{report:?}");
    report
}

fn find_check(report: &DoctorReport, kind: CheckKind) -> Option<&CheckResult> {
    report.checks.iter().find(|check| check.name == kind)
}

#[track_caller]
fn expect_first_failure(report: &DoctorReport, kind: CheckKind) -> &CheckResult {
    let first = report
        .failures()
        .next()
        .unwrap_or_else(|| panic!("nothing failed: {report:?}"));
    assert_eq!(first.name, kind, "{report:?}");
    first
}

#[tokio::test]
async fn enrolled_agent_passes_and_data_dir_is_unchanged() {
    let site = Arc::new(TestSite::new());
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let data = enrolled_data_dir(&site);
    let listed = || {
        fs::read_dir(&data)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect::<BTreeSet<_>>()
    };
    let before = listed();
    let config = test_config(&site, &data, &gateway.url, &gateway.ca, "");
    let report = run_and_validate(&config).await;
    assert_eq!(
        (report.ok, report.outcome()),
        (true, DoctorOutcome::Passed),
        "{report:?}"
    );
    assert_eq!(
        find_check(&report, CheckKind::Auth).unwrap().message,
        "the gateway accepted this agent's certificate"
    );
    assert!(
        find_check(&report, CheckKind::Tls)
            .unwrap()
            .message
            .contains("ca.pem"),
        "{report:?}"
    );
    assert!(
        find_check(&report, CheckKind::DiskLatency)
            .unwrap()
            .duration
            .is_some()
    );
    assert_eq!(
        find_check(&report, CheckKind::Agent).unwrap().status,
        CheckStatus::Warn
    );
    assert_eq!(listed(), before);
    gateway.revoke_all();
    let report = run_and_validate(&config).await;
    assert!(
        expect_first_failure(&report, CheckKind::Auth)
            .message
            .contains("revoked")
    );
    assert_eq!(report.outcome(), DoctorOutcome::Failed);
}

#[tokio::test]
async fn doctor_creates_nothing_before_enrollment() {
    let site = Arc::new(TestSite::new());
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let data = site.path("not/yet");
    let report = run_and_validate(&test_config(&site, &data, &gateway.url, &gateway.ca, "")).await;
    assert!(
        expect_first_failure(&report, CheckKind::Identity)
            .message
            .contains("no registration token")
    );
    assert_eq!(report.failures().count(), 1, "{report:?}");
    assert_eq!(
        find_check(&report, CheckKind::Auth).unwrap().status,
        CheckStatus::Ok
    );
    assert!(!site.path("not").exists());
    assert_eq!(gateway.enrollment_count(), 0);
}

#[tokio::test]
async fn first_failing_hop_is_reported() {
    let site = Arc::new(TestSite::new());
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let data = enrolled_data_dir(&site);
    let run_against = async |url: String| {
        run_and_validate(&test_config(&site, &data, &url, &gateway.ca, "")).await
    };

    let report = run_against(format!("https://{}", closed_port())).await;
    assert!(
        expect_first_failure(&report, CheckKind::Tcp)
            .message
            .contains("refused the connection")
    );
    assert_eq!(report.outcome(), DoctorOutcome::GatewayUnreachable);

    let report = run_against("https://no-such-host.invalid".to_owned()).await;
    expect_first_failure(&report, CheckKind::Dns);
    assert!(find_check(&report, CheckKind::Tcp).is_none(), "{report:?}");

    let plain = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", plain.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = plain.accept().await {
            socket.write_all(b"SSH-2.0-x\r\n").await.unwrap();
            // Keep the connection open until the client has read the banner.
            let _ = copy(&mut socket, &mut sink()).await;
        }
    });
    let report = run_against(url).await;
    assert!(
        expect_first_failure(&report, CheckKind::Tls)
            .hint
            .as_ref()
            .unwrap()
            .contains("did not complete a TLS 1.3 handshake")
    );
    assert_eq!(
        find_check(&report, CheckKind::Tcp).unwrap().status,
        CheckStatus::Ok
    );
}

#[tokio::test]
async fn wrong_ca_failure_names_the_issuer() {
    let site = Arc::new(TestSite::new());
    let other = TestSite::new();
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let ca = site.path("other.pem");
    fs::write(&ca, other.authority.bundle_pem()).unwrap();
    let report = run_and_validate(&test_config(
        &site,
        &site.path("new"),
        &gateway.url,
        &ca,
        "",
    ))
    .await;
    let tls = report
        .failures()
        .find(|check| check.name == CheckKind::Tls)
        .unwrap();
    assert!(tls.message.contains("Warren gateway CA"), "{tls:?}");
    assert!(tls.hint.as_ref().unwrap().contains("--ca"), "{tls:?}");
    assert_eq!(report.outcome(), DoctorOutcome::GatewayUnreachable);
}

#[tokio::test]
async fn tls_inspection_fails_even_with_trusted_ca() {
    let site = Arc::new(TestSite::new());
    let proxy = TestSite::new();
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let data = enrolled_data_dir(&site);
    let inspector_url = start_inspecting_proxy(
        &proxy,
        &gateway,
        site.create_identity(1, 1).gateway_cas.clone(),
    )
    .await;
    let root = site.path("inspection.pem");
    fs::write(&root, proxy.authority.bundle_pem()).unwrap();
    let extra_yaml = format!("extra_ca: [{}]\n", root.display());
    let report = run_and_validate(&test_config(
        &site,
        &data,
        &inspector_url.to_string(),
        &gateway.ca,
        &extra_yaml,
    ))
    .await;
    let tls = expect_first_failure(&report, CheckKind::Tls);
    assert!(
        tls.hint.as_ref().unwrap().contains("from TLS inspection"),
        "{tls:?}"
    );
    assert!(tls.message.contains("(extra_ca)"), "{tls:?}");
    assert!(find_check(&report, CheckKind::Auth).is_none(), "{report:?}");
    assert_eq!(report.outcome(), DoctorOutcome::Failed);
}

#[tokio::test]
async fn unresponsive_gateway_hits_overall_timeout() {
    let site = Arc::new(TestSite::new());
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", silent.local_addr().unwrap());
    let data = enrolled_data_dir(&site);
    let mut config = test_config(&site, &data, &url, &gateway.ca, "");
    config.gateways.push(gateway.url.parse().unwrap());
    let total_timeout = Duration::from_millis(700);
    let mut on_check = |_: &CheckResult| {};
    let mut doctor = run_doctor(
        &config,
        DoctorOptions {
            total_timeout,
            test_throughput: false,
        },
        &mut on_check,
    );
    let client_hello = async {
        loop {
            let (mut socket, _) = silent.accept().await.unwrap();
            if socket.read_u8().await.is_ok() {
                break socket;
            }
        }
    };
    // The checks before the TLS handshake, which include fsync, must not use up the timeout.
    let _socket = with_stopped_clock(async {
        tokio::select! {
            socket = client_hello => socket,
            report = &mut doctor => panic!("{report:?}"),
        }
    })
    .await;
    tokio::time::pause();
    let report = timeout(2 * total_timeout, doctor).await.unwrap();
    assert!(
        expect_first_failure(&report, CheckKind::Tls)
            .message
            .contains("the overall timeout expired")
    );
    let second = report.failures().nth(1).unwrap();
    assert!(
        second.name == CheckKind::Tcp && second.message.contains("the overall timeout expired"),
        "the second gateway must not be checked: {report:?}"
    );
    assert_eq!(report.outcome(), DoctorOutcome::GatewayUnreachable);
}

#[tokio::test]
async fn proxy_rejection_and_outage_are_distinguished_without_leaking_password() {
    let site = Arc::new(TestSite::new());
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let data = enrolled_data_dir(&site);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                let bytes_read = socket.read(&mut [0; 1024]).await.unwrap();
                if bytes_read > 0 {
                    let refusal = b"HTTP/1.1 407 No\r\nProxy-Authenticate: Basic\r\n\r\n";
                    socket.write_all(refusal).await.unwrap();
                }
            });
        }
    });
    let proxy_yaml = |address| format!("proxy: http://user:hush-hush@{address}\n");
    let report = run_and_validate(&test_config(
        &site,
        &data,
        &gateway.url,
        &gateway.ca,
        &proxy_yaml(address),
    ))
    .await;
    let proxy = expect_first_failure(&report, CheckKind::ProxyConnect);
    assert!(proxy.message.contains("407"), "{proxy:?}");
    assert_eq!(
        find_check(&report, CheckKind::Tcp).unwrap().message,
        format!("connected to {address}")
    );
    assert!(
        find_check(&report, CheckKind::Proxy)
            .unwrap()
            .message
            .contains(&format!("http://{address} (from config file)"))
    );
    assert!(
        !serde_json::to_string(&report).unwrap().contains("hush"),
        "{report:?}"
    );

    let extra_yaml = proxy_yaml(closed_port());
    let report = run_and_validate(&test_config(
        &site,
        &data,
        &gateway.url,
        &gateway.ca,
        &extra_yaml,
    ))
    .await;
    assert!(
        expect_first_failure(&report, CheckKind::Tcp)
            .hint
            .as_ref()
            .unwrap()
            .contains("the proxy is running")
    );
}

#[tokio::test]
async fn quick_start_target_check_applies_egress_policy() {
    let site = Arc::new(TestSite::new());
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let data = enrolled_data_dir(&site);
    let echo = start_echo_server().await;
    let target = async |address: std::net::SocketAddr, extra_yaml: &str| {
        let app = format!(
            "name: app\napp: {{host: {}, port: {}}}\n{extra_yaml}",
            address.ip(),
            address.port()
        );
        let report =
            run_and_validate(&test_config(&site, &data, &gateway.url, &gateway.ca, &app)).await;
        find_check(&report, CheckKind::Target).unwrap().clone()
    };
    let allowed = target(echo, "").await;
    assert_eq!(
        (allowed.status, allowed.subject),
        (CheckStatus::Ok, Some(echo.to_string()))
    );
    let denied = target(echo, "egress: {deny: [127.0.0.0/8]}\n").await;
    assert!(
        denied.status == CheckStatus::Failed
            && denied.message.contains("the agent's egress policy"),
        "{denied:?}"
    );
    let refused = target(closed_port(), "").await;
    assert!(
        refused.message.contains("refused the connection"),
        "{refused:?}"
    );
}

#[test]
fn invalid_config_report_lists_all_errors() {
    let gateways = vec!["http://x".to_owned()];
    let overrides = ConfigOverrides::default()
        .with(serde_json::json!({"gateways": gateways, "drain_timeout": "nope"}));
    let report = invalid_config_report(&AgentConfig::load(None, overrides).unwrap_err());
    assert_eq!(
        (report.ok, report.outcome()),
        (false, DoctorOutcome::InvalidConfig)
    );
    assert!(
        report.checks[0].message.contains("http://x")
            && report.checks[0].message.contains("drain_timeout")
    );
}
