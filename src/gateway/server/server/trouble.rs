//! Starts the notifier and provides the expiry alerts for the gateway's own certificates.

use std::time::{Duration, SystemTime};

use warren_alerting::{Desk, Trouble};

use super::Parts;

/// Alert early for the CA, because a new root must reach every agent and user before the old one expires.
const AUTHORITY_LEFT: Duration = Duration::from_secs(90 * 86_400);
const CERTIFICATE_LEFT: Duration = Duration::from_secs(14 * 86_400);

/// Runs the notifier until the gateway starts draining.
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
    // All gateways share the CA, so its alert has a fixed ID and is sent only once.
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
