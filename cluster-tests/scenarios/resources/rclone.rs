//! `rclone sync` with the settings that the folders guide recommends.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::Path,
    process::Command,
    time::{Duration, SystemTime},
};

use warren_testkit::{
    Site,
    requirements::{Requirement, require},
};

const NAME: &str = "K\u{f6}ln + 100% #1.txt";

fn write_at(path: &Path, content: &str, unix_time_ms: u64) {
    fs::write(path, content).unwrap();
    File::open(path)
        .unwrap()
        .set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(unix_time_ms))
        .unwrap();
}

/// Returns a file's content and its modification time in seconds.
fn describe(path: &Path) -> Option<(String, i64)> {
    Some((
        fs::read_to_string(path).ok()?,
        path.metadata().ok()?.mtime(),
    ))
}

#[test]
#[ignore = "needs rclone"]
fn rclone_sync_sees_every_change_in_both_directions() {
    require(&[Requirement::Program("rclone")]);
    let mut site = Site::builder().start();
    let folder = site.path("drop");
    let config = site.path("agent.yaml");
    fs::create_dir(&folder).unwrap();
    fs::write(
        &config,
        format!(
            "folders: {{drop: {{path: '{}', writable: true}}}}",
            folder.display()
        ),
    )
    .unwrap();
    site.add_agent("agent", &["--config", config.to_str().unwrap()]);
    site.wait_for_members(1);
    let create = [
        "resources",
        "create",
        "drop",
        "--group",
        "site",
        "--folder",
        "drop",
        "--listen",
        "127.0.0.1:0",
    ];
    let url = format!(
        "https://{}",
        site.run_json(&create)["listen"].as_str().unwrap()
    );
    let token = super::http_resources::create_caller_token(&site, "etl", "site/drop");
    let keys = site.run_json(&["s3-keys", "--token", &token]);
    let [key, secret] = ["AccessKeyId", "SecretAccessKey"].map(|name| keys[name].as_str().unwrap());
    let s3 = format!(
        "type = s3\nprovider = Other\nendpoint = {url}\naccess_key_id = {key}\nsecret_access_key = {secret}"
    );
    let remotes = format!(
        "[webdav]\ntype = webdav\nvendor = owncloud\nurl = {url}\nbearer_token = {token}\n\
         [s3]\n{s3}\n[multipart]\n{s3}\nupload_cutoff = 0\n"
    );
    fs::write(site.path("rclone.conf"), remotes).unwrap();
    let rclone = |args: &[&str]| {
        let mut rclone = Command::new("rclone");
        rclone.args(args).args([
            "--retries",
            "1",
            "--low-level-retries",
            "1",
            "--ca-cert",
            &site.ca_path(),
        ]);
        rclone
            .arg("--config")
            .arg(site.path("rclone.conf"))
            .env("NO_PROXY", "*")
            .env_remove("AWS_CA_BUNDLE");
        let output = rclone.output().unwrap();
        assert!(
            output.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    };

    let mut failures = Vec::new();
    // WebDAV has whole seconds. Over S3, the edits are within one second.
    for (remote, bucket, step_ms) in [
        ("webdav", "", 1_000),
        ("s3", "drop/", 1),
        ("multipart", "drop/", 1),
    ] {
        let local_dir = site.path(remote);
        let remote_dir = format!("{remote}:{bucket}{remote}");
        fs::create_dir(&local_dir).unwrap();
        let local = local_dir.join(NAME);
        let at_site = folder.join(remote).join(NAME);
        let local_dir = local_dir.to_str().unwrap();
        let mut check = |step: &str, content: &str| {
            let local = describe(&local);
            let at_site = describe(&at_site);
            if local != at_site || local.as_ref().is_none_or(|(found, _)| found != content) {
                failures.push(format!(
                    "{remote}, {step}: local {local:?}, site {at_site:?}"
                ));
            }
        };
        let time = |steps: u64| 1_600_000_000_000 + steps * step_ms;
        for (content, steps) in [("price: 100", 1), ("price: 900", 2), ("price: 500", 0)] {
            write_at(&local, content, time(steps));
            rclone(&["sync", local_dir, &remote_dir]);
            check("upload", content);
        }
        if remote == "multipart" {
            continue;
        }
        for (content, steps) in [("price: 300", 3), ("price: 400", 4)] {
            write_at(&at_site, content, time(steps));
            rclone(&["sync", &remote_dir, local_dir]);
            check("download", content);
        }
        // This sends a PROPPATCH, or copies the object onto itself.
        rclone(&[
            "touch",
            "--timestamp",
            "2011-03-13T07:06:40",
            &format!("{remote_dir}/{NAME}"),
        ]);
        write_at(&local, "price: 400", 1_300_000_000_000);
        check("touch", "price: 400");
        let inode = at_site.metadata().unwrap().ino();
        rclone(&["sync", local_dir, &remote_dir]);
        if at_site.metadata().unwrap().ino() != inode {
            failures.push(format!("{remote}: an unchanged file was uploaded again"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
