//! Raises the conditions for the gateway's certificates that are about to expire.

use std::time::{Duration, SystemTime};

use warren_core::{condition::ConditionKind, message_formatting::display_timestamp};
use warren_identity::Validity;

use super::GatewayComponents;

/// A new CA certificate needs time to reach every agent and user.
const CA_THRESHOLD: Duration = Duration::from_secs(90 * 86_400);
const THRESHOLD: Duration = Duration::from_secs(14 * 86_400);

pub(super) fn update_conditions(components: &GatewayComponents, now: SystemTime) {
    let ca = components.state.ca.current().gateway_root().validity();
    let certificates = [
        ("CA", Some(ca)),
        ("gateway", components.certificate.key.validity().ok()),
        ("public", components.public_certificate.validity()),
    ];
    let expiring = certificates.into_iter().find_map(|(name, validity)| {
        let expiry = describe_expiry(validity?, THRESHOLD, now)?;
        Some(format!("the {name} certificate is {expiry}"))
    });

    let conditions = components.registry.health().gateway_conditions();
    conditions.set(
        ConditionKind::GatewayCertificateExpiring,
        expiring.as_deref(),
    );

    let ca_expiry = describe_expiry(ca, CA_THRESHOLD, now);
    conditions.set(ConditionKind::CaExpiring, ca_expiry.as_deref());
}

/// Returns `None` while `threshold` or a quarter of the certificate's lifetime remains.
fn describe_expiry(validity: Validity, threshold: Duration, now: SystemTime) -> Option<String> {
    let lifetime = validity
        .not_after
        .duration_since(validity.not_before)
        .unwrap_or_default();
    let remaining = validity.not_after.duration_since(now).unwrap_or_default();
    if remaining >= threshold.min(lifetime / 4) {
        return None;
    }
    Some(format!(
        "valid until {}",
        display_timestamp(validity.not_after)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_lived_certificate_is_expiring_only_in_its_last_quarter() {
        let day = |number: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(number * 86_400);
        for (lifetime, today, expected) in [
            (90, 75, false),
            (90, 77, true),
            (8, 5, false),
            (8, 7, true),
            (8, 9, true),
        ] {
            let validity = Validity {
                not_before: day(0),
                not_after: day(lifetime),
            };
            assert_eq!(
                describe_expiry(validity, THRESHOLD, day(today)).is_some(),
                expected
            );
        }
    }
}
