//! What Kubernetes does to a process: it starts a replacement early, changes file modes, and runs
//! probes. `helm/test-on-kubernetes` covers the same on a real node.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use warren_testkit::{AgentProcess, FakeKubernetesApi, Site, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Changes the modes as the kubelet does when it applies a pod's `fsGroup`.
fn apply_fs_group(dir: &Path) {
    for entry in fs::read_dir(dir)
        .unwrap()
        .flatten()
        .filter(|entry| entry.path().is_file())
    {
        // The running process may have removed a temporary file.
        let _ = fs::set_permissions(entry.path(), fs::Permissions::from_mode(0o660));
    }
}

/// Starts a second gateway or agent on a data directory that is in use, and checks that it waits.
fn start_replacement(site: &Site, name: &str, data_dir: &Path, command: &str) -> AgentProcess {
    apply_fs_group(data_dir);
    let command = format!(
        "{command} --metrics 127.0.0.1:0 --data-dir {}",
        data_dir.display()
    );
    let mut replacement =
        site.launch_agent(name, command.split(' ').map(String::from).collect(), &[]);
    eventually("the replacement waits for the lock", TIMEOUT, || {
        let status = replacement.process.exit_status();
        let log = replacement.process.log();
        assert!(status.is_none(), "{log}");
        log.contains("waiting for it to exit").then_some(())
    });
    replacement
}

#[test]
fn replacements_take_over_from_the_only_agent_and_the_only_gateway() {
    let mut site = Site::builder().start();
    let account = site.path("account");
    let config = site.path("agent.yaml");
    let kubernetes = FakeKubernetesApi::start("warren", 1, &account);
    let api = kubernetes.address();
    let account = account.display();
    fs::write(
        &config,
        format!("kubernetes: {{api_server: '{api}', service_account_dir: {account}}}\n"),
    )
    .unwrap();
    let config = config.to_str().unwrap();
    site.add_agent(
        "warren-0",
        &[
            "--drain-timeout",
            "10m",
            "--pod",
            "site/warren-0",
            "--config",
            config,
        ],
    );
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    let (_pooled, _) = caller::open_echo(echo).unwrap();

    // The idle session does not hold up the agent's replacement.
    let command = format!(
        "agent --name warren-0 --peer-listen 127.0.0.1:0 --gateway {}",
        site.url()
    );
    let mut agent = start_replacement(&site, "agent-pod", &site.agents[0].data_dir(), &command);
    site.agents[0].process.terminate();
    assert!(site.agents[0].process.wait(TIMEOUT).success());
    assert_eq!(agent.process.wait_ready()["id"], site.agents[0].id.as_str());

    let command = format!("gateway --listen {}", site.listen_addr());
    let mut gateway = start_replacement(
        &site,
        "gateway-pod",
        &site.path("gateway").join("data"),
        &command,
    );
    site.gateway.terminate();
    let metrics = [&mut gateway, &mut agent].map(|pod| pod.process.address("metrics").to_string());
    eventually("sessions open again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });

    // The checks of `helm test` pass only while every resource can be served.
    let greeter = site
        .create_resource("greeter", target::greeter("hello"))
        .to_string();
    let probe = |metrics: &str, port: &str, wait: &str| {
        site.run_text(&[
            "probe",
            "--metrics",
            metrics,
            "--resources",
            "--connect",
            port,
            "--wait",
            wait,
        ])
    };
    for metrics in &metrics {
        probe(metrics, &greeter, "30s").assert_success();
    }
    let broken = site
        .create_resource("broken", target::refusing())
        .to_string();
    let failed = site.run_text(&["probe", "--metrics", &metrics[0], "--connect", &broken]);
    assert!(
        failed.stderr.contains("failed to open a session"),
        "{failed:?}"
    );
    for metrics in &metrics {
        eventually("the probe reports the target", TIMEOUT, || {
            probe(metrics, &greeter, "0s")
                .stderr
                .contains("[target_down]")
                .then_some(())
        });
    }
}
