//! `warren demo`: its report, output, failure handling and cleanup.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpListener},
    path::Path,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use warren_testkit::{
    LaunchEnv, assert_holds, caller, eventually, target, uninterrupted, warren, warren_binary,
    warren_in,
};

use crate::api::console::browser_test_command;

/// Only keeps a broken demo from hanging the test suite.
const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
fn demo_fails_over_without_failed_sessions_and_exits() {
    let output = warren().args(["demo", "--json"]).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}{stderr}");
    let report: Value = serde_json::from_str(stdout.lines().last().unwrap()).unwrap();
    assert_eq!(report["members"], 3, "{report}");
    assert_eq!(report["sessions"]["failed_open"], 0, "{report}");
    assert!(report["sessions"]["opened"].as_u64() > Some(0), "{report}");
    assert_eq!(
        report["spread"].as_object().map(|spread| spread.len()),
        Some(3),
        "{report}"
    );
    for key in [
        "leader",
        "revision",
        "first_session_after_kill_ms",
        "config_after_kill_ms",
        "returned_ms",
    ] {
        assert!(!report[key].is_null(), "{key} in {report}");
    }
}

#[test]
#[ignore = "needs script from util-linux"]
fn demo_on_a_terminal_offers_to_keep_running_unless_a_command_is_waiting() {
    let directory = tempfile::tempdir().unwrap();
    let start = |name: &str| {
        let path = directory.path().join(name);
        let line = format!(
            "{} demo --sessions 30 && read -r next && echo \"next: $next\"",
            warren_binary().display()
        );
        let mut script = Command::new("env");
        script.args(["--default-signal=INT,HUP", "script"]);
        script
            .args(["--quiet", "--return", "--command", &line, "/dev/null"])
            .stdin(Stdio::piped());
        let script = script
            .stdout(fs::File::create(&path).unwrap())
            .spawn()
            .unwrap();
        (script, move |text: &str| {
            eventually(text, TIMEOUT, || {
                fs::read_to_string(&path)
                    .ok()
                    .filter(|all| all.contains(text))
            })
            .0
        })
    };
    let type_into = |script: &mut Child, keys: &str| {
        script
            .stdin
            .as_mut()
            .unwrap()
            .write_all(keys.as_bytes())
            .unwrap()
    };

    let (mut pasted, wait_for) = start("pasted");
    type_into(&mut pasted, "cargo test\n");
    assert!(!wait_for("next: cargo test").contains("Press Enter"));
    assert!(pasted.wait().unwrap().success());

    let (mut asked, wait_for) = start("asked");
    wait_for("Press Enter");
    type_into(&mut asked, "\n");
    wait_for("until you press Ctrl-C");
    type_into(&mut asked, "\u{3}");
    // A shell may continue with its next command after Ctrl-C.
    let _ = asked.stdin.as_mut().unwrap().write_all(b"\n");
    eventually("the demo exits", TIMEOUT, || asked.try_wait().unwrap());
}

#[test]
fn demo_survives_frozen_gateway_and_output_fits_one_screen() {
    let mut demo = Demo::start(&["--sessions", "60", "--keep-running"]);
    demo.wait_for_output("Started a gateway");
    let gateway = demo.child_pid("gateway");
    signal(gateway, Signal::STOP);
    // Longer than the timeouts for an API call and for enrollment.
    assert_holds("the demo keeps waiting", Duration::from_secs(15), || {
        demo.process.try_wait().unwrap().is_none()
    });
    signal(gateway, Signal::CONT);
    demo.wait_for_output("certificate warning");

    let stdout = demo.read_output("stdout");
    let stderr = demo.read_output("stderr");
    assert!(
        stderr.lines().any(|line| line.ends_with("...")),
        "no progress was shown: {stderr}"
    );
    assert!(stdout.contains(" reset when "), "{stdout}");
    // The CLI line contains the test's temporary directory, which can be arbitrarily long.
    let too_wide = |line: &str| line.len() > 100 && !line.contains("source ");
    assert!(
        stdout.lines().count() <= 16 && !stdout.lines().any(too_wide),
        "{stdout}"
    );
    assert_eq!(demo.stop(Signal::TERM), Some(0));
}

#[test]
fn demo_publishes_target_and_restarts_killed_agent() {
    let (address, received) = start_counting_echo_server();
    let mut demo = Demo::start(&[
        "--json",
        "--target",
        &format!("localhost:{}", address.port()),
    ]);
    let report = demo.wait_for_report();
    assert_eq!(report["members"], 3, "{report}");
    let endpoint = report["endpoints"][0]["listen"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    let echo = || caller::round_trip(&mut caller::connect(endpoint)?, b"hello");
    echo().unwrap();
    assert_eq!(
        received.load(Ordering::SeqCst),
        5,
        "the demo sent its own data to the target"
    );

    let status = demo.run_suggested_command("CLI");
    assert!(
        status.contains("agent-3") && status.contains("service"),
        "{status}"
    );
    demo.run_suggested_command("Failover");
    demo.wait_for_output("agent-1 stopped");
    eventually("a new connection fails over", TIMEOUT, || echo().ok());
    demo.wait_for_output("Restarted agent-1");
    assert_ne!(report["agents"][0]["pid"], demo.child_pid("agent-1"));
    assert_eq!(demo.stop(Signal::INT), Some(0));
}

#[test(heavy)]
#[ignore = "needs Node.js and Chromium"]
fn demo_console_link_signs_in() {
    let mut browser = browser_test_command("demo.mjs");
    let mut demo = Demo::start(&["--json", "--target", &target::echo().to_string()]);
    let link = demo.wait_for_report()["console_url"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(demo.read_output("stderr").contains(&link));
    let output = browser.arg(link).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert_eq!(demo.stop(Signal::HUP), Some(0));
}

#[test]
#[ignore = "needs IPv6 loopback"]
fn demo_once_checks_ipv6_target() {
    let listener = TcpListener::bind("[::1]:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut demo = Demo::start(&["--once", "--json", "--target", &address]);
    assert_eq!(demo.wait(), Some(0), "{}", demo.read_output("stderr"));
    let report: Value = serde_json::from_str(&demo.read_output("stdout")).unwrap();
    assert_eq!(report["target"], address);
    assert!(report["console_url"].is_null(), "{report}");
}

#[test]
fn demo_reports_unreachable_target() {
    let address = target::refusing().to_string();
    let mut demo = Demo::start(&["--target", &address]);
    let code = demo.wait();
    let stderr = demo.read_output("stderr");
    assert_eq!(code, Some(4), "{stderr}");
    assert!(
        stderr.contains(&format!("cannot reach {address}")) && stderr.contains("refused"),
        "{stderr}"
    );
}

#[test]
fn demo_rejects_invalid_target() {
    for target in [
        "localhost",
        "localhost:0",
        "http://localhost:80",
        "::1:80",
        ":80",
    ] {
        let output = warren()
            .args(["demo", "--target", target])
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(2), "{target}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("expected HOST:PORT"),
            "{target}"
        );
    }
    let output = warren()
        .args(["demo", "--target", "localhost:80", "--sessions", "50"])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(2));
}

#[test]
fn demo_prints_log_of_crashed_process() {
    let mut demo = Demo::start(&[]);
    demo.wait_for_output("Started 3 agents");
    signal(demo.child_pid("gateway"), Signal::KILL);
    let code = demo.wait();
    let stderr = demo.read_output("stderr");
    assert_eq!(code, Some(1), "{stderr}");
    assert!(
        stderr.contains("gateway exited unexpectedly") && stderr.contains("last log lines:\n  "),
        "{stderr}"
    );
}

#[test]
fn demo_cleans_up_when_interrupted_during_startup() {
    let mut demo = Demo::start(&[]);
    eventually("an agent starts", TIMEOUT, || {
        (demo.children().len() > 1).then_some(())
    });
    assert_eq!(demo.stop(Signal::INT), Some(1));
}

/// A running `warren demo` with its own temporary directory, and with proxy variables that lead
/// nowhere.
struct Demo {
    process: Child,
    /// Holds the files `stdout` and `stderr`, and the demo's `TMPDIR`.
    directory: TempDir,
}

impl Demo {
    fn start(args: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = |name| fs::File::create(directory.path().join(name)).unwrap();
        fs::create_dir(directory.path().join("tmp")).unwrap();
        let proxy = format!("http://{}", target::refusing());
        let process = warren_in(&LaunchEnv::interruptible())
            .arg("demo")
            .args(args)
            .env("TMPDIR", directory.path().join("tmp"))
            .envs(["HTTPS_PROXY", "http_proxy", "ALL_PROXY"].map(|name| (name, &proxy)))
            .stdin(Stdio::null())
            .stdout(file("stdout"))
            .stderr(file("stderr"))
            .spawn()
            .unwrap();
        Self { process, directory }
    }

    fn read_output(&self, stream: &str) -> String {
        fs::read_to_string(self.directory.path().join(stream)).unwrap()
    }

    /// Waits for output that contains `text`.
    fn wait_for_output(&mut self, text: &str) {
        eventually(text, TIMEOUT, || {
            let output = self.read_output("stdout") + &self.read_output("stderr");
            assert!(
                self.process.try_wait().unwrap().is_none(),
                "the demo exited: {output}"
            );
            output.contains(text).then_some(())
        });
    }

    fn wait_for_report(&mut self) -> Value {
        self.wait_for_output("}\n");
        serde_json::from_str(&self.read_output("stdout")).unwrap()
    }

    /// Runs the command that the demo suggests under `label`, and returns its output.
    fn run_suggested_command(&self, label: &str) -> String {
        let stderr = self.read_output("stderr");
        let command = stderr
            .lines()
            .find_map(|line| line.trim().strip_prefix(label))
            .unwrap();
        let output = Command::new("bash").args(["-c", command]).output().unwrap();
        assert!(
            output.status.success(),
            "{command}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// The ID and command line of each process that uses the demo's directory.
    fn children(&self) -> Vec<(i32, String)> {
        let process = |path: &Path| {
            let id = path.file_name()?.to_str()?.parse().ok()?;
            let command = fs::read_to_string(path.join("cmdline")).ok()?;
            command
                .contains(self.directory.path().to_str()?)
                .then_some((id, command))
        };
        fs::read_dir("/proc")
            .unwrap()
            .filter_map(|entry| process(&entry.ok()?.path()))
            .collect()
    }

    fn child_pid(&self, name: &str) -> i32 {
        let find = || {
            self.children()
                .into_iter()
                .find(|(_, command)| command.contains(&format!("/{name}.ready")))
        };
        eventually(name, TIMEOUT, find).0.0
    }

    fn stop(&mut self, with: Signal) -> Option<i32> {
        kill_process(Pid::from_child(&self.process), with).unwrap();
        self.wait()
    }

    /// Waits for the exit code, and checks that no process or file is left.
    fn wait(&mut self) -> Option<i32> {
        let (status, _) = eventually("the demo exits", TIMEOUT, || {
            self.process.try_wait().unwrap()
        });
        assert_eq!(self.children(), []);
        assert_eq!(
            fs::read_dir(self.directory.path().join("tmp"))
                .unwrap()
                .count(),
            0
        );
        status.code()
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        // Its children exit when their stdin closes.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn signal(id: i32, signal: Signal) {
    kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
}

/// An echo server, and the number of bytes that it has received on all connections.
fn start_counting_echo_server() -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let received = Arc::new(AtomicUsize::new(0));
    let counter = received.clone();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let counter = counter.clone();
            thread::spawn(move || {
                let mut buffer = [0; 1024];
                while let Ok(length @ 1..) = uninterrupted(|| stream.read(&mut buffer)) {
                    counter.fetch_add(length, Ordering::SeqCst);
                    let _ = stream.write_all(&buffer[..length]);
                }
            });
        }
    });
    (address, received)
}
