//! Benchmarks nginx with wrk, directly and through a group.

use std::process::Command;

use warren_testkit::Site;

use crate::process::{run_checked, start_web_server};

pub(crate) fn run_benchmark() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (address, _nginx) = start_web_server(dir.path());
    let site = Site::with_agents(3);
    let port = site.create_resource("web", address);
    for (label, address) in [("direct", address), ("through the group", port)] {
        let url = format!("http://{address}/index.html");
        let output =
            run_checked(Command::new("wrk").args(["-t2", "-c64", "-d20s", "--latency", &url]));
        println!("-- {label}\n{output}");
    }
}
