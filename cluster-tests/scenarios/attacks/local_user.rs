//! What the service's user, or any other, can do on the host.

use std::{
    fs,
    os::{
        linux::net::SocketAddrExt,
        unix::{
            fs::{MetadataExt, PermissionsExt, chown, symlink},
            net::{SocketAddr, UnixListener},
        },
    },
    time::Duration,
};

use warren_testkit::{
    CliOutput, Site, eventually,
    requirements::{Requirement, require},
    warren,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const SERVICE_USER: u32 = 65_534;

#[test]
#[ignore = "needs root"]
fn root_follows_no_link_of_the_service_user_to_its_own_files() {
    require(&[Requirement::Root]);
    let dir = tempfile::tempdir().unwrap();
    let private = dir.path().join("private");
    let state = dir.path().join("state");
    fs::create_dir(&private).unwrap();
    fs::create_dir(&state).unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::set_permissions(&private, fs::Permissions::from_mode(0o700)).unwrap();
    chown(&state, Some(SERVICE_USER), None).unwrap();
    symlink(&private, state.join("data")).unwrap();
    symlink("state", dir.path().join("alias")).unwrap();
    let files = ["ca.pem", "agent.json", "admin.token", "audit.changes.jsonl"];
    for name in files {
        fs::write(private.join(name), "canary").unwrap();
    }
    fs::write(state.join("agent.yaml"), "site_key: private/ca.pem").unwrap();
    for line in [
        "agent --dump-config --gateway https://127.0.0.1:1 --config state/agent.yaml",
        "agent --dump-config --gateway https://127.0.0.1:1 --site-key state/data/ca.pem",
        "status --api https://127.0.0.1:1 --token t --ca state/data/ca.pem",
        "ca",
        "agent pause",
        "agent resume",
        "agent audit",
        "agent accept-folder a",
        "agent upgrade",
        "agent --gateway https://127.0.0.1:1",
        "doctor --gateway https://127.0.0.1:1",
        "gateway upgrade",
        "gateway --new-admin-token",
        "gateway --export out",
        "status --api https://127.0.0.1:1 --token @state/data/admin.token",
    ] {
        let mut command = warren();
        command.args(line.split(' ')).current_dir(dir.path());
        command.env("WARREN_DATA_DIR", "alias/data/");
        let output = CliOutput::from(command.output().unwrap());
        let is_denied =
            output.stderr.contains("as user 65534") || output.stdout.contains("owned by");
        assert!(is_denied, "{line}: {output:?}");
        assert!(!output.stdout.contains("canary"), "{line}: {output:?}");
        assert_eq!(
            fs::read_dir(&private).unwrap().count(),
            files.len(),
            "{line}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn root_refuses_a_directory_that_others_can_write_to() {
    require(&[Requirement::Root]);
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).unwrap();
    chown(dir.path(), None, Some(65_534)).unwrap();
    for (mode, is_refused) in [(0o775, true), (0o757, true), (0o1777, false)] {
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
        for line in ["ca", "agent audit"] {
            let mut command = warren();
            command.args(line.split(' ')).env("WARREN_DATA_DIR", &data);
            let output = CliOutput::from(command.output().unwrap());
            assert_eq!(
                output.stderr.contains("chmod go-w"),
                is_refused,
                "{line}: {output:?}"
            );
        }
    }
}

#[test]
fn doctor_reaches_an_agent_whose_last_socket_name_was_taken() {
    let mut site = Site::with_agents(1);
    let url = site.url();
    let agent = &mut site.agents[0];
    let dir = agent.data_dir().metadata().unwrap();
    let suffix = format!("/{}/{}", dir.dev(), dir.ino());
    let (name, _) = eventually("the socket is listed", TIMEOUT, || {
        let table = fs::read("/proc/net/unix").unwrap();
        let table = String::from_utf8_lossy(&table);
        let line = table.lines().find(|line| line.ends_with(&suffix))?;
        SocketAddr::from_abstract_name(line.split_once('@')?.1).ok()
    });
    agent.process.kill();
    let taken = UnixListener::bind_addr(&name).unwrap();
    // It keeps the name but refuses connections, because doctor would trust this test's user.
    rustix::net::shutdown(&taken, rustix::net::Shutdown::Both).unwrap();
    agent.restart();
    agent.process.wait_ready();
    eventually("doctor reaches the agent", TIMEOUT, || {
        let mut doctor = warren();
        doctor.args(["doctor", "--output=json", "--gateway", &url, "--data-dir"]);
        let report = CliOutput::from(doctor.arg(agent.data_dir()).output().unwrap());
        report.stdout.contains(r#""tunnel""#).then_some(())
    });
}
