//! Folder resources over WebDAV, including agent and gateway crashes.

use std::{
    fs,
    io::Write,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use warren_testkit::{
    LaunchEnv, Process, Site, eventually,
    requirements::{Requirement, require},
};

use super::http_resources::{create_caller_token, curl};

const TIMEOUT: Duration = Duration::from_secs(30);

struct FolderFixture {
    site: Site,
    folder: PathBuf,
    url: String,
    token: String,
}

impl FolderFixture {
    fn new(agents: usize) -> Self {
        require(&[Requirement::Program("curl")]);
        let mut site = Site::builder().start();
        let folder = site.path("drop");
        let file = site.path("agent.yaml");
        fs::create_dir(&folder).unwrap();
        fs::write(
            &file,
            format!(
                "folders: {{drop: {{path: '{}', writable: true}}}}",
                folder.display()
            ),
        )
        .unwrap();
        for number in 0..agents {
            site.add_agent(
                &format!("agent-{number}"),
                &["--config", file.to_str().unwrap()],
            );
        }
        site.wait_for_members(agents);
        let create = [
            "resources",
            "create",
            "drop",
            "--group",
            "site",
            "--folder",
            "drop",
        ];
        let created = site.run_json(&[&create[..], &["--listen", "127.0.0.1:0"]].concat());
        assert_eq!(
            (created["type"].as_str(), created["auth"].as_str()),
            (Some("folder"), Some("token"))
        );
        let address = created["listen"].as_str().unwrap().to_owned();
        let token = create_caller_token(&site, "etl", "site/drop");
        Self {
            site,
            folder,
            url: format!("https://{address}"),
            token,
        }
    }

    /// Sends a request and returns the response, including its headers.
    fn request(&self, method: &str, path: &str, extra: &[&str]) -> String {
        let token = format!("Warren-Token: {}", self.token);
        let url = format!("{}/{path}", self.url);
        curl(
            &self.site,
            &[&["--http2", "-H", &token, "-X", method, &url], extra].concat(),
        )
    }
}

fn find_header<'a>(response: &'a str, name: &str) -> Option<&'a str> {
    response
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

#[test]
#[ignore = "needs litmus and curl"]
fn litmus_suite_passes_with_two_agents() {
    require(&[Requirement::Program("litmus")]);
    let share = FolderFixture::new(2);
    let api = share.site.url();
    let ca = share.site.ca_path();
    let home = share.site.path("connect");
    let args = [
        "connect",
        "site/drop",
        "--api",
        &api,
        "--ca",
        &ca,
        "--token",
        &share.token,
        "--listen",
        "127.0.0.1:0",
    ];
    let mut connect = Process::start(
        "connect",
        &home,
        &args.map(str::to_owned),
        &LaunchEnv::default(),
    );
    let url = format!(
        "http://{}/",
        connect.wait_ready()["endpoints"][0]["listen"]
            .as_str()
            .unwrap()
    );
    let output = Command::new("litmus")
        .arg(url)
        .current_dir(home)
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.matches(" 0 failed").count() == 5,
        "{stdout}"
    );
}

#[test]
#[ignore = "needs curl"]
fn webdav_lock_survives_death_of_granting_agent() {
    let mut share = FolderFixture::new(2);
    let lock_request = "<lockinfo xmlns='DAV:'><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>";
    let granted = share.request("LOCK", "a", &["-d", lock_request]);
    let if_header = format!(
        "If: <{}/a> ({})",
        share.url,
        find_header(&granted, "lock-token").expect(&granted)
    );
    let sessions_by_agent = share.site.sessions_per_member("drop");
    share
        .site
        .agents
        .iter_mut()
        .find(|agent| sessions_by_agent.contains_key(&agent.id))
        .unwrap()
        .process
        .kill();
    for (extra, status) in [
        (&["-H", &if_header, "-d", "holder"][..], "HTTP/2 204"),
        (&["-d", "other"], "HTTP/2 423"),
    ] {
        let (response, _) = eventually("the other agent answers", TIMEOUT, || {
            Some(share.request("PUT", "a", extra))
                .filter(|response| find_header(response, "warren-reason").is_none())
        });
        assert!(response.starts_with(status), "{response}");
    }
    assert_eq!(
        fs::read_to_string(share.folder.join("a")).unwrap(),
        "holder"
    );
}

#[test]
#[ignore = "needs curl"]
fn interrupted_upload_leaves_old_file_intact() {
    let mut share = FolderFixture::new(1);
    let tag = find_header(&share.request("PUT", "a", &["-d", "old"]), "etag")
        .unwrap()
        .to_owned();
    let keys = share.site.run_json(&["s3-keys", "--token", &share.token]);
    let keys = ["AccessKeyId", "SecretAccessKey"]
        .map(|name| keys[name].as_str().unwrap())
        .join(":");
    let login = format!("etl:{}", share.token);
    let url = format!("{}/a", share.url);
    let key = format!("{}/drop/a", share.url);
    let s3_args = [
        "--aws-sigv4",
        "aws:amz:us-east-1:s3",
        "-H",
        "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        "-u",
        &keys,
        &key,
    ];
    for victim in ["caller", "gateway", "agent"] {
        let files = || fs::read_dir(&share.folder).unwrap().flatten();
        let before: Vec<_> = files().map(|file| file.path()).collect();
        let uploads = [&["-u", &login, &url][..], &s3_args].map(|upload_args| {
            let mut curl = Command::new("curl");
            curl.args([
                "-s",
                "--http1.1",
                "--noproxy",
                "*",
                "--cacert",
                &share.site.ca_path(),
                "-T",
                "-",
            ]);
            let mut curl = curl
                .args(upload_args)
                .stdin(Stdio::piped())
                .spawn()
                .unwrap();
            curl.stdin
                .as_mut()
                .unwrap()
                .write_all(&vec![b'x'; 500_000])
                .unwrap();
            curl
        });
        eventually("both uploads have started", TIMEOUT, || {
            let new = files().filter(|file| !before.contains(&file.path()));
            (new.filter(|file| file.metadata().is_ok_and(|found| found.len() > 0))
                .count()
                == 2)
                .then_some(())
        });
        if victim == "gateway" {
            share.site.kill_gateway();
            share.site.restart_gateway();
        } else if victim == "agent" {
            share.site.agents[0].process.kill();
            share.site.agents[0].restart();
        }
        for mut upload in uploads {
            upload.kill().unwrap();
            upload.wait().unwrap();
        }
        let (response, _) = eventually("the folder answers", TIMEOUT, || {
            Some(share.request("GET", "a", &[]))
                .filter(|response| response.starts_with("HTTP/2 200"))
        });
        assert!(
            response.ends_with("\r\nold") && find_header(&response, "etag") == Some(&tag),
            "{victim}"
        );
        let listed = share.request("PROPFIND", "", &["-H", "Depth: 1"]);
        assert_eq!(
            listed.matches("<D:response>").count(),
            2,
            "{victim}: {listed}"
        );
    }
}

#[test]
#[ignore = "needs curl"]
fn folder_that_contains_the_data_directory_is_refused_on_reload_and_at_start() {
    let mut share = FolderFixture::new(1);
    fs::write(share.folder.join("a"), "shared").unwrap();
    let link = share.site.path("link");
    std::os::unix::fs::symlink(share.site.agents[0].data_dir(), &link).unwrap();
    let config = format!("folders: {{drop: {{path: '{}'}}}}", link.display());
    fs::write(share.site.path("agent.yaml"), config).unwrap();
    let refusal = "the folder overlaps the data directory";

    share.site.agents[0].process.send_sighup();
    eventually("the reload is refused", TIMEOUT, || {
        share.site.agents[0]
            .process
            .log()
            .contains(refusal)
            .then_some(())
    });
    assert!(share.request("GET", "a", &[]).contains("shared"));
    assert!(
        share
            .request("GET", "agent.json", &[])
            .starts_with("HTTP/2 404")
    );

    share.site.agents[0].process.kill();
    let mut agent = warren_testkit::warren();
    agent
        .args(["agent", "--gateway", &share.site.url(), "--config"])
        .arg(share.site.path("agent.yaml"));
    let output = agent
        .arg("--data-dir")
        .arg(share.site.agents[0].data_dir())
        .output()
        .unwrap();
    assert!(
        output.status.code() == Some(2)
            && String::from_utf8_lossy(&output.stderr).contains(refusal),
        "{output:?}"
    );
}
