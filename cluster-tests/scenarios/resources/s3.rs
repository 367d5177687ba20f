//! Folder resources over the S3 API, tested with boto3.

use std::{fs, process::Command};

use warren_testkit::{
    LaunchEnv, Process, Site,
    requirements::{Requirement, require},
};

const CLIENT_SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/scenarios/resources/s3/client.py"
);

/// Runs the boto3 script against `address` with S3 keys derived from `token`, and returns its
/// output.
fn run_boto3_client(site: &Site, address: &str, token: &str, args: &[&str]) -> String {
    let keys = site.run_json(&["s3-keys", "--token", token]);
    let key = |name: &str| keys[name].as_str().unwrap().to_owned();
    assert!(!key("AccessKeyId").contains(token) && key("SecretAccessKey") != token);
    let output = Command::new("python3")
        .arg(CLIENT_SCRIPT)
        .args(args)
        .envs([
            ("AWS_ACCESS_KEY_ID", key("AccessKeyId")),
            ("AWS_SECRET_ACCESS_KEY", key("SecretAccessKey")),
        ])
        .envs([
            ("AWS_ENDPOINT_URL", address.to_owned()),
            ("AWS_CA_BUNDLE", site.ca_path()),
        ])
        .envs([
            ("AWS_REGION", "us-east-1"),
            ("NO_PROXY", "*"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ])
        .output()
        .unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?}: {out}{errors}");
    out.into_owned()
}

#[test]
#[ignore = "needs boto3"]
fn boto3_uses_folder_and_multipart_upload_survives_agent_crash() {
    require(&[Requirement::Python("boto3")]);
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
    let created = site.run_json(&["callers", "create", "etl", "--allow", "site/*"]);
    let token = created["token"].as_str().unwrap();
    let create_resource = |name: &str, folder: &str| {
        let create = [
            "resources",
            "create",
            name,
            "--group",
            "site",
            "--folder",
            folder,
            "--listen",
            "127.0.0.1:0",
        ];
        format!(
            "https://{}",
            site.run_json(&create)["listen"].as_str().unwrap()
        )
    };
    // The bucket may have the name of the resource or of the folder.
    let drop = create_resource("other", "drop");
    let read_only = create_resource("drop", "shown");
    for part in ["files", "refusals", "urls", "signed_headers"] {
        run_boto3_client(&site, &drop, token, &[part]);
    }
    run_boto3_client(&site, &drop, token, &["other_port", &read_only]);
    let api = site.url();
    let ca = site.ca_path();
    let connect = [
        "connect",
        "site/other",
        "--api",
        &api,
        "--ca",
        &ca,
        "--token",
        token,
        "--listen",
        "127.0.0.1:0",
    ];
    let mut connect = Process::start(
        "connect",
        &site.path("connect"),
        &connect.map(str::to_owned),
        &LaunchEnv::default(),
    );
    let local = format!(
        "http://{}",
        connect.wait_ready()["endpoints"][0]["listen"]
            .as_str()
            .unwrap()
    );
    for address in [&drop, &local] {
        run_boto3_client(&site, address, token, &["pages", token]);
    }
    run_boto3_client(&site, &read_only, token, &["refused", "AccessDenied"]);

    let upload = run_boto3_client(&site, &drop, token, &["begin"]);
    site.agents[0].process.kill();
    let finish: Vec<&str> = ["finish"]
        .into_iter()
        .chain(upload.split_whitespace())
        .collect();
    run_boto3_client(&site, &drop, token, &finish);
    let names = fs::read_dir(&folder)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let hidden: Vec<String> = names.filter(|name| name.starts_with('.')).collect();
    assert_eq!(hidden, [".warren-part-id"]);
}
