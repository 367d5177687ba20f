//! Tests of CA storage, CSR parsing and certificate issuance.

use rcgen::{KeyPair, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, SanType};
use std::time::UNIX_EPOCH;
use warren_core::id::{AgentId, GatewayId, GroupId};
use x509_parser::prelude::{GeneralName, ParsedExtension};

use super::*;
use crate::peer_identity::PeerIdentity;

const AGENT_LIFETIME: Duration = Duration::from_secs(7 * SECONDS_PER_DAY);

fn fixed_now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

fn operator_key(letter: char) -> OperatorKey {
    OperatorKey::from_text(&letter.to_string().repeat(40)).unwrap()
}

fn request() -> AgentCsr {
    AgentCsr::parse(&PrivateKey::generate().unwrap().csr_der().unwrap()).unwrap()
}

fn issue(
    authority: &CertificateAuthority,
    lifetime: Duration,
) -> Result<IssuedCertificate, CaError> {
    let group = GroupId::from_random(1);
    let agent = AgentId::from_random(2);
    authority.issue_agent(&request(), group, agent, fixed_now(), lifetime)
}

fn gateway(authority: &CertificateAuthority, names: &[&str]) -> Result<IssuedCertificate, CaError> {
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    let issued = authority.issue_gateway(
        GatewayId::from_random(3),
        &names,
        fixed_now(),
        GATEWAY_LIFETIME,
    );
    issued.map(|(certificate, _)| certificate)
}

fn subject_alt_names(der: &[u8]) -> Vec<String> {
    let (_, certificate) = X509Certificate::from_der(der).unwrap();
    let names = certificate.subject_alternative_name().unwrap().unwrap();
    names
        .value
        .general_names
        .iter()
        .map(|name| match name {
            GeneralName::URI(text) | GeneralName::DNSName(text) => (*text).to_owned(),
            GeneralName::IPAddress(bytes) => format!("{bytes:?}"),
            other => panic!("unexpected {other}"),
        })
        .collect()
}

#[test]
fn imported_ca_issues_valid_certificates() {
    let original = CertificateAuthority::generate(fixed_now()).unwrap();
    let stored = original.export(&operator_key('a')).unwrap();
    assert!(!stored.sealed_key.contains("PRIVATE"));
    let imported = CertificateAuthority::import(&stored, &operator_key('a')).unwrap();
    assert_eq!(imported.bundle_pem(), original.bundle_pem());
    let issued = issue(&imported, AGENT_LIFETIME).unwrap();
    let (_, leaf) = X509Certificate::from_der(&issued.der).unwrap();
    let (_, root) = X509Certificate::from_der(&original.certificate).unwrap();
    leaf.verify_signature(Some(root.public_key())).unwrap();
    assert!(
        format!("{imported:?}").starts_with("CertificateAuthority { validity"),
        "{imported:?}"
    );
}

#[test]
fn import_rejects_wrong_operator_key_or_certificate() {
    let stored = CertificateAuthority::generate(fixed_now())
        .unwrap()
        .export(&operator_key('a'))
        .unwrap();
    let error = CertificateAuthority::import(&stored, &operator_key('b')).unwrap_err();
    assert!(
        matches!(error, CaError::Seal(SealError::WrongKey { .. })),
        "{error}"
    );

    let certificate_pem = CertificateAuthority::generate(fixed_now())
        .unwrap()
        .certificate_pem();
    let mismatched = SealedCa {
        certificate_pem,
        ..stored.clone()
    };
    assert!(matches!(
        CertificateAuthority::import(&mismatched, &operator_key('a')),
        Err(CaError::KeyMismatch)
    ));

    let broken = SealedCa {
        certificate_pem: "hello".to_owned(),
        ..stored
    };
    assert!(matches!(
        CertificateAuthority::import(&broken, &operator_key('a')),
        Err(CaError::InvalidRoot)
    ));
}

#[test]
fn names_and_usages_in_csr_are_ignored() {
    let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut malicious = CertificateParams::default();
    malicious.subject_alt_names = vec![
        SanType::URI(
            "warren://group/grp-0000000009/agent/agt-0000000009"
                .try_into()
                .unwrap(),
        ),
        SanType::DnsName("gateway.example".try_into().unwrap()),
    ];
    malicious.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    malicious.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let csr = malicious.serialize_request(&pair).unwrap();
    let authority = CertificateAuthority::generate(fixed_now()).unwrap();
    let group = GroupId::from_random(1);
    let agent = AgentId::from_random(2);
    let request = AgentCsr::parse(csr.der()).unwrap();
    let issued = authority
        .issue_agent(&request, group, agent, fixed_now(), AGENT_LIFETIME)
        .unwrap();

    assert_eq!(
        subject_alt_names(&issued.der),
        [
            "warren://group/grp-0000000001/agent/agt-0000000002",
            "agt-0000000002.agent.warren.internal"
        ]
    );
    let (_, certificate) = X509Certificate::from_der(&issued.der).unwrap();
    assert!(!certificate.is_ca());
    assert_eq!(
        certificate.public_key().subject_public_key.data.as_ref(),
        pair.public_key_raw()
    );
    let usage = certificate.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.client_auth && usage.server_auth && !usage.any);
    assert!(
        !certificate
            .key_usage()
            .unwrap()
            .unwrap()
            .value
            .key_cert_sign()
    );
    assert_eq!(
        issued.validity.not_before,
        fixed_now() - CLOCK_SKEW_ALLOWANCE
    );
    assert_eq!(issued.validity.not_after, fixed_now() + AGENT_LIFETIME);
}

#[test]
fn serials_are_random_and_long() {
    let authority = CertificateAuthority::generate(fixed_now()).unwrap();
    let one = issue(&authority, AGENT_LIFETIME).unwrap();
    let other = issue(&authority, AGENT_LIFETIME).unwrap();
    assert_ne!(one.serial, other.serial);
    assert_eq!(one.serial.len(), 32);
    assert_eq!(
        PeerIdentity::from_leaf(&one.der, fixed_now())
            .unwrap()
            .serial,
        one.serial
    );
}

#[test]
fn invalid_csrs_are_rejected() {
    let good = PrivateKey::generate().unwrap().csr_der().unwrap();
    let mut forged = good.clone();
    // Flipping a bit in the public key invalidates the signature.
    let at = good.len() - 90;
    forged[at] ^= 1;
    assert!(matches!(
        AgentCsr::parse(&forged),
        Err(CaError::InvalidRequest { .. })
    ));
    assert!(matches!(
        AgentCsr::parse(b""),
        Err(CaError::InvalidRequest { .. })
    ));
    assert!(matches!(
        AgentCsr::parse(b"-----BEGIN x"),
        Err(CaError::InvalidRequest { .. })
    ));
    let large = vec![b'x'; MAX_CSR_BYTES + 1];
    assert!(matches!(
        AgentCsr::parse(&large),
        Err(CaError::RequestTooLarge)
    ));
    for algorithm in [&PKCS_ED25519, &PKCS_ECDSA_P384_SHA384] {
        let pair = KeyPair::generate_for(algorithm).unwrap();
        let csr = CertificateParams::default()
            .serialize_request(&pair)
            .unwrap();
        assert!(matches!(
            AgentCsr::parse(csr.der()),
            Err(CaError::UnsupportedKeyType)
        ));
    }
    for len in 0..good.len() {
        assert!(AgentCsr::parse(&good[..len]).is_err());
    }
}

#[test]
fn leaf_never_outlives_root() {
    let authority = CertificateAuthority::generate(fixed_now()).unwrap();
    let issued = issue(&authority, ROOT_LIFETIME * 2).unwrap();
    assert_eq!(issued.validity.not_after, authority.validity().not_after);
    assert!(matches!(
        issue(&authority, Duration::from_secs(59)),
        Err(CaError::LifetimeTooShort)
    ));
    let after_expiry = fixed_now() + ROOT_LIFETIME;
    let group = GroupId::from_random(1);
    let agent = AgentId::from_random(2);
    let result = authority.issue_agent(&request(), group, agent, after_expiry, AGENT_LIFETIME);
    assert!(matches!(result, Err(CaError::Expired)));
}

#[test]
fn gateway_certificate_has_sans_and_client_auth() {
    let authority = CertificateAuthority::generate(fixed_now()).unwrap();
    let issued = gateway(
        &authority,
        &[
            "GW.example",
            "*.gw.example",
            "127.0.0.1",
            "::1",
            "localhost",
        ],
    )
    .unwrap();
    assert_eq!(
        subject_alt_names(&issued.der)[..5],
        [
            "warren://gateway/gwy-0000000003",
            "gwy-0000000003.gateway.warren.internal",
            "gw.example",
            "*.gw.example",
            "[127, 0, 0, 1]"
        ]
    );
    let (_, certificate) = X509Certificate::from_der(&issued.der).unwrap();
    let usage = certificate.extended_key_usage().unwrap().unwrap().value;
    assert!(usage.server_auth && usage.client_auth && !usage.any);
    assert!(matches!(gateway(&authority, &[]), Err(CaError::NoName)));
    for invalid in [
        "",
        "a b",
        "exa*mple",
        "*.*.example",
        "https://gw",
        "gw.example.",
        "ü.example",
    ] {
        assert!(
            matches!(
                gateway(&authority, &[invalid]),
                Err(CaError::InvalidName { .. })
            ),
            "{invalid}"
        );
    }
}

#[test]
fn gateway_certificate_rejects_reserved_domains() {
    let authority = CertificateAuthority::generate(fixed_now()).unwrap();
    let agent = agent_dns_name(AgentId::from_random(2));
    let other = gateway_dns_name(GatewayId::from_random(9));
    for name in [
        &*agent,
        "*.agent.warren.internal",
        "AGENT.warren.internal",
        &*other,
        "*.gateway.warren.internal",
    ] {
        assert!(
            matches!(
                gateway(&authority, &[name]),
                Err(CaError::InvalidName { .. })
            ),
            "{name}"
        );
    }
}

#[test]
fn at_most_two_roots_are_trusted() {
    let old = CertificateAuthority::generate(fixed_now()).unwrap();
    let mut new = CertificateAuthority::generate(fixed_now()).unwrap();
    new.add_trusted_root(&old.certificate_pem()).unwrap();
    new.add_trusted_root(&old.certificate_pem()).unwrap();
    new.add_trusted_root(&new.certificate_pem()).unwrap();
    assert_eq!(
        new.bundle_pem(),
        new.certificate_pem() + &old.certificate_pem()
    );
    let third = CertificateAuthority::generate(fixed_now()).unwrap();
    assert!(matches!(
        new.add_trusted_root(&third.certificate_pem()),
        Err(CaError::TooManyRoots)
    ));
    let leaf = issue(&old, AGENT_LIFETIME).unwrap();
    assert!(matches!(
        new.add_trusted_root(&leaf.pem),
        Err(CaError::InvalidRoot)
    ));
}

#[test]
fn root_has_path_length_zero() {
    let authority = CertificateAuthority::generate(fixed_now()).unwrap();
    let (_, root) = X509Certificate::from_der(&authority.certificate).unwrap();
    let constraints = root.basic_constraints().unwrap().unwrap().value;
    assert!(constraints.ca && constraints.path_len_constraint == Some(0));
    assert!(root.extensions().iter().any(|extension| {
        matches!(
            extension.parsed_extension(),
            ParsedExtension::SubjectKeyIdentifier(_)
        )
    }));
    assert_eq!(authority.validity().not_after, fixed_now() + ROOT_LIFETIME);
}
