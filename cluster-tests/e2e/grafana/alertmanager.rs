//! A real Alertmanager with the example config, and a webhook that records its notifications.

use std::{net::SocketAddr, process::Command};

use serde_json::Value;
use tempfile::TempDir;
use warren_testkit::{ChildGuard, ports, servers::alert_receivers::WebhookReceiver};

use super::read_grafana_file;
use crate::process::{start_server, write_file};

pub(super) struct Alertmanager {
    pub(super) address: SocketAddr,
    webhook: WebhookReceiver,
    taken: usize,
    _server: ChildGuard,
    _dir: TempDir,
}

pub(super) struct Notification {
    pub(super) alert: String,
    /// The status, receiver, alert and group, such as `firing page WarrenGroupCritical acme/plant`.
    pub(super) title: String,
    pub(super) text: String,
}

impl Alertmanager {
    pub(super) fn start() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let webhook = WebhookReceiver::start(&[]);
        let config = read_grafana_file("alertmanager.yml")
            .replace("http://127.0.0.1:5001", &webhook.url())
            .replace("group_wait: 30s", "group_wait: 2s")
            .replace("group_interval: 5m", "group_interval: 2s");
        write_file(dir.path(), "alertmanager.yml", &config);
        let address = ports::reserve();
        let mut command = Command::new("prometheus-alertmanager");
        command
            .current_dir(dir.path())
            .args(["--config.file=alertmanager.yml", "--storage.path=data"])
            .args(["--cluster.listen-address=", "--log.level=warn"])
            .arg(format!("--web.listen-address={address}"));
        Self {
            address,
            webhook,
            taken: 0,
            _server: start_server(&mut command, address),
            _dir: dir,
        }
    }

    /// Returns the notifications since the last call.
    pub(super) fn take_notifications(&mut self) -> Vec<Notification> {
        let requests = self.webhook.requests().split_off(self.taken);
        self.taken += requests.len();
        requests
            .iter()
            .map(|request| parse_notification(&request.json()))
            .collect()
    }
}

fn parse_notification(body: &Value) -> Notification {
    let join = |values: &[&Value]| {
        let words: Vec<_> = values.iter().filter_map(|value| value.as_str()).collect();
        words.join(" ")
    };
    let labels = &body["groupLabels"];
    let first = &body["alerts"][0];
    Notification {
        alert: join(&[&labels["alertname"]]),
        title: join(&[
            &body["status"],
            &body["receiver"],
            &labels["alertname"],
            &labels["group"],
        ]),
        text: join(&[
            &first["labels"]["condition"],
            &first["annotations"]["description"],
        ]),
    }
}
