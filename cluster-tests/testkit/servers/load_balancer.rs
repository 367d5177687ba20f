//! Runs real load balancers in front of gateways.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpStream},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::{poll_until, requirements::find_program};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A load balancer that [`LoadBalancer`] can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Haproxy,
    Nginx,
    /// The config is a dynamic configuration in YAML. See [`LoadBalancer::start_with_args`] for
    /// entry points.
    Traefik,
    Caddy,
}

impl Program {
    /// The name of the executable.
    pub fn name(self) -> &'static str {
        match self {
            Self::Haproxy => "haproxy",
            Self::Nginx => "nginx",
            Self::Traefik => "traefik",
            Self::Caddy => "caddy",
        }
    }
}

/// A running load balancer. Killed when dropped.
#[derive(Debug)]
pub struct LoadBalancer {
    program: Program,
    dir: PathBuf,
    listen: SocketAddr,
    args: Vec<String>,
    child: Child,
}

impl LoadBalancer {
    /// Starts `program` in `dir` with the text of its config file, and waits until it accepts
    /// connections at `listen`. Traefik gets the entry point `warren` at that address.
    pub fn start(program: Program, dir: &Path, config: &str, listen: SocketAddr) -> Self {
        Self::start_with_args(program, dir, config, listen, &[])
    }

    /// Like [`Self::start`], with more flags, such as further entry points for Traefik.
    pub fn start_with_args(
        program: Program,
        dir: &Path,
        config: &str,
        listen: SocketAddr,
        args: &[String],
    ) -> Self {
        fs::create_dir_all(dir).expect("the test's directory can be written");
        let child = spawn(program, dir, Some(config), listen, args);
        let balancer = Self {
            program,
            dir: dir.to_owned(),
            listen,
            args: args.to_vec(),
            child,
        };
        balancer.wait_until_listening();
        balancer
    }

    /// Replaces the config file and tells the balancer to reload it, without waiting for that.
    pub fn reload(&self, config: &str) {
        write_config(&self.dir, config);
        let signal = match self.program {
            Program::Haproxy => Signal::USR2,
            Program::Nginx | Program::Traefik => Signal::HUP,
            Program::Caddy => Signal::USR1,
        };
        kill_process(Pid::from_child(&self.child), signal).expect("the balancer is running");
    }

    /// Kills the balancer, which cuts every connection, and starts it again.
    pub fn restart(&mut self) {
        self.kill();
        self.child = spawn(self.program, &self.dir, None, self.listen, &self.args);
        self.wait_until_listening();
    }

    /// Sends SIGSTOP to all of the balancer's processes.
    pub fn freeze(&self) {
        kill_process_group(Pid::from_child(&self.child), Signal::STOP)
            .expect("the balancer is running");
    }

    /// Undoes [`Self::freeze`].
    pub fn thaw(&self) {
        kill_process_group(Pid::from_child(&self.child), Signal::CONT)
            .expect("the balancer is running");
    }

    /// The balancer's standard output and standard error.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    fn wait_until_listening(&self) {
        let is_listening =
            poll_until(START_TIMEOUT, || TcpStream::connect(self.listen).ok()).is_some();
        assert!(
            is_listening,
            "{} does not listen on {}:\n{}",
            self.program.name(),
            self.listen,
            self.log()
        );
    }

    fn kill(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
        // Worker processes release the port a moment after their master.
        poll_until(START_TIMEOUT, || TcpStream::connect(self.listen).err());
    }
}

impl Drop for LoadBalancer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Traefik goes by the file's extension, and the others ignore it.
const CONFIG_FILE: &str = "balancer.yaml";

fn write_config(dir: &Path, config: &str) {
    fs::write(dir.join(CONFIG_FILE), config).expect("the test's directory can be written");
}

fn spawn(
    program: Program,
    dir: &Path,
    config: Option<&str>,
    listen: SocketAddr,
    args: &[String],
) -> Child {
    if let Some(config) = config {
        write_config(dir, config);
    }
    let name = program.name();
    let mut command =
        Command::new(find_program(name).unwrap_or_else(|| panic!("{name} is not installed")));
    let file = dir.join(CONFIG_FILE).display().to_string();
    match program {
        Program::Haproxy => command.args(["-W", "-db", "-f", &file]),
        Program::Nginx => command.args([
            "-e",
            "stderr",
            "-c",
            &file,
            "-g",
            &format!("daemon off; pid {file}.pid;"),
        ]),
        Program::Traefik => command.args([
            format!("--providers.file.filename={file}"),
            format!("--entrypoints.warren.address={listen}"),
            "--global.checknewversion=false".to_owned(),
        ]),
        Program::Caddy => command.args(["run", "--adapter", "caddyfile", "--config", &file]),
    };
    let log = File::options()
        .create(true)
        .append(true)
        .open(dir.join("log"))
        .expect("a log can be written");
    command
        .args(args)
        .current_dir(dir)
        .env("HOME", dir)
        .process_group(0);
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("a file handle"))
        .stderr(log);
    command.spawn().expect("the balancer starts")
}
