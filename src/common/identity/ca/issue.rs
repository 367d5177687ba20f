//! Builds and signs agent and gateway certificates (RFC 5280).

use std::{
    net::IpAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, KeyUsagePurpose, NameConstraints, PublicKeyData, SanType, SerialNumber,
};
use rustls_pki_types::{CertificateDer, ServerName};
use warren_core::{
    group::timing::Timing,
    id::{AgentId, GatewayId, GroupId},
};

use super::{
    AgentCsr, CLOCK_SKEW_ALLOWANCE, CaError, CertificateAuthority, params_with_name, serial, to_pem,
};
use crate::{
    peer_identity::{self, Validity},
    private_key::PrivateKey,
};

const AGENT_DOMAIN: &str = "agent.warren.internal";
const GATEWAY_DOMAIN: &str = "gateway.warren.internal";
const ASCII_ONLY: &str = "only ASCII characters are allowed";

/// A newly issued certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCertificate {
    pub pem: String,
    pub der: CertificateDer<'static>,
    /// The serial number in lowercase hex. See [`super::serial_sequence`] for what it encodes.
    pub serial: String,
    pub validity: Validity,
}

/// Returns the DNS name in an agent's certificate. The name is never resolved. Peers use it as the
/// TLS server name, so a connection to the wrong agent fails.
pub fn agent_dns_name(agent: AgentId) -> String {
    format!("{agent}.{AGENT_DOMAIN}")
}

/// Returns [`agent_dns_name`] as a rustls server name.
pub fn agent_server_name(agent: AgentId) -> ServerName<'static> {
    ServerName::try_from(agent_dns_name(agent)).expect("IDs are valid DNS labels")
}

/// Returns the internal DNS name in a gateway's certificate. The name is never resolved. Peer
/// gateways use it as the TLS server name, regardless of the address that they dial.
pub fn gateway_dns_name(gateway: GatewayId) -> String {
    format!("{gateway}.{GATEWAY_DOMAIN}")
}

/// Returns [`gateway_dns_name`] as a rustls server name.
pub fn gateway_server_name(gateway: GatewayId) -> ServerName<'static> {
    ServerName::try_from(gateway_dns_name(gateway)).expect("IDs are valid DNS labels")
}

impl CertificateAuthority {
    /// Returns this root as PEM, with name constraints (RFC 5280, section 4.2.1.10). It verifies only
    /// TLS servers with `names`, as for [`Self::issue_gateway`], or their subdomains.
    ///
    /// # Errors
    ///
    /// Fails if signing fails.
    pub fn constrained_pem(&self, names: &[String]) -> Result<String, CaError> {
        // A type of name without a permitted subtree would be unrestricted.
        let names = names
            .iter()
            .map(String::as_str)
            .chain([GATEWAY_DOMAIN, "127.0.0.1"]);
        let permitted = names.map(|name| match name.parse() {
            Ok(ip) => GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(ip, u8::MAX)),
            Err(_) => GeneralSubtree::DnsName(name.trim_start_matches("*.").to_owned()),
        });

        let mut params = self.reissue_params(BasicConstraints::Constrained(0))?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: permitted.collect(),
            excluded_subtrees: Vec::new(),
        });
        Ok(to_pem(&self.sign_certificate(&params, self.key.pair())?))
    }

    /// Issues an agent's certificate, for both client and server authentication.
    ///
    /// The SANs are the agent's identity URI and [`agent_dns_name`]. The certificate expires after
    /// `lifetime` or with the root, whichever comes first.
    ///
    /// # Errors
    ///
    /// Fails if `lifetime` is under one minute, the root has expired, or signing fails.
    pub fn issue_agent(
        &self,
        request: &AgentCsr,
        group: GroupId,
        agent: AgentId,
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<IssuedCertificate, CaError> {
        let names = vec![
            uri_san(peer_identity::agent_uri(group, agent))?,
            dns_san(agent_dns_name(agent))?,
        ];
        let usages = vec![
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::ServerAuth,
        ];
        let mut params = leaf_params(&agent.to_string(), names, usages);
        if let Some(attributes) = &request.attributes {
            params
                .distinguished_name
                .push(DnType::OrganizationalUnitName, attributes.as_str());
        }

        let serial = if request.is_unrecorded {
            serial::generate_unrecorded(now, request.predecessor)
        } else {
            serial::generate(now, request.predecessor)
        };
        sign(self, params, &request.public_key, serial, now, lifetime)
    }

    /// Generates a key and issues a gateway certificate for it. `names` are DNS names (optionally
    /// with a leading `*.`) or IP addresses.
    ///
    /// # Errors
    ///
    /// Fails if `names` is empty or has an invalid or reserved name, and for the same reasons as
    /// [`Self::issue_agent`].
    pub fn issue_gateway(
        &self,
        id: GatewayId,
        names: &[String],
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<(IssuedCertificate, PrivateKey), CaError> {
        if names.is_empty() {
            return Err(CaError::NoName);
        }

        let mut sans = vec![
            uri_san(peer_identity::gateway_uri(id))?,
            dns_san(gateway_dns_name(id))?,
        ];
        for name in names {
            sans.push(parse_gateway_san(name)?);
        }

        let usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let params = leaf_params(&id.to_string(), sans, usages);

        let key = PrivateKey::generate()?;
        let serial = serial::generate(now, 0);
        let certificate = sign(self, params, key.pair(), serial, now, lifetime)?;
        Ok((certificate, key))
    }
}

fn leaf_params(
    common_name: &str,
    names: Vec<SanType>,
    usages: Vec<ExtendedKeyUsagePurpose>,
) -> CertificateParams {
    let mut params = params_with_name(common_name);
    params.subject_alt_names = names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages;
    params.use_authority_key_identifier_extension = true;
    params
}

fn sign(
    authority: &CertificateAuthority,
    mut params: CertificateParams,
    key: &impl PublicKeyData,
    serial: SerialNumber,
    now: SystemTime,
    lifetime: Duration,
) -> Result<IssuedCertificate, CaError> {
    if lifetime < Timing::current().min_certificate_lifetime {
        return Err(CaError::LifetimeTooShort);
    }
    let root_expiry = authority.validity.not_after;
    if now >= root_expiry {
        return Err(CaError::Expired);
    }

    let not_after = now
        .checked_add(lifetime)
        .map_or(root_expiry, |end| end.min(root_expiry));
    let validity = Validity {
        not_before: truncate_to_seconds(now - CLOCK_SKEW_ALLOWANCE),
        not_after: truncate_to_seconds(not_after),
    };

    let serial_hex = peer_identity::hex_serial(serial.as_ref());
    params.not_before = validity.not_before.into();
    params.not_after = validity.not_after.into();
    params.serial_number = Some(serial);

    let der = authority.sign_certificate(&params, key)?;
    Ok(IssuedCertificate {
        pem: to_pem(&der),
        der,
        serial: serial_hex,
        validity,
    })
}

/// Rounds `time` down to a whole second, the resolution of X.509 validity times.
fn truncate_to_seconds(time: SystemTime) -> SystemTime {
    UNIX_EPOCH
        + Duration::from_secs(
            time.duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs(),
        )
}

fn parse_gateway_san(name: &str) -> Result<SanType, CaError> {
    if let Ok(address) = name.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }

    let lower = name.to_ascii_lowercase();
    let base_name = lower.strip_prefix("*.").unwrap_or(&lower);
    if !matches!(ServerName::try_from(base_name), Ok(ServerName::DnsName(_)))
        || base_name.ends_with('.')
    {
        return Err(invalid_name(name, "expected a DNS name or an IP address"));
    }

    // These names would let a gateway impersonate an agent or another gateway.
    if is_in_domain(base_name, AGENT_DOMAIN) {
        return Err(invalid_name(name, "this domain is reserved for agents"));
    }
    if is_in_domain(base_name, GATEWAY_DOMAIN) {
        return Err(invalid_name(
            name,
            "this domain is reserved for gateway peering",
        ));
    }
    dns_san(lower)
}

fn is_in_domain(name: &str, domain: &str) -> bool {
    name == domain || name.ends_with(&format!(".{domain}"))
}

fn invalid_name(name: &str, reason: &'static str) -> CaError {
    CaError::InvalidName {
        name: name.to_owned(),
        reason,
    }
}

fn dns_san(name: String) -> Result<SanType, CaError> {
    let ia5 = name.as_str().try_into();
    ia5.map(SanType::DnsName).map_err(|_| CaError::InvalidName {
        name,
        reason: ASCII_ONLY,
    })
}

fn uri_san(name: String) -> Result<SanType, CaError> {
    let ia5 = name.as_str().try_into();
    ia5.map(SanType::URI).map_err(|_| CaError::InvalidName {
        name,
        reason: ASCII_ONLY,
    })
}
