//! Tests of identity extraction from certificates.

use rcgen::{CertificateParams, KeyPair, SanType};

use super::*;
use crate::{
    PrivateKey,
    ca::{AgentCsr, CertificateAuthority},
};

const HOUR: Duration = Duration::from_secs(3600);

fn fixed_now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

fn group() -> GroupId {
    GroupId::from_random(11)
}

fn agent() -> AgentId {
    AgentId::from_random(22)
}

/// Returns a self-signed leaf with the given URI SANs.
fn leaf_with_uris(uris: &[&str]) -> CertificateDer<'static> {
    let mut params = CertificateParams::default();
    params.subject_alt_names = uris
        .iter()
        .map(|&uri| SanType::URI(uri.try_into().unwrap()))
        .collect();
    params
        .subject_alt_names
        .push(SanType::DnsName("x.example".try_into().unwrap()));
    params.not_before = (fixed_now() - HOUR).into();
    params.not_after = (fixed_now() + HOUR).into();
    params
        .self_signed(&KeyPair::generate().unwrap())
        .unwrap()
        .into()
}

fn agent_leaf() -> CertificateDer<'static> {
    leaf_with_uris(&[&agent_uri(group(), agent())])
}

#[test]
fn issued_leaf_carries_agent_identity() {
    let authority = CertificateAuthority::generate(fixed_now()).unwrap();
    let request = AgentCsr::parse(&PrivateKey::generate().unwrap().csr_der().unwrap()).unwrap();
    let issued = authority
        .issue_agent(&request, group(), agent(), fixed_now(), HOUR)
        .unwrap();
    let identity = PeerIdentity::from_leaf(&issued.der, fixed_now()).unwrap();
    assert_eq!((identity.group, identity.agent), (group(), agent()));
    assert_eq!(identity.serial, issued.serial);
    assert_eq!(identity.validity, issued.validity);
    assert_eq!(identity.validity.not_after, fixed_now() + HOUR);
    assert_eq!(identity.validity.remaining(fixed_now()), HOUR);
    assert_eq!(
        identity.validity.remaining(fixed_now() + 2 * HOUR),
        Duration::ZERO
    );
    let renew = identity.validity.renew_at();
    assert!(
        fixed_now() < renew && renew < fixed_now() + HOUR,
        "renewal is due before expiry"
    );
}

#[test]
fn validity_is_checked_at_given_time() {
    let leaf = agent_leaf();
    let expiry = fixed_now() + HOUR;
    assert!(PeerIdentity::from_leaf(&leaf, expiry).is_ok());
    let error = PeerIdentity::from_leaf(&leaf, expiry + Duration::from_secs(5)).unwrap_err();
    assert_eq!(
        error,
        IdentityError::Expired {
            agent: agent(),
            ago: Duration::from_secs(5)
        }
    );
    assert_eq!(error.reason(), "cert_expired");
    let error = PeerIdentity::from_leaf(&leaf, fixed_now() - 2 * HOUR).unwrap_err();
    assert_eq!(
        error,
        IdentityError::NotYetValid {
            agent: agent(),
            wait: HOUR
        }
    );

    let live = PeerIdentity::from_leaf(&leaf, fixed_now()).unwrap();
    assert!(matches!(
        live.check_validity(fixed_now() + 2 * HOUR),
        Err(IdentityError::Expired { .. })
    ));
}

#[test]
fn identity_comes_only_from_leaf() {
    let other = leaf_with_uris(&[&agent_uri(
        GroupId::from_random(99),
        AgentId::from_random(98),
    )]);
    let identity = PeerIdentity::from_chain(Some(&[agent_leaf(), other]), fixed_now()).unwrap();
    assert_eq!(identity.agent, agent());
    let anonymous = leaf_with_uris(&[]);
    assert_eq!(
        PeerIdentity::from_chain(Some(&[anonymous, agent_leaf()]), fixed_now()),
        Err(IdentityError::NotAnAgent),
        "only the leaf provides an identity"
    );
}

#[test]
fn leaf_without_exactly_one_agent_uri_is_rejected() {
    let uri = agent_uri(group(), agent());
    let second_uri = agent_uri(GroupId::from_random(1), agent());
    assert_eq!(
        PeerIdentity::from_leaf(&leaf_with_uris(&[&uri, &second_uri]), fixed_now()),
        Err(IdentityError::Ambiguous { count: 2 })
    );
    assert_eq!(
        PeerIdentity::from_leaf(
            &leaf_with_uris(&[&uri, "warren://gateway/gwy-0000000001"]),
            fixed_now()
        ),
        Err(IdentityError::Ambiguous { count: 2 })
    );
    // URIs of other systems are ignored.
    assert!(PeerIdentity::from_leaf(&leaf_with_uris(&["spiffe://x/y", &uri]), fixed_now()).is_ok());

    for invalid in [
        "spiffe://x/y".to_owned(),
        "warren://gateway/gwy-0000000001".to_owned(),
        format!("{uri}/more"),
        format!("{uri}?x=y"),
        uri.to_uppercase(),
        uri.replace("grp-", "agt-"),
        uri.replace("/agent/", "/agents/"),
        "warren://group//agent/".to_owned(),
    ] {
        let error = PeerIdentity::from_leaf(&leaf_with_uris(&[&invalid]), fixed_now()).unwrap_err();
        assert_eq!(error, IdentityError::NotAnAgent, "{invalid}");
    }
}

#[test]
fn missing_and_malformed_certificates_have_distinct_errors() {
    assert_eq!(
        PeerIdentity::from_chain(None, fixed_now()),
        Err(IdentityError::NoCertificate)
    );
    assert_eq!(
        PeerIdentity::from_chain(Some(&[]), fixed_now()),
        Err(IdentityError::NoCertificate)
    );
    assert_eq!(
        PeerIdentity::from_leaf(b"garbage", fixed_now()),
        Err(IdentityError::Malformed)
    );
    let mut trailing = agent_leaf().to_vec();
    trailing.push(0);
    assert_eq!(
        PeerIdentity::from_leaf(&trailing, fixed_now()),
        Err(IdentityError::Malformed)
    );
    let whole = agent_leaf();
    for len in 0..whole.len() {
        assert_eq!(
            PeerIdentity::from_leaf(&whole[..len], fixed_now()),
            Err(IdentityError::Malformed)
        );
    }
}

#[test]
fn gateway_identity_requires_single_gateway_uri() {
    let gateway = GatewayId::from_random(3);
    let gateway_in_chain = |chain: Option<&[CertificateDer<'_>]>| {
        GatewayIdentity::from_chain(chain).map(|found| found.gateway)
    };
    let gateway_in = |uris: &[&str]| gateway_in_chain(Some(&[leaf_with_uris(uris)]));
    assert_eq!(gateway_in(&[&gateway_uri(gateway)]), Some(gateway));
    let agent = agent_uri(group(), agent());
    assert_eq!(gateway_in(&[&agent]), None);
    assert_eq!(
        gateway_in(&[&gateway_uri(gateway), &agent]),
        None,
        "ambiguous identity"
    );
    assert_eq!(
        gateway_in(&[&format!("{}/more", gateway_uri(gateway))]),
        None
    );
    assert_eq!(gateway_in(&[]), None);
    assert_eq!(
        gateway_in_chain(Some(&[
            leaf_with_uris(&[]),
            leaf_with_uris(&[&gateway_uri(gateway)])
        ])),
        None
    );
    assert_eq!(
        (gateway_in_chain(Some(&[])), gateway_in_chain(None)),
        (None, None)
    );
}

#[test]
fn validity_bounds_are_inclusive() {
    let validity = Validity {
        not_before: fixed_now(),
        not_after: fixed_now() + Duration::from_secs(60),
    };
    let at = |seconds: i64| {
        let offset = Duration::from_secs(seconds.unsigned_abs());
        validity.contains(if seconds < 0 {
            fixed_now() - offset
        } else {
            fixed_now() + offset
        })
    };
    assert_eq!([-1, 0, 60, 61].map(at), [false, true, true, false]);
}

#[test]
fn agent_of_other_group_is_rejected() {
    let identity = PeerIdentity::from_leaf(&agent_leaf(), fixed_now()).unwrap();
    assert!(identity.expect_group(group()).is_ok());
    let error = identity.expect_group(GroupId::from_random(5)).unwrap_err();
    assert_eq!(error.reason(), "group_mismatch");
}
