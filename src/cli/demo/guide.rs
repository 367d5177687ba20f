//! Instructions for trying out the running demo.

use std::{
    env, fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use anyhow::Context;
use serde::Serialize;
use warren_client::resolve_token;
use warren_core::net::destination::Target;
use warren_terminal::files::shell_quote;

use super::{
    RESTART_DELAY,
    cluster::{AGENTS, DemoCluster, DemoEndpoint, DemoGateway, GROUP},
    process::{kill_command, link_binary},
};

const PROXY_VARIABLES: [&str; 6] = [
    "WARREN_PROXY",
    "http_proxy",
    "https_proxy",
    "HTTPS_PROXY",
    "all_proxy",
    "ALL_PROXY",
];

/// How to use the running demo. Part of the `--json` output.
#[derive(Debug, Serialize)]
pub(super) struct DemoGuide {
    gateway: DemoGateway,
    /// A console URL that signs in as the admin. The token is in the fragment, which browsers do
    /// not send.
    console_url: String,
    endpoints: Vec<DemoEndpoint>,
    agents: Vec<DemoAgent>,
    #[serde(skip)]
    env_file: PathBuf,
}

#[derive(Debug, Serialize)]
struct DemoAgent {
    name: &'static str,
    pid: u32,
}

impl DemoGuide {
    /// Builds the guide, and writes the shell script that points the CLI at the gateway. The first
    /// endpoint gets a usage example.
    pub(super) fn create(
        demo: &DemoCluster<'_>,
        endpoints: Vec<DemoEndpoint>,
    ) -> anyhow::Result<Self> {
        let gateway = demo.gateway.clone();
        let directory = demo.processes.directory();
        let env_file = directory.join("env");
        fs::write(&env_file, env_script(&gateway, directory))
            .with_context(|| format!("failed to write {}", env_file.display()))?;

        let token = resolve_token(&format!("@{}", gateway.token.display()))?;
        let console_url = format!(
            "{}/console/#token={token}",
            gateway.url.trim_end_matches('/')
        );

        let mut agents = Vec::new();
        for name in AGENTS {
            let pid = demo.processes.pid(name)?;
            agents.push(DemoAgent { name, pid });
        }

        Ok(Self {
            gateway,
            console_url,
            endpoints,
            agents,
            env_file,
        })
    }

    /// Returns the instructions. `target` is the user's own service, if any.
    pub(super) fn lines(&self, target: Option<&Target>) -> Vec<String> {
        let curl = if has_proxy() {
            "curl --noproxy '*'"
        } else {
            "curl"
        };
        let listen = &self.endpoints[0].listen;
        let mut rows = match target {
            Some(target) => vec![
                (
                    "Endpoint",
                    format!("{listen} (use this address instead of {target})"),
                ),
                ("Example", client_command(target, listen, curl)),
            ],
            None => vec![("Connect", format!("{curl} http://{listen}/"))],
        };

        let env_file = shell_quote(&self.env_file.display().to_string());
        rows.push((
            "CLI",
            format!("source {env_file} && warren groups status {GROUP}"),
        ));

        let DemoAgent { name, pid } = &self.agents[0];
        let kill = kill_command(*pid);
        let seconds = RESTART_DELAY.as_secs();
        rows.push((
            "Failover",
            format!("{kill}  # kills {name}, which restarts after {seconds} seconds"),
        ));
        if target.is_some() {
            let note = "New connections fail over. Existing connections through the killed agent are reset.";
            rows.push(("", note.into()));
        }

        let note =
            "Expect a certificate warning (the demo has its own CA): click Advanced to continue.";
        rows.push(("Console", self.console_url.clone()));
        rows.push(("", note.into()));

        let mut lines = vec![
            String::new(),
            "The demo runs until you press Ctrl-C. In another terminal, try:".into(),
        ];
        for (label, text) in rows {
            lines.push(format!("  {label:<10}{text}"));
        }
        lines
    }
}

fn has_proxy() -> bool {
    PROXY_VARIABLES
        .iter()
        .any(|name| env::var_os(name).is_some_and(|url| !url.is_empty()))
}

/// Returns a shell script that points the CLI at the demo's gateway. It also adds this binary to
/// `PATH`, since `cargo run` does not install it.
fn env_script(gateway: &DemoGateway, demo_directory: &Path) -> String {
    let mut script = format!(
        "unset WARREN_CONTEXT\nexport WARREN_API={}\nexport WARREN_TOKEN={}\nexport WARREN_CA={}\n",
        shell_quote(&gateway.url),
        shell_quote(&format!("@{}", gateway.token.display())),
        shell_quote(&gateway.ca.display().to_string()),
    );

    if has_proxy() {
        script += "export WARREN_PROXY=none\n";
    }
    if let Ok(binary) = env::current_exe()
        && let Ok(directory) = provide_warren_command(&binary, demo_directory)
    {
        script += &format!(
            "export PATH={}:\"$PATH\"\n",
            shell_quote(&directory.display().to_string())
        );
    }

    script
}

/// Returns a directory in which `binary` is called `warren`. A downloaded binary has another name,
/// and so gets a link in the demo's directory.
fn provide_warren_command(binary: &Path, demo_directory: &Path) -> io::Result<PathBuf> {
    let name = format!("warren{}", env::consts::EXE_SUFFIX);
    // Shells remember where they found a command, and a link disappears with the demo.
    if binary.ends_with(&name) {
        return Ok(binary.parent().unwrap_or(binary).to_owned());
    }

    let directory = demo_directory.join("bin");
    fs::create_dir(&directory)?;
    link_binary(binary, &directory.join(name))?;
    Ok(directory)
}

/// A client command for the endpoint at `listen`, guessed from the target's port.
fn client_command(target: &Target, listen: &str, curl: &str) -> String {
    let (host, port) = listen.rsplit_once(':').unwrap_or((listen, ""));
    let is_local = target.host() == "localhost"
        || target
            .host()
            .parse()
            .is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified());
    let http = if is_local {
        format!("{curl} http://{listen}/")
    } else {
        curl_by_name(curl, listen, &format!("http://{target}/"))
    };

    match target.port() {
        22 => format!("ssh -p {port} {host}"),
        80 | 3000 | 5000 | 8000 | 8080 | 8888 => http,
        443 | 8443 => curl_by_name(curl, listen, &format!("https://{target}/")),
        1433 => format!("sqlcmd -S {host},{port} -U sa"),
        3306 => format!("mysql -h {host} -P {port} -u root -p"),
        5432 | 5433 => format!("psql -h {host} -p {port} -U postgres"),
        6379 => format!("redis-cli -h {host} -p {port}"),
        _ => format!("{http}  # if the service uses HTTP; otherwise, use its own client"),
    }
}

/// Requests `url` from `listen`. `--connect-to` keeps the target's name in the Host header and in TLS.
fn curl_by_name(curl: &str, listen: &str, url: &str) -> String {
    format!("{curl} --connect-to ::{listen} {}", shell_quote(url))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_command_fits_the_targets_port_and_host() {
        for (target, expected) in [
            ("db.corp:5432", "psql -h 127.0.0.1 -p 9 -U postgres"),
            ("localhost:8000", "curl http://127.0.0.1:9/"),
            (
                "wiki.corp:80",
                "curl --connect-to ::127.0.0.1:9 http://wiki.corp:80/",
            ),
            (
                "[::1]:443",
                "curl --connect-to ::127.0.0.1:9 'https://[::1]:443/'",
            ),
            (
                "[::1]:7",
                "curl http://127.0.0.1:9/  # if the service uses HTTP; otherwise, use its own client",
            ),
        ] {
            assert_eq!(
                client_command(&target.parse().unwrap(), "127.0.0.1:9", "curl"),
                expected
            );
        }
    }

    #[test]
    #[cfg(unix)]
    fn binary_with_another_name_is_linked_as_warren() {
        let demo = tempfile::tempdir().unwrap();
        let provide = |binary| provide_warren_command(Path::new(binary), demo.path()).unwrap();
        assert_eq!(provide("/opt/warren"), Path::new("/opt"));

        let download = "/opt/warren-0.1.0-linux-x86_64";
        let link = provide(download).join("warren");
        assert_eq!(fs::read_link(link).unwrap(), Path::new(download));
    }

    #[test]
    fn paths_are_quoted_only_when_needed() {
        assert_eq!(
            shell_quote("/tmp/warren-demo-a1/env"),
            "/tmp/warren-demo-a1/env"
        );
        assert_eq!(shell_quote("/tmp/it's $here"), r"'/tmp/it'\''s $here'");
    }
}
