//! Benchmarks nginx with wrk, directly and through a group.

use std::{fs, process::Command};

use warren_testkit::Site;

use crate::process::{ServerProcess, combined_output, free_address, path_str, run_checked};

pub(crate) fn run_benchmark() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let address = free_address();
    fs::write(dir.path().join("index.html"), "x".repeat(612)).expect("a page");
    let config = format!(
        "daemon off; master_process off; pid {0}/pid; error_log {0}/error.log;\n\
         events {{ worker_connections 1024; }}\n\
         http {{ access_log off; server {{ listen {address}; root {0}; keepalive_requests 1000000; }} }}\n",
        path_str(dir.path())
    );
    fs::set_permissions(
        dir.path(),
        std::os::unix::fs::PermissionsExt::from_mode(0o755),
    )
    .expect("readable by nginx");
    let file = dir.path().join("nginx.conf");
    fs::write(&file, config).expect("a config");
    let _nginx = ServerProcess::start(Command::new("nginx").args(["-c", path_str(&file)]), address);

    let site = Site::with_agents(3);
    let port = site.create_resource("web", address);
    for (label, address) in [("direct", address), ("through the group", port)] {
        let output = run_checked(
            "wrk",
            &[
                "-t2",
                "-c64",
                "-d20s",
                "--latency",
                &format!("http://{address}/index.html"),
            ],
        );
        println!("-- {label}\n{}", combined_output(&output));
    }
}
