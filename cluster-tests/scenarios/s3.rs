//! Folder resources over the S3 API, tested with boto3.

use std::{fs, process::Command};

use warren_testkit::{
    Place, Process, Site,
    tools::{Need, require},
};

const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios/s3/client.py");

/// Runs the boto3 script against `address` with S3 keys derived from `token`, and returns its output.
fn client(site: &Site, address: &str, token: &str, args: &[&str]) -> String {
    let keys = site.json(&["s3-keys", "--token", token]);
    let key = |name: &str| keys[name].as_str().unwrap().to_owned();
    assert!(!key("AccessKeyId").contains(token) && key("SecretAccessKey") != token);
    let done = Command::new("python3")
        .arg(CLIENT)
        .args(args)
        .envs([("AWS_ACCESS_KEY_ID", key("AccessKeyId")), ("AWS_SECRET_ACCESS_KEY", key("SecretAccessKey"))])
        .envs([("AWS_ENDPOINT_URL", address.to_owned()), ("AWS_CA_BUNDLE", site.ca())])
        .envs([("AWS_REGION", "us-east-1"), ("NO_PROXY", "*"), ("AWS_EC2_METADATA_DISABLED", "true")])
        .output()
        .unwrap();
    let (out, errors) = (String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
    assert!(done.status.success(), "{args:?}: {out}{errors}");
    out.into_owned()
}

#[test]
#[ignore = "needs boto3"]
fn programs_of_s3_use_a_folder_and_lose_nothing_with_an_agent() {
    require(&[Need::Python("boto3")]);
    let mut site = Site::builder().start();
    let folder = site.path("drop");
    fs::create_dir(&folder).unwrap();
    fs::write(site.path("secret"), "hunter2").unwrap();
    std::os::unix::fs::symlink("../secret", folder.join("link")).unwrap();
    let file = site.path("agent.yaml");
    let text = format!(
        "folders: {{drop: {{path: '{0}', writable: true}}, shown: {{path: '{0}'}}}}",
        folder.display()
    );
    fs::write(&file, text).unwrap();
    for name in ["agent-1", "agent-2"] {
        site.add_agent(name, &["--config", file.to_str().unwrap()]);
    }
    site.wait_for_members(2);
    let made = site.json(&["callers", "create", "etl", "--allow", "site/*"]);
    let token = made["token"].as_str().unwrap();
    let offer = |name: &str, folder: &str| {
        let create =
            ["resources", "create", name, "--group", "site", "--folder", folder, "--listen", "127.0.0.1:0"];
        format!("https://{}", site.json(&create)["listen"].as_str().unwrap())
    };
    // The bucket may have the name of the resource or of the folder.
    let (drop, shown) = (offer("other", "drop"), offer("drop", "shown"));
    for part in ["files", "refusals", "urls", "signed_headers"] {
        client(&site, &drop, token, &[part]);
    }
    client(&site, &drop, token, &["other_port", &shown]);
    let (api, ca) = (site.url(), site.ca());
    let known =
        ["connect", "site/other", "--api", &api, "--ca", &ca, "--token", token, "--listen", "127.0.0.1:0"];
    let mut known =
        Process::start("connect", &site.path("connect"), &known.map(str::to_owned), &Place::default());
    let local = format!("http://{}", known.ready()["endpoints"][0]["listen"].as_str().unwrap());
    for address in [&drop, &local] {
        client(&site, address, token, &["pages", token]);
    }
    client(&site, &shown, token, &["refused", "AccessDenied"]);

    let upload = client(&site, &drop, token, &["begin"]);
    site.agents[0].process.kill();
    let finish: Vec<&str> = ["finish"].into_iter().chain(upload.split_whitespace()).collect();
    client(&site, &drop, token, &finish);
    let names = fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let hidden: Vec<String> = names.filter(|name| name.starts_with('.')).collect();
    assert!(hidden.is_empty(), "{hidden:?}");
}
