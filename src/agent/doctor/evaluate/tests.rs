//! Tests of how observations map to statuses and hints.

use std::{io, path::Path, time::SystemTime};

use warren_agent::identity::enroll::EnrollError;
use warren_agent_config::GatewayUrl;
use warren_group::RaftProfile;
use warren_identity::Validity;
use warren_net::{
    dial::{DialError, ProxyFailure},
    tls::TlsFailure,
};
use warren_tunnel::dial::GatewayResponse;

use super::{gateway::proxy_failure_hint, identity::certificate_check, *};
use crate::CheckStatus;

fn unix_time(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

fn millis(times: &[u64]) -> Vec<Duration> {
    times.iter().map(|ms| Duration::from_millis(*ms)).collect()
}

fn gateway() -> GatewayUrl {
    "https://gw.example".parse().unwrap()
}

fn hint_of(check: &CheckResult) -> &str {
    check.hint.as_deref().unwrap_or_default()
}

#[test]
fn disk_latency_warning_uses_median_and_raft_profile() {
    let status = |times: &[u64], profile| disk_latency_check(millis(times), profile).status;
    assert_eq!(
        status(&[1, 2, 3, 400, 500], RaftProfile::Lan),
        CheckStatus::Ok
    );
    assert_eq!(status(&[50; 5], RaftProfile::Lan), CheckStatus::Ok);
    assert_eq!(status(&[51; 5], RaftProfile::Lan), CheckStatus::Warn);
    assert_eq!(status(&[300; 5], RaftProfile::SlowDisk), CheckStatus::Ok);
    assert_eq!(status(&[301; 5], RaftProfile::SlowDisk), CheckStatus::Warn);
    let slow = disk_latency_check(millis(&[80, 90, 100, 110, 120]), RaftProfile::Lan);
    assert_eq!(slow.duration, Some(Duration::from_millis(100)));
    assert!(
        hint_of(&slow).contains("above 50.0 ms")
            && hint_of(&slow).contains("raft_profile: slow-disk")
    );
    assert!(
        !hint_of(&disk_latency_check(
            millis(&[301; 5]),
            RaftProfile::SlowDisk
        ))
        .contains("raft_profile: slow-disk")
    );
}

#[test]
fn disk_space_check_uses_agent_thresholds() {
    let status = |used: u64| disk_space_check(used * 1_000_000_000, 100_000_000_000).status;
    assert_eq!(
        [status(89), status(90), status(97), status(98)].map(|status| status.into_str()),
        ["ok", "warn", "warn", "failed"]
    );
    assert_eq!(
        disk_space_check(89_000_000_000, 100_000_000_000).message,
        "11.0 GB free (89% used)"
    );
}

#[test]
fn data_dir_check_covers_each_state() {
    let evaluate = |state: DataDirState| data_dir_check(Path::new("/data"), &state);
    let denied = || io::Error::from(io::ErrorKind::PermissionDenied);
    assert_eq!(
        evaluate(DataDirState::OwnedByOtherUser {
            owner: 998,
            current_uid: 1000
        })
        .status,
        CheckStatus::Warn
    );
    assert_eq!(
        evaluate(DataDirState::Absent {
            ancestor: "/".into(),
            can_create: Ok(())
        })
        .status,
        CheckStatus::Ok
    );
    for failed in [
        DataDirState::Absent {
            ancestor: "/".into(),
            can_create: Err(denied()),
        },
        DataDirState::NotADirectory,
        DataDirState::Inaccessible(denied()),
        DataDirState::OwnedByCurrentUser {
            latencies: Err(denied()),
        },
    ] {
        let check = evaluate(failed);
        assert!(
            check.status == CheckStatus::Failed && hint_of(&check).contains("--data-dir"),
            "{check:?}"
        );
    }
    let full = evaluate(DataDirState::OwnedByCurrentUser {
        latencies: Err(io::ErrorKind::StorageFull.into()),
    });
    assert_eq!(hint_of(&full), "free up space on this disk");
}

#[test]
fn certificate_check_depends_on_remaining_lifetime() {
    let validity = Validity {
        not_before: unix_time(1_000),
        not_after: unix_time(1_000 + 8 * 86_400),
    };
    let evaluate = |now, token| certificate_check("agt", validity, token, unix_time(now));
    assert_eq!(
        evaluate(1_000, false).message,
        "agt, certificate expires in 8 days"
    );
    assert_eq!(evaluate(1_000 + 6 * 86_400, false).status, CheckStatus::Ok);
    let timed_out = evaluate(1_001 + 6 * 86_400, false);
    assert!(
        timed_out.status == CheckStatus::Warn && hint_of(&timed_out).contains("renewed"),
        "{timed_out:?}"
    );
    let ended = evaluate(1_000 + 9 * 86_400, false);
    assert_eq!(
        (ended.status, &*ended.message),
        (CheckStatus::Failed, "agt, certificate expired 24 hours ago")
    );
    assert_eq!(
        evaluate(1_000 + 9 * 86_400, true).status,
        CheckStatus::Warn,
        "an agent with a token re-enrolls automatically"
    );
    let early = evaluate(900, false);
    assert!(
        early.status == CheckStatus::Failed && hint_of(&early).contains("clock is behind"),
        "{early:?}"
    );
}

#[test]
fn unenrolled_agent_needs_unexpired_token() {
    let group = Some(warren_core::id::GroupId::from_random(1));
    let evaluate = |token| {
        identity_check(
            &EnrollmentState::NotEnrolled { left: false, token },
            unix_time(1_000),
        )
    };
    assert_eq!(
        evaluate(Ok(TokenClaims {
            group,
            expiry: Some(4_600)
        }))
        .status,
        CheckStatus::Ok
    );
    assert_eq!(
        evaluate(Ok(TokenClaims {
            group,
            expiry: None
        }))
        .status,
        CheckStatus::Ok
    );
    for (token, expected) in [
        (Err(EnrollError::NoToken), "no registration token provided"),
        (
            Ok(TokenClaims {
                group: None,
                expiry: None,
            }),
            "is malformed",
        ),
        (
            Ok(TokenClaims {
                group,
                expiry: Some(1_000),
            }),
            "has expired",
        ),
        (
            Ok(TokenClaims {
                group,
                expiry: Some(1),
            }),
            "has expired",
        ),
    ] {
        let check = evaluate(token);
        assert!(
            check.status == CheckStatus::Failed && check.message.contains(expected),
            "{check:?}"
        );
        assert!(hint_of(&check).contains("warren tokens create"));
    }
}

#[test]
fn clock_skew_check_allows_for_latency_and_rounding() {
    let evaluate = |local_times: [f64; 2]| {
        let [start, ended] =
            local_times.map(|seconds| SystemTime::UNIX_EPOCH + Duration::from_secs_f64(seconds));
        let check = clock_skew_check(unix_time(10_000), start, ended);
        (check.status.into_str(), check.message)
    };
    // The header reads 10000 for the whole of that second.
    assert_eq!(evaluate([10_000.9, 10_000.95]).0, "ok");
    assert_eq!(evaluate([10_005.9, 10_006.0]).0, "ok");
    assert_eq!(
        evaluate([10_007.5, 10_007.6]),
        ("warn", "6 seconds ahead of the gateway".to_owned())
    );
    assert_eq!(
        evaluate([9_990.0, 9_990.0]),
        ("warn", "10 seconds behind the gateway".to_owned())
    );
    assert_eq!(
        evaluate([9_990.0, 9_999.0]).0,
        "ok",
        "latency explains the difference"
    );
    assert_eq!(
        evaluate([9_699.0, 9_699.0]),
        ("failed", "5 minutes behind the gateway".to_owned())
    );
    assert_eq!(
        evaluate([20_000.0, 20_000.0]).0,
        "warn",
        "new certificates are valid on a clock that is ahead"
    );
}

#[test]
fn untrusted_certificate_hint_depends_on_issuer() {
    let unknown = || DialError::Tls {
        host: "gw".into(),
        failure: TlsFailure::UnknownIssuer,
    };
    let evaluate = |issuer: &str| {
        let observed = TlsObservation {
            issuer: Some(issuer.into()),
            ..TlsObservation::default()
        };
        tls_check(&gateway(), Err(&unknown()), &observed, unix_time(0))
    };
    let gateway_ca = evaluate("CN=Warren gateway CA 0badcafe");
    assert!(
        gateway_ca.message.contains("0badcafe") && hint_of(&gateway_ca).contains("`warren ca`"),
        "{gateway_ca:?}"
    );
    let proxy = evaluate("CN=Corp Inspection");
    assert!(
        proxy.message.contains("Corp Inspection") && hint_of(&proxy).contains("exempt gw.example"),
        "{proxy:?}"
    );
    assert!(gateway_ca.is_gateway_unreachable && proxy.is_gateway_unreachable);
}

#[test]
fn private_ca_hint_blames_the_ca_file_only_if_one_was_given() {
    let error = DialError::Tls {
        host: "gw".into(),
        failure: TlsFailure::UnknownIssuer,
    };
    let hint = |ca_file: Option<&str>| {
        let issuer = Some(format!(
            "CN={} 0badcafe",
            warren_identity::ca::ROOT_NAME_PREFIX
        ));
        let observed = TlsObservation {
            issuer,
            ca_file: ca_file.map(Into::into),
            ..TlsObservation::default()
        };
        tls_check(&gateway(), Err(&error), &observed, unix_time(0))
            .hint
            .unwrap()
    };
    assert!(
        hint(None).starts_with("the gateway uses a private CA; pass its certificate with --ca")
    );
    assert!(
        hint(Some("other.pem"))
            .starts_with("`other.pem` does not contain this gateway's CA certificate")
    );
}

#[test]
fn proxy_check_distinguishes_no_proxy_from_a_bypassed_one() {
    assert_eq!(
        proxy_settings_check(None, None, &[]).message,
        "none configured"
    );
    assert_eq!(
        proxy_settings_check(None, Some("HTTPS_PROXY"), &[]).message,
        "disabled or bypassed for this gateway"
    );
}

#[test]
fn inspected_tls_connection_fails_check() {
    let observed = TlsObservation {
        issuer: Some("CN=Corp".into()),
        is_terminated: true,
        ..TlsObservation::default()
    };
    let check = tls_check(&gateway(), Ok(()), &observed, unix_time(0));
    assert!(
        check.status == CheckStatus::Failed && hint_of(&check).contains("exempt gw.example"),
        "{check:?}"
    );
    let observed = TlsObservation {
        is_terminated: false,
        ..observed
    };
    assert_eq!(
        tls_check(&gateway(), Ok(()), &observed, unix_time(0)).status,
        CheckStatus::Ok
    );
}

#[test]
fn auth_check_distinguishes_gateway_from_other_servers() {
    let evaluate = |status, reason: Option<&str>, enrolled| {
        let reason = reason.map(str::to_owned);
        let greeting = GatewayResponse {
            status,
            reason,
            text: "why\u{1b}[31m".into(),
            date: None,
        };
        auth_check(&gateway(), Ok(&greeting), enrolled)
    };
    assert_eq!(
        evaluate(400, Some("invalid_upgrade"), true).status,
        CheckStatus::Ok
    );
    assert_eq!(
        evaluate(401, Some("no_certificate"), false).status,
        CheckStatus::Ok
    );
    for (status, reason, enrolled, expected) in [
        (401, Some("no_certificate"), true, "exempt gw.example"),
        (403, Some("revoked"), true, "new install command"),
        (503, Some("stopping"), true, "not accepting tunnels"),
        (400, Some("invalid_upgrade"), false, "log"),
        (404, None, true, "did not come from a Warren gateway"),
        (200, None, false, "load balancer"),
    ] {
        let check = evaluate(status, reason, enrolled);
        assert!(
            check.status == CheckStatus::Failed && hint_of(&check).contains(expected),
            "{check:?}"
        );
        assert!(!check.is_gateway_unreachable, "the gateway was reachable");
        assert!(
            !check.message.contains('\u{1b}'),
            "escape sequences must be removed"
        );
    }
}

#[test]
fn each_proxy_failure_has_a_hint() {
    for (failure, expected) in [
        (ProxyFailure::Unreachable, "address and port"),
        (
            ProxyFailure::BadCredentials {
                detail: "407".into(),
            },
            "password_file",
        ),
        (
            ProxyFailure::NoCredentials {
                detail: "407".into(),
            },
            "USER@",
        ),
        (
            ProxyFailure::Forbidden {
                destination: "gw:443".into(),
                detail: "403".into(),
            },
            "allow CONNECT",
        ),
        (
            ProxyFailure::UpstreamUnreachable {
                destination: "gw:443".into(),
                detail: "503".into(),
            },
            "cannot reach the gateway",
        ),
        (ProxyFailure::NotAProxy { expected: "HTTP" }, "socks5://"),
    ] {
        assert!(proxy_failure_hint(&failure).contains(expected), "{failure}");
    }
}

#[test]
fn timed_out_step_fails_with_hint() {
    for case in [
        StepTimeout::OverallDeadline,
        StepTimeout::StepLimit {
            after: Duration::from_secs(5),
        },
    ] {
        let check = timed_out_result(CheckKind::Tcp, case);
        assert!(
            check.status == CheckStatus::Failed && check.hint.is_some(),
            "{check:?}"
        );
    }
}

#[test]
fn missing_egress_allow_list_is_a_warning() {
    let mut rules = EgressRules::default();
    rules.deny.push("10.0.0.0/8".parse().unwrap());
    assert_eq!(egress_check(&rules).status, CheckStatus::Warn);
    rules.allow.push("db.corp:5432".parse().unwrap());
    assert_eq!(egress_check(&rules).status, CheckStatus::Ok);
}
