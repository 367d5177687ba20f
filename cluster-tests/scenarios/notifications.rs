//! Webhook and email alerts are sent once when they fire and once when they resolve.

use std::time::{Duration, Instant};

use warren_testkit::{
    GROUP, OtherGateway, Postgres, Site, eventually, hold,
    inbox::{Hook, Mailbox, Posted},
    target,
};

/// Maximum time from an agent's crash to the notification.
const TOLD_WITHIN: Duration = Duration::from_secs(15);
const SOON: Duration = Duration::from_secs(60);
/// How long to watch for a duplicate notification.
const QUIET: Duration = Duration::from_secs(8);

/// Waits for the webhook request with this number, counting from 1.
fn wait(hook: &Hook, number: usize, within: Duration) -> Posted {
    let what = format!("message {number}");
    eventually(&what, within, || hook.posted().into_iter().nth(number - 1)).0
}

/// Returns the unresponsive agents that the message lists under `list`, which is `firing` or `resolved`.
fn members(message: &Posted, list: &str) -> Vec<String> {
    let groups = message.json()["data"]["groups"].clone();
    let groups = groups.as_array().unwrap().clone();
    let troubles = groups.iter().flat_map(|group| group[list].as_array().unwrap().clone());
    let lost = troubles.filter(|trouble| trouble["type"] == "agent_not_responding");
    lost.map(|trouble| trouble["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_killed_agent_is_told_once_by_webhook_and_mail_and_so_is_its_return() {
    let (ops, weak, slow) =
        (Hook::start(&[]), Hook::start(&[500, 500]), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let mailbox = Mailbox::start();
    let (hangs, mails) = (slow.local_addr().unwrap(), mailbox.url());
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n").unwrap();
    let file = format!(
        "notify:\n\
         - {{name: hangs, webhook: {{url: 'http://{hangs}/'}}}}\n\
         - {{name: ops, webhook: {{url: '{}', secret_file: '{}'}}}}\n\
         - {{name: weak, webhook: {{url: '{}'}}}}\n\
         - {{name: others, groups: [elsewhere], webhook: {{url: '{}'}}}}\n\
         - {{name: mail, email: {{server: '{mails}', tls: false, from: warren@x, to: [ann@x, gone@x, bob@x]}}}}\n",
        ops.url(),
        secret.path().display(),
        weak.url(),
        ops.url(),
    );
    let mut site = Site::builder().gateway_file(&file).start();
    for number in 1..=3 {
        site.add_agent(&format!("agent-{number}"), &[]);
    }
    site.wait_for_members(3);

    let killed = Instant::now();
    site.agents[1].process.kill();
    let message = wait(&ops, 1, TOLD_WITHIN);
    let (letter, _) = eventually("an email arrives", TOLD_WITHIN, || mailbox.letters().first().cloned());
    let took = [message.at, letter.at].map(|at| at.duration_since(killed));
    println!("webhook after {:?}, mail after {:?}", took[0], took[1]);
    assert!(took.iter().all(|took| *took < TOLD_WITHIN), "{took:?}");
    let event = message.json();
    assert_eq!(
        (&event["type"], &event["subject"]),
        (&"warren.alert.firing".into(), &"site".into()),
        "{event}"
    );
    assert_eq!(members(&message, "firing"), ["agent-2"], "{event}");
    assert_eq!(event["id"], message.headers["webhook-id"]);
    assert!(message.headers["webhook-signature"].starts_with("v1,"));
    assert_eq!(letter.to, ["ann@x", "bob@x"], "an invalid recipient does not block the others");
    assert!(letter.text.contains("agent-2 is not responding"), "{}", letter.text);

    // The third delivery attempt succeeds.
    wait(&weak, 3, SOON);
    hold("no duplicate is sent", QUIET, || {
        (ops.posted().len(), weak.posted().len(), mailbox.letters().len()) == (1, 3, 1)
    });
    let tries = weak.posted();
    let ids: Vec<_> = tries.iter().map(|posted| &posted.headers["webhook-id"]).collect();
    assert!(ids.iter().all(|id| *id == ids[0]) && tries[0].text == tries[2].text, "{ids:?}");

    let listed = site.json(&["notifications", "list"]);
    let of = |name: &str| listed.as_array().unwrap().iter().find(|one| one["name"] == name).unwrap().clone();
    assert!(of("mail")["last_error"].as_str().unwrap().contains("recipient gone@x was rejected"), "{listed}");
    assert_eq!(
        (&of("hangs")["pending_groups"], &of("ops")["pending_groups"]),
        (&1.into(), &0.into()),
        "{listed}"
    );

    site.agents[1].restart();
    let message = wait(&ops, 2, SOON);
    assert_eq!(
        (message.json()["type"].as_str(), members(&message, "resolved").len()),
        (Some("warren.alert.resolved"), 1)
    );
    eventually("the resolution email arrives", SOON, || mailbox.letters().get(1).cloned());

    // Neither a gateway restart nor a graceful agent shutdown causes a notification.
    site.wait_for_members(3);
    site.kill_gateway();
    site.restart_gateway();
    site.wait_for_members(3);
    site.agents[2].process.terminate();
    hold("planned restarts send no alert", QUIET * 2, || {
        (ops.posted().len(), mailbox.letters().len()) == (2, 2)
    });

    let tested = site.run(&["notifications", "test", "ops"]).ok();
    assert!(tested.stdout.contains("ops"), "{}", tested.stdout);
    assert_eq!(wait(&ops, 3, SOON).json()["type"], "warren.test");
    let refused = site.run(&["notifications", "test", "nobody"]);
    assert!(refused.code != 0 && refused.stderr.contains("hangs, ops, weak"), "{}", refused.stderr);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn of_two_gateways_one_tells_and_the_other_goes_on_after_it() {
    let postgres = Postgres::start(&[]);
    let hook = Hook::start(&[]);
    let (store, key) = (postgres.database("warren"), postgres.data().with_file_name("operator.key"));
    let file = postgres.data().with_file_name("notify.yaml");
    std::fs::write(&file, format!("notify: [{{name: ops, webhook: {{url: '{}'}}}}]\n", hook.url())).unwrap();
    let shared =
        ["--store", &store, "--operator-key-file", key.to_str().unwrap(), "--config", file.to_str().unwrap()];
    let mut site = Site::builder().gateway_args(&shared).start();
    let other = OtherGateway::start(&site, 2, &shared);
    site.add_agent("agent-1", &["--gateway", &other.url]);
    site.add_agent("agent-2", &["--gateway", &other.url]);
    site.wait_for_members(2);
    hold("nothing is wrong", QUIET, || hook.posted().is_empty());

    site.agents[1].process.kill();
    assert_eq!(members(&wait(&hook, 1, TOLD_WITHIN), "firing"), ["agent-2"]);
    hold("only one gateway sends the alert", QUIET, || hook.posted().len() == 1);

    // The resolution is sent once, regardless of which gateway sent the alert.
    site.kill_gateway();
    site.agents[1].restart();
    let message = wait(&hook, 2, SOON);
    assert_eq!(members(&message, "resolved"), ["agent-2"], "{}", message.text);
    hold("no duplicate is sent", QUIET, || hook.posted().len() == 2);
}

#[test]
fn deleting_an_unreachable_resource_is_reported_as_a_deletion() {
    let hook = Hook::start(&[]);
    let file = format!("notify: [{{name: ops, webhook: {{url: '{}'}}}}]\n", hook.url());
    let mut site = Site::builder().gateway_file(&file).start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    site.resource("typo", target::refusing());
    let alert = |list: &str| {
        let find = || {
            let events = hook.posted().into_iter().map(|posted| posted.json());
            let mut alerts =
                events.filter_map(|event| event["data"]["groups"][0][list].as_array().cloned()).flatten();
            alerts.find(|alert| alert["type"] == "resource_down" && alert["name"] == "typo")
        };
        eventually(list, SOON, find).0
    };
    alert("firing");

    site.run(&["resources", "delete", "typo", "--group", GROUP]).ok();
    assert_eq!(alert("resolved")["resolution"], "deleted");
    assert!(hook.posted().iter().any(|posted| posted.text.contains("resource typo was deleted")));
}
