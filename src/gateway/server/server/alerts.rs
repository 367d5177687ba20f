//! Starts the event task, and provides the alerts about the gateway's own certificates and
//! conditions.

use std::time::{Duration, SystemTime};

use warren_alerting::{Alert, EventTask};

use super::GatewayComponents;

/// How long before the CA expires its alert fires. A new root needs time to reach every agent and
/// user.
const CA_EXPIRY_THRESHOLD: Duration = Duration::from_secs(90 * 86_400);
const CERTIFICATE_EXPIRY_THRESHOLD: Duration = Duration::from_secs(14 * 86_400);

/// Sends alerts and lifecycle events until the gateway starts draining.
pub(super) async fn run_notifier(components: GatewayComponents) {
    let stop = components.shutdown.resign.clone();
    let task = EventTask {
        registry: components.registry.clone(),
        store: components.state.store.clone(),
        gateway: components.record.id,
        peers: components.peers.clone(),
        receivers: components.admin.receivers.clone(),
        sender: components.admin.webhooks.clone(),
        gateway_alerts: Box::new(move || gateway_alerts(&components)),
    };
    task.run(stop).await;
}

fn gateway_alerts(components: &GatewayComponents) -> Vec<Alert> {
    let mut alerts = certificate_alerts(components);
    let conditions = components.registry.health().gateway_conditions().current();
    alerts.extend(Alert::for_gateway_conditions(
        components.record.id,
        &components.record.url,
        &conditions,
    ));
    alerts
}

fn certificate_alerts(components: &GatewayComponents) -> Vec<Alert> {
    let now = SystemTime::now();
    let gateway = components.record.id;
    let root = components.state.ca.current().gateway_root().validity();
    // All gateways share the CA, so its alert has a fixed ID and is sent only once.
    let id = "ca".to_owned();
    let name = "the gateway CA".to_owned();
    let root = Alert::for_expiring_certificate(id, name, root, CA_EXPIRY_THRESHOLD, now);
    let expiry_alert = |id: String, name: String, validity| {
        Alert::for_expiring_certificate(id, name, validity, CERTIFICATE_EXPIRY_THRESHOLD, now)
    };
    let own = components.certificate.key.validity().ok();
    let own = own.and_then(|own| {
        expiry_alert(
            gateway.to_string(),
            format!("gateway {}", components.record.url),
            own,
        )
    });
    let callers = components.public_certificate.validity();
    let callers = callers.and_then(|own| {
        expiry_alert(
            format!("{gateway}/callers"),
            format!("callers of {}", components.record.url),
            own,
        )
    });
    [root, own, callers].into_iter().flatten().collect()
}
