//! Certificate signing requests of enrolling agents, and the certificates of peers and targets.

use std::time::{Duration, UNIX_EPOCH};

use warren_core::id::{AgentId, GatewayId, GroupId};
use warren_identity::{
    AgentCsr, CertificateAuthority, GatewayIdentity, PeerIdentity, PrivateKey, Validity,
};
use warren_net::tls::channel_binding;

use crate::Target;

/// Input: a certificate in DER, or a signing request in DER or PEM.
pub(super) const TARGET: Target = Target {
    name: "certificates",
    check,
    seeds,
};

const NOW: Duration = Duration::from_secs(1_800_000_000);

fn check(input: &[u8]) -> bool {
    let now = UNIX_EPOCH + NOW;
    let is_request = AgentCsr::parse(input)
        .map_err(|error| error.to_string())
        .is_ok();
    let is_agent = PeerIdentity::from_leaf(input, now)
        .map_err(|error| error.to_string())
        .is_ok();
    let is_gateway = GatewayIdentity::from_chain(Some(&[input.into()])).is_some();
    assert!(
        u8::from(is_request) + u8::from(is_agent) + u8::from(is_gateway) <= 1,
        "ambiguous identity"
    );
    if let Ok(validity) = Validity::from_der(input) {
        let _ = (validity.renew_at(), validity.remaining(now));
        assert!(!is_agent || validity.contains(now));
    }
    assert!(channel_binding(input).is_none_or(|hash| matches!(hash.len(), 32 | 48 | 64)));
    is_request || is_agent || is_gateway
}

fn seeds() -> Vec<Vec<u8>> {
    let now = UNIX_EPOCH + NOW;
    let lifetime = Duration::from_secs(3600);
    let ca = CertificateAuthority::generate(now).expect("create a CA");
    let key = PrivateKey::generate().expect("create a key");
    let der = key.csr_der().expect("create a request");
    let request = AgentCsr::parse(&der).expect("a valid request");
    let agent = ca.issue_agent(
        &request,
        GroupId::from_random(1),
        AgentId::from_random(2),
        now,
        lifetime,
    );
    let gateway = ca.issue_gateway(
        GatewayId::from_random(3),
        &["localhost".to_owned()],
        now,
        lifetime,
    );
    let [agent, gateway] = [agent, gateway.map(|(issued, _)| issued)]
        .map(|issued| issued.expect("issue a certificate").der.to_vec());
    vec![der, agent, gateway]
}
