//! Holds idle sessions open, with one child process per group that owns both ends of each session.
//!
//! The sessions go through `warren connect`, so they use no file descriptors on the gateway.

use std::{
    env,
    io::{self, BufRead, BufReader, Lines, Read, Write},
    net::TcpListener,
    process::{ChildStdout, Command, ExitCode, Stdio},
    thread,
};

use warren_testkit::{ChildGuard, LaunchEnv, Process, Site, caller};

use crate::herd;

/// The hidden subcommand that runs the child process.
pub(crate) const COMMAND: &str = "fleet-holder";

/// A child process that holds one group's sessions open. Killed on drop.
pub(super) struct SessionHolder {
    child: ChildGuard,
    stdout: Lines<BufReader<ChildStdout>>,
    connect: Process,
}

impl SessionHolder {
    pub(super) fn start(site: &Site, group: &str) -> Self {
        let mut command =
            Command::new(env::current_exe().expect("the current executable has a path"));
        command
            .arg(COMMAND)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = ChildGuard::spawn(&mut command).expect("the holder process starts");
        let mut stdout = BufReader::new(child.stdout.take().expect("the stream is piped")).lines();
        herd::create_resource(site, group, "quiet", &read_line(&mut stdout));
        let args = ["--listen", "127.0.0.1:0", &format!("{group}/quiet")];
        let mut connect = site.start_connect(
            &LaunchEnv::default(),
            group,
            &site.url(),
            &site.admin_token(),
            &args,
        );
        connect.wait_ready();
        Self {
            child,
            stdout,
            connect,
        }
    }

    /// Starts opening `count` sessions without waiting for them.
    pub(super) fn start_opening(&mut self, count: usize) {
        let address = self.connect.endpoint(0);
        writeln!(
            self.child.stdin.as_mut().expect("the stream is piped"),
            "{address}\n{count}"
        )
        .expect("the holder reads");
    }

    /// Waits until the child has finished opening sessions, and returns how many are open.
    pub(super) fn wait_until_open(&mut self) -> usize {
        read_line(&mut self.stdout).parse().expect("a count")
    }
}

/// Entry point of the child process. Its target sends one byte per session and then idles. Exits
/// when stdin closes.
pub(crate) fn run_child() -> ExitCode {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    println!("{}", listener.local_addr().expect("it is bound"));
    thread::spawn(move || {
        let sockets = listener.incoming().flatten();
        sockets
            .filter_map(|mut socket| socket.write_all(b"!").ok().map(|()| socket))
            .collect::<Vec<_>>()
    });
    let mut stdin = io::stdin().lines();
    let address = read_line(&mut stdin).parse().expect("an address");
    let count: usize = read_line(&mut stdin).parse().expect("a count");
    let open_session = || {
        let mut session = caller::connect(address)?;
        session.read_exact(&mut [0]).map(|()| session)
    };
    let held: Vec<_> = (0..count)
        .map_while(|_| {
            open_session()
                .inspect_err(|error| eprintln!("{address}: {error}"))
                .ok()
        })
        .collect();
    println!("{}", held.len());
    stdin.next();
    ExitCode::SUCCESS
}

fn read_line(lines: &mut Lines<impl BufRead>) -> String {
    lines
        .next()
        .and_then(Result::ok)
        .expect("the other process writes a line")
}
