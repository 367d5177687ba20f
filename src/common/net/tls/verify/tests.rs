//! Tests of which certificates a configured CA makes trusted, and of the errors for the others.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, KeyPair, NameConstraints, date_time_ymd,
};

use super::*;

type Change = fn(&mut CertificateParams);

fn params(common_name: &str, names: &[&str], change: Change) -> CertificateParams {
    let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    change(&mut params);
    params
}

fn as_ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

fn self_signed(params: CertificateParams) -> CertifiedIssuer<'static, KeyPair> {
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Returns `ok` or the error message.
fn verify(leaf: &CertificateDer<'_>, ca: String, name: &str) -> String {
    let verifier = verifier(&CertVerification::Roots(ca)).unwrap();
    let result =
        verifier.verify_server_cert(leaf, &[], &name.try_into().unwrap(), &[], UnixTime::now());
    result.map_or_else(
        |error| TlsFailure::from_rustls(&error).to_string(),
        |_| "ok".to_owned(),
    )
}

#[test]
fn key_share_is_for_the_mandatory_group_and_no_group_is_lost() {
    assert_eq!(PROVIDER.kx_groups[0].name(), rustls::NamedGroup::secp256r1);
    assert_eq!(PROVIDER.kx_groups.len(), default_provider().kx_groups.len());
}

#[test]
fn legacy_certificates_are_checked_for_name_validity_and_usage() {
    let expired: Change = |params| params.not_after = date_time_ymd(2020, 1, 2);
    let future: Change = |params| params.not_before = date_time_ymd(2090, 1, 2);
    let for_clients: Change =
        |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let cases: [(&str, &[&str], Change, &str, &str); 12] = [
        ("x", &["db.corp"], as_ca, "db.corp", "ok"),
        ("DB.corp", &[], as_ca, "db.corp", "ok"),
        ("10.0.0.1", &[], |_| (), "10.0.0.1", "ok"),
        ("*.a.corp", &[], |_| (), "db.a.corp", "ok"),
        ("*.a.corp", &[], |_| (), "x.db.a.corp", "does not match"),
        ("*.corp", &[], |_| (), "db.corp", "does not match"),
        ("*.0.0.1", &[], |_| (), "10.0.0.1", "does not match"),
        (
            "db.corp",
            &[],
            as_ca,
            "other",
            "hostname `other` (it is valid for db.corp)",
        ),
        (
            "db.corp",
            &["a.corp", "10.0.0.1"],
            as_ca,
            "db.corp",
            "(it is valid for a.corp, 10.0.0.1)",
        ),
        (
            "db.corp",
            &[],
            expired,
            "db.corp",
            "has expired (valid until 2020-01-02T00:00:00Z)",
        ),
        (
            "db.corp",
            &[],
            future,
            "db.corp",
            "not yet valid (valid from 2090-01-02T00:00:00Z)",
        ),
        ("db.corp", &[], for_clients, "db.corp", "extended key usage"),
    ];
    let ca = self_signed(params("ca", &[], as_ca));
    for (common_name, names, change, name, expected) in cases {
        let params = params(common_name, names, change);
        let issued = params
            .signed_by(&KeyPair::generate().unwrap(), &ca)
            .unwrap();
        let own = self_signed(params);
        for result in [
            verify(own.der(), own.pem(), name),
            verify(issued.der(), ca.pem(), name),
        ] {
            assert!(
                result.contains(expected),
                "{common_name} as {name}: {result}"
            );
        }
    }
}

#[test]
fn legacy_certificates_need_the_key_of_an_unconstrained_ca() {
    let [own, twin] = [(); 2].map(|()| self_signed(params("db.corp", &[], as_ca)));
    let result = verify(own.der(), twin.pem(), "db.corp");
    assert_eq!(
        result,
        "the server certificate is self-signed and not trusted (CN=db.corp)"
    );

    let [ca, twin] = [(); 2].map(|()| self_signed(params("ca", &[], as_ca)));
    let issue = |ca: &CertifiedIssuer<'_, KeyPair>| {
        params("db.corp", &[], |_| ())
            .signed_by(&KeyPair::generate().unwrap(), ca)
            .unwrap()
    };
    let result = verify(issue(&ca).der(), twin.pem(), "db.corp");
    assert_eq!(
        result,
        "the server certificate is signed by an untrusted CA (CN=ca)"
    );

    let mut constrained = params("ca", &[], as_ca);
    let permitted_subtrees = vec![GeneralSubtree::DnsName("other".to_owned())];
    constrained.name_constraints = Some(NameConstraints {
        permitted_subtrees,
        excluded_subtrees: Vec::new(),
    });
    let ca = self_signed(constrained);
    let result = verify(issue(&ca).der(), ca.pem(), "db.corp");
    assert!(result.contains("no subject alternative name"), "{result}");
}
