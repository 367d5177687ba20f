//! Receivers get one message when an outage begins, and one when it ends.

use std::time::{Duration, Instant};

use warren_testkit::{
    ExtraGateway, GROUP, Postgres, Site, assert_holds, eventually,
    servers::alert_receivers::{SmtpReceiver, WebhookReceiver, WebhookRequest},
    target,
};

/// Maximum time from an agent's crash to the notification.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long to watch for a duplicate notification.
const QUIET_PERIOD: Duration = Duration::from_secs(8);

/// Waits for the webhook request with this number, counting from 1.
fn wait_for_webhook(hook: &WebhookReceiver, number: usize, timeout: Duration) -> WebhookRequest {
    let what = format!("message {number}");
    eventually(&what, timeout, || {
        hook.requests().into_iter().nth(number - 1)
    })
    .0
}

/// Returns the agents that the message names as having no tunnel.
fn unresponsive_agent_names(message: &WebhookRequest) -> Vec<String> {
    let event = message.json();
    let conditions = event["data"]["conditions"].as_array().unwrap().iter();
    let lost = conditions.filter(|condition| condition["code"] == "no_tunnel");
    lost.map(|condition| condition["name"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn agent_crash_and_recovery_are_each_notified_once_by_webhook_and_email() {
    let ops = WebhookReceiver::start(&[]);
    let flaky = WebhookReceiver::start(&[500, 500]);
    let slow = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mailbox = SmtpReceiver::start();
    let hanging_address = slow.local_addr().unwrap();
    let smtp_url = mailbox.url();
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n").unwrap();
    let file = format!(
        "notify:\n\
         - {{name: hangs, webhook: {{url: 'http://{hanging_address}/'}}}}\n\
         - {{name: ops, webhook: {{url: '{}', secret_file: '{}'}}}}\n\
         - {{name: weak, webhook: {{url: '{}'}}}}\n\
         - {{name: others, groups: [elsewhere], webhook: {{url: '{}'}}}}\n\
         - {{name: mail, email: {{server: '{smtp_url}', tls: false, from: warren@x, to: [ann@x, gone@x, bob@x]}}}}\n",
        ops.url(),
        secret.path().display(),
        flaky.url(),
        ops.url(),
    );
    let mut site = Site::builder().gateway_config(&file).start();
    for number in 1..=3 {
        site.add_agent(&format!("agent-{number}"), &[]);
    }
    site.wait_for_members(3);

    let killed = Instant::now();
    site.agents[1].process.kill();
    let message = wait_for_webhook(&ops, 1, NOTIFICATION_TIMEOUT);
    let (email, _) = eventually("an email arrives", NOTIFICATION_TIMEOUT, || {
        mailbox.emails().first().cloned()
    });
    let elapsed =
        [message.received_at, email.received_at].map(|address| address.duration_since(killed));
    println!(
        "webhook after {:?}, mail after {:?}",
        elapsed[0], elapsed[1]
    );
    let event = message.json();
    assert_eq!(
        (&event["type"], &event["data"]["severity"]),
        (&"warren.group.state_changed".into(), &"warning".into()),
        "{event}"
    );
    assert_eq!(unresponsive_agent_names(&message), ["agent-2"], "{event}");
    assert_eq!(event["id"], message.headers["webhook-id"]);
    assert!(message.headers["webhook-signature"].starts_with("v1,"));
    assert_eq!(
        email.to,
        ["ann@x", "bob@x"],
        "an invalid recipient does not block the others"
    );
    assert!(email.text.contains("agent-2: no tunnel"), "{}", email.text);

    // The third delivery attempt succeeds.
    wait_for_webhook(&flaky, 3, TIMEOUT);
    assert_holds("no duplicate is sent", QUIET_PERIOD, || {
        (
            ops.requests().len(),
            flaky.requests().len(),
            mailbox.emails().len(),
        ) == (1, 3, 1)
    });
    let attempts = flaky.requests();
    let ids: Vec<_> = attempts
        .iter()
        .map(|posted| &posted.headers["webhook-id"])
        .collect();
    assert!(
        ids.iter().all(|id| *id == ids[0]) && attempts[0].body == attempts[2].body,
        "{ids:?}"
    );

    let listed = site.run_list(&["notifications", "list"]);
    let channel = |name: &str| {
        listed
            .as_array()
            .unwrap()
            .iter()
            .find(|one| one["name"] == name)
            .unwrap()
            .clone()
    };
    assert!(
        channel("mail")["last_error"]
            .as_str()
            .unwrap()
            .contains("recipient gone@x was rejected"),
        "{listed}"
    );
    assert_eq!(
        (
            &channel("hangs")["pending_deliveries"],
            &channel("ops")["pending_deliveries"]
        ),
        (&1.into(), &0.into()),
        "{listed}"
    );

    site.agents[1].restart();
    let message = wait_for_webhook(&ops, 2, TIMEOUT);
    assert_eq!(message.json()["data"]["state"], "healthy");
    eventually("the resolution email arrives", TIMEOUT, || {
        mailbox.emails().get(1).cloned()
    });
    // A gateway that is killed before it has recorded a delivery repeats it.
    eventually("the deliveries are recorded", TIMEOUT, || {
        let listed = site.run_list(&["notifications", "list"]);
        let channels = listed.as_array()?.iter();
        let mut counted = channels.filter(|one| one["name"] == "ops" || one["name"] == "mail");
        counted
            .all(|one| one["pending_deliveries"] == 0)
            .then_some(())
    });

    // Neither a gateway restart nor a graceful agent shutdown causes a notification.
    site.wait_for_members(3);
    site.kill_gateway();
    site.restart_gateway();
    site.wait_for_members(3);
    site.agents[2].process.terminate();
    assert_holds("planned restarts send no alert", QUIET_PERIOD, || {
        (ops.requests().len(), mailbox.emails().len()) == (2, 2)
    });

    let tested = site.run_json(&["notifications", "test", "ops"]);
    assert_eq!(tested["warning"], "");
    assert_eq!(
        wait_for_webhook(&ops, 3, TIMEOUT).json()["type"],
        "warren.test"
    );
    let refused = site.run(&["notifications", "test", "nobody"]);
    assert!(
        refused.code != 0 && refused.stderr.contains("hangs, ops, weak"),
        "{}",
        refused.stderr
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn two_gateways_notify_once_and_fail_over() {
    let postgres = Postgres::start(&[]);
    let hook = WebhookReceiver::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let file = postgres.data_dir().with_file_name("notify.yaml");
    std::fs::write(
        &file,
        format!(
            "notify: [{{name: ops, webhook: {{url: '{}'}}}}]\n",
            hook.url()
        ),
    )
    .unwrap();
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
        "--config",
        file.to_str().unwrap(),
    ];
    let mut site = Site::builder().gateway_args(&shared).start();
    let other = ExtraGateway::start(&site, 2, &shared);
    // With two agents, the loss of quorum and the tie-break would cause notifications of their own.
    for name in ["agent-1", "agent-2", "agent-3"] {
        site.add_agent(name, &["--gateway", &other.url]);
    }
    site.wait_for_members(3);
    assert_holds("nothing is wrong", QUIET_PERIOD, || {
        hook.requests().is_empty()
    });

    site.agents[1].process.kill();
    assert_eq!(
        unresponsive_agent_names(&wait_for_webhook(&hook, 1, NOTIFICATION_TIMEOUT)),
        ["agent-2"]
    );
    assert_holds("only one gateway sends the alert", QUIET_PERIOD, || {
        hook.requests().len() == 1
    });

    // The resolution is sent once, regardless of which gateway sent the alert.
    site.kill_gateway();
    site.agents[1].restart();
    // The gateway's own failure is reported separately.
    let group_states = || -> Vec<_> {
        let events = hook.requests().into_iter().map(|request| request.json());
        events
            .filter(|event| event["subject"] != "gateways")
            .map(|event| event["data"]["state"].clone())
            .collect()
    };
    eventually("the recovery is sent", TIMEOUT, || {
        group_states().get(1).cloned()
    });
    assert_holds("no duplicate is sent", QUIET_PERIOD, || {
        group_states() == ["at_risk", "healthy"]
    });
}

#[test]
fn slack_message_names_the_unreachable_resource() {
    let hook = WebhookReceiver::start(&[]);
    let file = format!(
        "notify: [{{name: ops, webhook: {{url: '{}', format: slack}}}}]\n",
        hook.url()
    );
    let mut site = Site::builder().gateway_config(&file).start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    site.create_resource("typo", target::refusing());
    // It has never worked, so it is no emergency.
    let outage = wait_for_webhook(&hook, 1, TIMEOUT).body;
    assert!(
        outage.contains("Warning: site is degraded")
            && outage.contains("typo: target is unreachable"),
        "{outage}"
    );

    site.run(&["resources", "delete", "typo", "--group", GROUP])
        .assert_success();
    let end = wait_for_webhook(&hook, 2, TIMEOUT).body;
    assert!(end.contains("Resolved: site"), "{end}");
}
