//! Folder resources over WebDAV, including agent and gateway crashes.

use std::{
    fs,
    io::Write,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use warren_testkit::{
    Place, Process, Site, eventually,
    tools::{Need, require},
};

use super::applications::{curl, new_token};

const SOON: Duration = Duration::from_secs(30);

struct Share {
    site: Site,
    folder: PathBuf,
    url: String,
    token: String,
}

impl Share {
    fn new(agents: usize) -> Self {
        require(&[Need::Program("curl")]);
        let mut site = Site::builder().start();
        let (folder, file) = (site.path("drop"), site.path("agent.yaml"));
        fs::create_dir(&folder).unwrap();
        fs::write(&file, format!("folders: {{drop: {{path: '{}', writable: true}}}}", folder.display()))
            .unwrap();
        for number in 0..agents {
            site.add_agent(&format!("agent-{number}"), &["--config", file.to_str().unwrap()]);
        }
        site.wait_for_members(agents);
        let create = ["resources", "create", "drop", "--group", "site", "--folder", "drop"];
        let created = site.json(&[&create[..], &["--listen", "127.0.0.1:0"]].concat());
        assert_eq!((created["type"].as_str(), created["auth"].as_str()), (Some("folder"), Some("token")));
        let at = created["listen"].as_str().unwrap().to_owned();
        let token = new_token(&site, "etl", "site/drop");
        Self { site, folder, url: format!("https://{at}"), token }
    }

    /// Sends a request and returns the response, including its headers.
    fn ask(&self, method: &str, path: &str, more: &[&str]) -> String {
        let (token, url) = (format!("Warren-Token: {}", self.token), format!("{}/{path}", self.url));
        curl(&self.site, &[&["--http2", "-H", &token, "-X", method, &url], more].concat())
    }
}

fn header<'a>(answer: &'a str, name: &str) -> Option<&'a str> {
    answer.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

#[test]
#[ignore = "needs litmus and curl"]
fn litmus_passes_over_two_agents() {
    require(&[Need::Program("litmus")]);
    let share = Share::new(2);
    let (api, ca, home) = (share.site.url(), share.site.ca(), share.site.path("connect"));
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
    let mut connect = Process::start("connect", &home, &args.map(str::to_owned), &Place::default());
    let url = format!("http://{}/", connect.ready()["endpoints"][0]["listen"].as_str().unwrap());
    let done = Command::new("litmus").arg(url).current_dir(home).output().unwrap();
    let told = String::from_utf8_lossy(&done.stdout);
    assert!(done.status.success() && told.matches(" 0 failed").count() == 5, "{told}");
}

#[test]
#[ignore = "needs curl"]
fn a_lock_outlives_the_agent_that_granted_it() {
    let mut share = Share::new(2);
    let wanted =
        "<lockinfo xmlns='DAV:'><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>";
    let granted = share.ask("LOCK", "a", &["-d", wanted]);
    let shown = format!("If: <{}/a> ({})", share.url, header(&granted, "lock-token").expect(&granted));
    let by = share.site.spread("drop");
    share.site.agents.iter_mut().find(|agent| by.contains_key(&agent.id)).unwrap().process.kill();
    for (more, status) in
        [(&["-H", &shown, "-d", "holder"][..], "HTTP/2 204"), (&["-d", "other"], "HTTP/2 423")]
    {
        let (got, _) = eventually("the other agent answers", SOON, || {
            Some(share.ask("PUT", "a", more)).filter(|got| header(got, "warren-reason").is_none())
        });
        assert!(got.starts_with(status), "{got}");
    }
    assert_eq!(fs::read_to_string(share.folder.join("a")).unwrap(), "holder");
}

#[test]
#[ignore = "needs curl"]
fn an_upload_that_breaks_off_leaves_the_old_file_whoever_dies() {
    let mut share = Share::new(1);
    let tag = header(&share.ask("PUT", "a", &["-d", "old"]), "etag").unwrap().to_owned();
    let keys = share.site.json(&["s3-keys", "--token", &share.token]);
    let keys = ["AccessKeyId", "SecretAccessKey"].map(|name| keys[name].as_str().unwrap()).join(":");
    let (login, url, key) =
        (format!("etl:{}", share.token), format!("{}/a", share.url), format!("{}/drop/a", share.url));
    let by_s3 = [
        "--aws-sigv4",
        "aws:amz:us-east-1:s3",
        "-H",
        "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        "-u",
        &keys,
        &key,
    ];
    for who in ["caller", "gateway", "agent"] {
        let files = || fs::read_dir(&share.folder).unwrap().flatten();
        let before: Vec<_> = files().map(|file| file.path()).collect();
        let uploads = [&["-u", &login, &url][..], &by_s3].map(|way| {
            let mut curl = Command::new("curl");
            curl.args(["-s", "--http1.1", "--noproxy", "*", "--cacert", &share.site.ca(), "-T", "-"]);
            let mut curl = curl.args(way).stdin(Stdio::piped()).spawn().unwrap();
            curl.stdin.as_mut().unwrap().write_all(&vec![b'x'; 500_000]).unwrap();
            curl
        });
        eventually("both uploads have started", SOON, || {
            let new = files().filter(|file| !before.contains(&file.path()));
            (new.filter(|file| file.metadata().is_ok_and(|found| found.len() > 0)).count() == 2).then_some(())
        });
        if who == "gateway" {
            share.site.kill_gateway();
            share.site.restart_gateway();
        } else if who == "agent" {
            share.site.agents[0].process.kill();
            share.site.agents[0].restart();
        }
        for mut upload in uploads {
            upload.kill().unwrap();
            upload.wait().unwrap();
        }
        let (got, _) = eventually("the folder answers", SOON, || {
            Some(share.ask("GET", "a", &[])).filter(|got| got.starts_with("HTTP/2 200"))
        });
        assert!(got.ends_with("\r\nold") && header(&got, "etag") == Some(&tag), "{who}");
        let listed = share.ask("PROPFIND", "", &["-H", "Depth: 1"]);
        assert_eq!(listed.matches("<D:response>").count(), 2, "{who}: {listed}");
    }
}

#[test]
#[ignore = "needs curl"]
fn folder_that_contains_the_data_directory_is_refused_on_reload_and_at_start() {
    let mut share = Share::new(1);
    fs::write(share.folder.join("a"), "shared").unwrap();
    let link = share.site.path("link");
    std::os::unix::fs::symlink(share.site.agents[0].data(), &link).unwrap();
    let config = format!("folders: {{drop: {{path: '{}'}}}}", link.display());
    fs::write(share.site.path("agent.yaml"), config).unwrap();
    let refusal = "the folder overlaps the data directory";

    share.site.agents[0].process.hang_up();
    eventually("the reload is refused", SOON, || {
        share.site.agents[0].process.log().contains(refusal).then_some(())
    });
    assert!(share.ask("GET", "a", &[]).contains("shared"));
    assert!(share.ask("GET", "agent.json", &[]).starts_with("HTTP/2 404"));

    share.site.agents[0].process.kill();
    let mut agent = warren_testkit::warren();
    agent.args(["agent", "--gateway", &share.site.url(), "--config"]).arg(share.site.path("agent.yaml"));
    let output = agent.arg("--data-dir").arg(share.site.agents[0].data()).output().unwrap();
    assert!(
        output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains(refusal),
        "{output:?}"
    );
}
