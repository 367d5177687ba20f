//! Fixtures for this crate's tests.

use std::sync::Arc;

use warren_core::id::GatewayId;
use warren_gateway_config::config::notify::{
    ReceiverConfig, ReceiverTransport, WebhookConfig, WebhookFormat, WebhookUrlSource,
};
use warren_identity::KeyRing;
use warren_store::testing::{name, open_test_store};

use crate::{EventContext, Receivers, sender::WebhookSender, timeouts::EventTimeouts};

pub(crate) async fn event_task(dir: &tempfile::TempDir) -> Arc<EventContext> {
    let url = WebhookUrlSource::File("unused".into());
    let transport = ReceiverTransport::Webhook(WebhookConfig {
        url,
        secret_file: None,
        format: WebhookFormat::Slack,
    });
    let receiver = ReceiverConfig {
        name: name("ops"),
        transport,
        groups: Vec::new(),
        customers: Vec::new(),
        ca: None,
    };
    Arc::new(EventContext {
        registry: Default::default(),
        store: open_test_store(dir).await,
        gateway: GatewayId::from_random(1),
        peers: Default::default(),
        receivers: Receivers::new(vec![receiver], ""),
        sender: WebhookSender::new(Default::default(), &KeyRing::generate().unwrap(), ""),
        timeouts: EventTimeouts::DEFAULT,
    })
}
