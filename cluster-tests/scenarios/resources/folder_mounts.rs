//! Folders whose share is not mounted, with real bind mounts and rclone.

use std::{fs, process::Command, time::Duration};

use serde_json::Value;
use warren_testkit::{
    Site, eventually,
    faults::disk::MountNamespace,
    requirements::{Requirement, require},
};

use super::http_resources::{create_caller_token, curl};

const TIMEOUT: Duration = Duration::from_secs(30);
const FILES: usize = 5;

/// Agents that each mount the directory `share` at their own mount point, and serve its
/// subdirectory `in`.
struct MountedShare {
    site: Site,
    mounts: MountNamespace,
    mount_options: &'static str,
    url: String,
    token: String,
}

impl MountedShare {
    /// Starts one agent for each element of `mounted`, which says whether it has the share at
    /// first.
    fn new(mount_options: &'static str, mounted: &[bool]) -> Self {
        require(&[
            Requirement::Namespaces,
            Requirement::Program("rclone"),
            Requirement::Program("curl"),
        ]);
        let site = Site::builder().start();
        fs::create_dir_all(site.path("share/in")).unwrap();
        for number in 0..FILES {
            fs::write(site.path(&format!("share/in/{number}")), "invoice").unwrap();
        }
        let mounts = MountNamespace::create();
        let mut share = Self {
            site,
            mounts,
            mount_options,
            url: String::new(),
            token: String::new(),
        };
        for (agent, is_mounted) in mounted.iter().enumerate() {
            let folder = share.site.path(&format!("mount-{agent}/in"));
            let config = share.site.path(&format!("agent-{agent}.yaml"));
            fs::create_dir_all(&folder).unwrap();
            fs::write(
                &config,
                format!(
                    "folders: {{drop: {{path: '{}', writable: true}}}}",
                    folder.display()
                ),
            )
            .unwrap();
            if *is_mounted {
                share.mount(agent);
            }
            let args = ["--config", config.to_str().unwrap()];
            share
                .site
                .add_agent_in(&share.mounts.launch_env(), &format!("agent-{agent}"), &args);
        }
        share.site.wait_for_members(mounted.len());
        let create = "resources create drop --group site --folder drop --listen 127.0.0.1:0 --health-check 1s";
        let created = share.site.run_json(&create.split(' ').collect::<Vec<_>>());
        share.url = format!("https://{}", created["listen"].as_str().unwrap());
        share.token = create_caller_token(&share.site, "etl", "site/drop");
        share
    }

    fn mount(&self, agent: usize) {
        self.mounts.bind(
            &self.site.path("share"),
            &self.site.path(&format!("mount-{agent}")),
            self.mount_options,
        );
    }

    fn unmount(&self, agent: usize) {
        self.mounts
            .unmount(&self.site.path(&format!("mount-{agent}")));
    }

    /// Returns whether `rclone sync` to the directory `copy` succeeds. Panics if the copy lacks a
    /// file afterward.
    fn sync(&self) -> bool {
        let mut rclone = Command::new("rclone");
        rclone.args([
            "sync",
            ":webdav:",
            "--webdav-url",
            &self.url,
            "--webdav-bearer-token",
            &self.token,
        ]);
        rclone.args([
            "--retries",
            "1",
            "--low-level-retries",
            "1",
            "--ca-cert",
            &self.site.ca_path(),
        ]);
        let output = rclone
            .arg(self.site.path("copy"))
            .env("NO_PROXY", "*")
            .output()
            .unwrap();
        assert!(self.count_files("copy") >= FILES, "{output:?}");
        output.status.success()
    }

    /// Returns whether an upload is acknowledged. Panics if it is, and the share does not have it.
    fn upload(&self, name: &str) -> bool {
        let token = format!("Warren-Token: {}", self.token);
        let url = format!("{}/{name}", self.url);
        let response = curl(
            &self.site,
            &["--http2", "-H", &token, "-X", "PUT", "-d", "new", &url],
        );
        let is_acknowledged = response.starts_with("HTTP/2 201");
        assert!(
            is_acknowledged || response.starts_with("HTTP/2 5"),
            "{response}"
        );
        assert_eq!(
            self.site.path("share/in").join(name).exists(),
            is_acknowledged
        );
        is_acknowledged
    }

    fn count_files(&self, directory: &str) -> usize {
        fs::read_dir(self.site.path(directory)).unwrap().count()
    }

    fn resource(&self) -> Value {
        self.site.resource("drop")
    }

    fn wait_for_condition(&self, code: &str) -> String {
        let find = || {
            let resource = self.resource();
            let found = resource["conditions"]
                .as_array()?
                .iter()
                .find(|condition| condition["code"] == code)?;
            Some(found["message"].as_str()?.to_owned())
        };
        eventually(code, TIMEOUT, find).0
    }

    fn wait_for_healthy_agents(&self, count: usize) {
        eventually("the agents are healthy", TIMEOUT, || {
            (self.resource()["healthy_agents"] == count).then_some(())
        });
    }
}

#[test]
#[ignore = "needs root, rclone and curl"]
fn agents_without_the_share_neither_list_nor_store_files() {
    let mut share = MountedShare::new("rw", &[false, true]);
    assert!(share.sync() && share.upload("first"));
    let message = share.wait_for_condition("folders_differ");
    assert!(message.ends_with(": agent-0"), "{message}");
    assert_eq!(share.resource()["policy"], "active_standby");

    share.mount(0);
    share.wait_for_healthy_agents(2);
    share.unmount(0);
    assert!(share.upload("second") && share.sync());
    share.unmount(1);
    assert!(!share.upload("third") && !share.sync());

    share.site.agents[1].process.kill();
    share.site.agents[1].restart();
    share.wait_for_condition("wrong_folder");
    assert!(!share.upload("third") && !share.sync());
    share.mount(1);
    eventually("the share is served again", TIMEOUT, || {
        share.upload("third").then_some(())
    });
    assert_eq!(
        share.count_files("mount-0/in") + share.count_files("mount-1/in"),
        0
    );
}

#[test]
#[ignore = "needs root, rclone and curl"]
fn read_only_share_is_missed_until_the_site_accepts_another_directory() {
    let share = MountedShare::new("ro", &[true]);
    assert!(share.sync());
    share.unmount(0);
    assert!(!share.sync() && !share.upload("new"));
    share.mount(0);
    eventually("the share is served again", TIMEOUT, || {
        share.sync().then_some(())
    });

    // Status trusts a session over a health check that has been failing for longer.
    share.wait_for_healthy_agents(1);
    share.unmount(0);
    let message = share.wait_for_condition("wrong_folder");
    assert!(
        message.contains("warren agent accept-folder drop"),
        "{message}"
    );
    let mut accept = warren_testkit::warren();
    accept
        .args(["agent", "accept-folder", "drop", "--data-dir"])
        .arg(share.site.agents[0].data_dir());
    assert!(accept.output().unwrap().status.success());
    share.wait_for_healthy_agents(1);
}
