//! Tells people of trouble, the gateway's own included.

use std::time::{Duration, SystemTime};

use warren_alerting::{Desk, Trouble};

use super::Parts;

/// A new root must reach every agent and every person before the old one ends.
const AUTHORITY_LEFT: Duration = Duration::from_secs(90 * 86_400);
const CERTIFICATE_LEFT: Duration = Duration::from_secs(14 * 86_400);

/// Runs until the gateway drains.
pub(super) async fn tell(parts: Parts, certificate_lifetime: Duration) {
    let (registry, store) = (parts.registry.clone(), parts.foundation.store.clone());
    let (gateway, receivers) = (parts.record.id, parts.receivers.clone());
    let stop = parts.tokens.drain.clone();
    let own = Box::new(move || certificates(&parts));
    Desk::new(registry, store, gateway, receivers, certificate_lifetime, own).run(stop).await;
}

fn certificates(parts: &Parts) -> Vec<Trouble> {
    let (now, gateway) = (SystemTime::now(), parts.record.id);
    let root = parts.foundation.authority.current().root().validity();
    // All gateways have the same, which is told once.
    let root = Trouble::certificate("ca".to_owned(), "the gateway CA".to_owned(), root, AUTHORITY_LEFT, now);
    let of =
        |id: String, name: String, validity| Trouble::certificate(id, name, validity, CERTIFICATE_LEFT, now);
    let own = parts.certificate.key.validity().ok();
    let own = own.and_then(|own| of(gateway.to_string(), format!("gateway {}", parts.record.url), own));
    let callers = parts.caller_certificate.as_ref().and_then(|callers| callers.key.validity().ok());
    let callers = callers
        .and_then(|own| of(format!("{gateway}/callers"), format!("callers of {}", parts.record.url), own));
    [root, own, callers].into_iter().flatten().collect()
}
