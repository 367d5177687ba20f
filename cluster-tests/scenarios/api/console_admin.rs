//! The console's pages for customers, users, tokens, callers, webhooks, gateways and the audit log.

use warren_testkit::{Site, servers::alert_receivers::WebhookReceiver, target};

use crate::api::console::browser_test_command;

#[test(heavy)]
#[ignore = "needs Node.js and Chromium"]
fn console_manages_access_within_role_and_scope() {
    let mut browser = browser_test_command("administration.mjs");
    let receiver = WebhookReceiver::start(&[]);
    let config = format!(
        "webhooks: {{allowed_networks: [127.0.0.0/8]}}\nnotify: [{{name: ops, webhook: {{url: '{}'}}}}]\n",
        receiver.url()
    );
    let mut site = Site::builder().gateway_config(&config).start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    for name in ["orders", "reports"] {
        site.create_resource(name, target::echo());
    }
    let output = browser
        .args([site.url(), site.admin_token()])
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
